"""Has the tasks of a Celery project examined as users do, by sending them, and reads what the doctor then advises."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from configparser import ConfigParser
from typing import Any, NamedTuple

from tests.support.polling import wait_until
from tests.support.scene import Scene
from tests.support.worker import run

ROUND = 10  # tasks, which make a name busy
TIMEOUT = 180.0  # the examination of fifteen libraries takes a minute on a busy machine

Arguments = Sequence[Any] | Callable[[], Sequence[Any]]  # the latter returns those of the next call


class Advice(NamedTuple):
    """What ``doctor --write`` says."""

    suits: dict[str, str]  # the isolation for each task name that has run
    findings: list[str]
    green: set[str]  # the names that its file turns green; none if the machine is too busy to judge the gain


def examine(scene: Scene, calls: Mapping[str, Arguments], until: str = "is_examined", timeout: float = TIMEOUT) -> None:
    """Send each task name with its arguments, which must succeed, until the only worker reports the fact ``until``."""
    pending = list(calls)

    def arguments_of(name: str) -> Sequence[Any]:
        arguments = calls[name]
        return arguments() if callable(arguments) else arguments

    def facts() -> dict[str, Any]:
        (reply,) = scene.client.control.inspect(timeout=20, limit=1).deployment_facts().values()
        return {name: reply["tasks"][name] for name in pending}

    def is_done() -> bool:
        for result in scene.client.bulk([(name, arguments_of(name), {}, {}) for name in pending * ROUND]):
            result.get(timeout=timeout)
        pending[:] = [name for name, found in facts().items() if not found[until]]
        return not pending

    wait_until(is_done, timeout, f"all task names have {until}", facts)


def ask_doctor(scene: Scene) -> Advice:
    """Run ``doctor --write``, and remove its file."""
    file = scene.folder / "proposed.ini"
    done = run(scene.folder, "doctor", "-b", scene.url, "--timeout", "20", "--json", "--write", str(file))
    assert done.stdout, done.stderr
    report, proposed = json.loads(done.stdout), ConfigParser(interpolation=None)
    proposed.read(file)  # there is none if nothing is proposed
    file.unlink(missing_ok=True)
    return Advice(
        suits={name: task["suits"] for name, task in report["tasks"].items()},
        findings=[finding["text"] for finding in report["findings"]],
        green={name.removeprefix("task ") for name, keys in proposed.items() if keys.get("isolation") == "green"},
    )
