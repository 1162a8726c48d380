"""Metrics summed over all workers since the supervisor started, including workers that have exited.

The supervisor's loop writes; any thread may read. A task's numbers are an immutable tuple that is replaced as a whole,
so readers need no lock and never see a partial update.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Mapping
from operator import add, sub
from typing import Any

from greenworker.base.records import record
from greenworker.protocol.metrics import LENGTH, MAX_SERIES, OTHER, TaskNumbers, quantile, sum_metrics

RECENT_WINDOW = 60.0  # seconds that count as recent
SNAPSHOT_INTERVAL = 10.0  # seconds between the snapshots from which recent values are computed
POINT_INTERVAL = 5.0  # seconds between two points of the history
HISTORY = 15 * 60.0  # seconds


@record
class Failures:
    """How often a task has raised one exception class, with the time and, if known, the message of the latest."""

    count: int
    last_at: float
    text: str | None


@record
class Point:
    """One point of the history: the POINT_INTERVAL that ended at ``time`` (Unix time)."""

    time: float
    ended: int
    failed: int
    run_p95: float | None  # seconds, like the next field; None if no task finished
    wait_p95: float | None
    running: int
    waiting: int | None  # messages in the queues; None while they are not being polled


class Totals:
    """The summed metrics.

    ``tasks`` is described in protocol/metrics. ``failures`` is keyed by exception and task. ``counts`` has the workers'
    counters, such as ``reconnects``. ``version`` changes whenever ``tasks``, ``failures`` or the result of ``recent``
    does. ``history`` has the latest points, oldest first.
    """

    def __init__(self) -> None:
        self.tasks: dict[str, tuple[float, ...]] = {}
        self.failures: dict[tuple[str, str], Failures] = {}
        self.counts: Counter[str] = Counter()
        self.version = 0
        self.history: deque[Point] = deque(maxlen=int(HISTORY / POINT_INTERVAL))
        self._point_at = time.monotonic() + POINT_INTERVAL
        self._at_last_point = sum_metrics(())
        self._snapshots: deque[tuple[float, dict[str, tuple[float, ...]]]] = deque([(time.monotonic(), {})])

    def add(self, measures: Mapping[str, Any]) -> None:
        """Add a worker's metrics (``WorkerInspector.measures``)."""
        for name, numbers in measures["tasks"].items():
            if len(numbers) != LENGTH:
                continue  # after an upgrade and a reload, the worker is newer than this process
            task = self._bounded_key(self.tasks, _clean(name), OTHER)
            self.tasks[task] = tuple(map(add, self.tasks.get(task, (0,) * LENGTH), numbers))
        for exception, name, count, last_at, text in measures["failures"]:
            pair = self._bounded_key(self.failures, (_clean(exception), _clean(name)), (OTHER, OTHER))
            before = self.failures.get(pair)
            self.failures[pair] = Failures(count + (before.count if before else 0), last_at, text)
        self.version += bool(measures["tasks"])  # last, so that a reader of this version sees all its data
        self.counts.update(measures["added"])
        self._snapshot()

    def record_point(self, running: int, waiting: int | None = None) -> None:
        """Add a point to the history if one is due. Call at least every POINT_INTERVAL."""
        if time.monotonic() < self._point_at:
            return
        self._point_at = time.monotonic() + POINT_INTERVAL
        now = sum_metrics(self.tasks.values())
        new, self._at_last_point = TaskNumbers(list(map(sub, now, self._at_last_point))), now
        point = Point(
            time=time.time(),
            ended=int(sum(new.run)),
            failed=new.outcomes["failed"],
            run_p95=quantile(new.run, 0.95),
            wait_p95=quantile(new.wait, 0.95),
            running=running,
            waiting=waiting,
        )
        self.history.append(point)

    def recent(self) -> dict[str, TaskNumbers]:
        """Return the numbers of the tasks that finished in about the last minute."""
        before = self._snapshots[0][1]
        return {
            name: TaskNumbers(tuple(map(sub, numbers, before.get(name, (0,) * LENGTH))))
            for name, numbers in list(self.tasks.items())
            if numbers is not before.get(name)
        }

    def _snapshot(self) -> None:
        now = time.monotonic()
        if now - self._snapshots[-1][0] >= SNAPSHOT_INTERVAL:
            self._snapshots.append((now, dict(self.tasks)))
        while len(self._snapshots) > 1 and now - self._snapshots[1][0] > RECENT_WINDOW:
            self._snapshots.popleft()
            self.version += 1

    @staticmethod
    def _bounded_key(series: Mapping[Any, object], name: Any, other: Any) -> Any:
        return name if name in series or len(series) < MAX_SERIES else other


def _clean(name: str) -> str:
    """Replace lone surrogates in ``name``, which cannot be encoded: a class may have any name."""
    return name.encode("utf-8", "replace").decode()
