"""The scene for tests of cluster-wide limits. It sends through the App that defines them, and inspects side queues."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import amqp
import pytest

from greenworker.app.limits import limits_of
from greenworker.broker.limits.store import SideQueue
from tests.conftest import new_broker_url
from tests.support.scene import Scene
from tests.support.task_modules.limited_tasks import app, release_file

Line = Mapping[str, Any]


class LimitScene(Scene):
    """A scene in which ``app`` sends to the workers."""

    app = app

    def lines(self, **what: Any) -> list[Line]:
        """Return the journal lines whose fields match ``what``."""
        return [line for line in self.journal.lines() if all(line.get(key) == value for key, value in what.items())]

    def release(self, what: str) -> None:
        """Release the ``limits.once`` tasks with this argument, or the ``limits.for_tenant`` tasks of this tenant."""
        release_file(self.journal.path, what).touch()

    def side_queue(self, tenant: str, task: str = "limits.for_tenant") -> str:
        """Return the name of the side queue of ``task`` for ``tenant``, which is also the name of its permits."""
        limit = limits_of(self.app.tasks[task]).max_running
        assert limit is not None
        return SideQueue("celery", task, limit.key.of(task, (), {}, {"tenant": tenant})).name

    def waiting_in_side_queue(self, tenant: str, task: str = "limits.for_tenant") -> int:
        """Return the number of messages in the side queue of ``tenant``."""
        try:
            return self.waiting(self.side_queue(tenant, task))
        except amqp.NotFound:
            return 0  # the queue is only created when the first message is deferred

    def send_for(
        self, tenant: str, numbers: Sequence[int], seconds: float | None, task: str = "limits.for_tenant"
    ) -> None:
        """Send ``task`` once for each number, in order."""
        headers = {"headers": {"tenant": tenant}}
        self.app.bulk((task, (tenant, number, seconds), {}, headers) for number in numbers)


@contextmanager
def open_limit_scene(
    broker: str,
    folder: Path,
    request: pytest.FixtureRequest,
    workers: int,
    *,
    url: str | None = None,
    results: str | None = None,
    lease_timeout: str = "60s",
) -> Iterator[LimitScene]:
    """Open a scene and start all its workers. Results go to SQLite if that is the broker, and to Redis otherwise.

    Pass ``url`` and ``results`` if the test has its own servers.
    """
    url = url or new_broker_url(broker, folder, request)
    results = results or (url if broker == "postgresql" else None)
    scene = LimitScene(
        folder,
        url,
        app="tests.support.task_modules.limited_tasks:app",
        results=results or (broker == "sqlite" or new_broker_url("redis", folder, request)),
        worker={"concurrency": 200},
        broker={"lease_timeout": lease_timeout},
        log={"level": "WARNING"},
    )
    with scene:
        scene.start(*(f"worker{number}" for number in range(workers)))
        with app.lent(scene.client.settings):
            yield scene


def peak_concurrency(lines: Sequence[Line]) -> int:
    """Return the peak concurrency, given the journal lines of task starts and ends, in order."""
    running = peak = 0
    for line in lines:
        running += 1 if line["begins"] else -1
        peak = max(peak, running)
    return peak
