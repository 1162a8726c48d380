"""Makes the task names of a Celery project go green as they do for users: by sending tasks until they are examined."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from tests.support.execution.isolation import isolation_of
from tests.support.polling import wait_until
from tests.support.scene import Scene

ROUND = 10  # tasks, which make a name busy
TIMEOUT = 180.0  # the examination of fifteen libraries takes a minute on a busy machine

Arguments = Sequence[Any] | Callable[[], Sequence[Any]]  # the latter returns those of the next call


def causes_of(scene: Scene, names: Collection[str]) -> dict[str, str]:
    """Return the cause of the only worker's verdict on each task name. A new name is only listed once it has run."""
    verdicts = isolation_of(scene)["verdicts"]
    return {name: verdicts[name]["cause"] if name in verdicts else "new" for name in names}


def green_names(scene: Scene) -> set[str]:
    """Return the task names that are green in the only worker."""
    return {name for name, verdict in isolation_of(scene)["verdicts"].items() if verdict["place"] == "green"}


def promote(scene: Scene, calls: Mapping[str, Arguments], cause: str = "examined", timeout: float = TIMEOUT) -> None:
    """Send each task name with its arguments, which must succeed, until all verdicts have that ``cause``."""
    pending = list(calls)

    def arguments_of(name: str) -> Sequence[Any]:
        arguments = calls[name]
        return arguments() if callable(arguments) else arguments

    def are_all_judged() -> bool:
        for result in scene.client.bulk([(name, arguments_of(name), {}, {}) for name in pending * ROUND]):
            result.get(timeout=timeout)
        pending[:] = [name for name, current in causes_of(scene, calls).items() if current != cause]
        return not pending

    def reasons() -> dict[str, str]:
        verdicts = isolation_of(scene)["verdicts"]
        return {name: verdicts[name]["reason"] for name in pending}

    wait_until(are_all_judged, timeout, f"all task names have the cause {cause!r}", reasons)
