"""What all workers of a supervisor have measured together, from its start on, whatever has become of them since.

The supervisor's loop adds; any thread may read. A task's numbers are replaced as a whole, and never changed, so nobody
needs a lock, and nobody ever sees half of an addition.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Mapping
from operator import add, sub
from typing import Any

from greenworker.base.records import record
from greenworker.protocol.metrics import LENGTH, MOST_SERIES, OTHER, TaskNumbers, added_up, quantile

LATELY = 60.0  # seconds that count as recent
KEPT_EVERY = 10.0  # seconds between two copies, by which it is known what is recent
POINT_INTERVAL = 5.0  # seconds between two points of the history
HISTORY = 15 * 60.0  # seconds


@record
class Failures:
    """How often a task has failed with an exception; when the last time, and with which text, if that is known."""

    count: int
    last_at: float
    text: str | None


@record
class Point:
    """What happened within one POINT_INTERVAL, which ended at ``time`` (Unix time)."""

    time: float
    ended: int
    failed: int
    run_p95: float | None  # seconds, as is the next one; None if nothing ended
    wait_p95: float | None
    running: int
    waiting: int | None  # messages in the queues; None while nobody wants to know


class Totals:
    """``tasks``: see protocol/metrics. ``failures``: by exception and task. ``counts``: numbers of workers that only
    grow, such as ``reconnects``. ``version`` changes whenever the first two have changed, or what ``lately`` returns.
    ``history``: the last points, in order.
    """

    def __init__(self) -> None:
        self.tasks: dict[str, tuple[float, ...]] = {}
        self.failures: dict[tuple[str, str], Failures] = {}
        self.counts: Counter[str] = Counter()
        self.version = 0
        self.history: deque[Point] = deque(maxlen=int(HISTORY / POINT_INTERVAL))
        self._point_at = time.monotonic() + POINT_INTERVAL
        self._at_last_point = added_up(())
        self._copies: deque[tuple[float, dict[str, tuple[float, ...]]]] = deque([(time.monotonic(), {})])

    def add(self, measures: Mapping[str, Any]) -> None:
        """Add what a worker has measured (``WorkerInspector.measures``)."""
        for name, numbers in measures["tasks"].items():
            if len(numbers) != LENGTH:
                continue  # of a worker that an update and a reload have made newer than this process
            task = self._known(self.tasks, _clean(name), OTHER)
            self.tasks[task] = tuple(map(add, self.tasks.get(task, (0,) * LENGTH), numbers))
        for exception, name, count, last_at, text in measures["failures"]:
            pair = self._known(self.failures, (_clean(exception), _clean(name)), (OTHER, OTHER))
            before = self.failures.get(pair)
            self.failures[pair] = Failures(count + (before.count if before else 0), last_at, text)
        self.version += bool(measures["tasks"])  # last, so that whoever reads a version has all of it
        self.counts.update(measures["added"])
        self._keep()

    def note(self, running: int, waiting: int | None = None) -> None:
        """To be called at least as often as there are to be points, with how many tasks run, and wait in the queues."""
        if time.monotonic() < self._point_at:
            return
        self._point_at = time.monotonic() + POINT_INTERVAL
        now = added_up(self.tasks.values())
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

    def lately(self) -> dict[str, TaskNumbers]:
        """The numbers of the tasks that have ended within the last minute or so."""
        before = self._copies[0][1]
        return {
            name: TaskNumbers(tuple(map(sub, numbers, before.get(name, (0,) * LENGTH))))
            for name, numbers in list(self.tasks.items())
            if numbers is not before.get(name)
        }

    def _keep(self) -> None:
        now = time.monotonic()
        if now - self._copies[-1][0] >= KEPT_EVERY:
            self._copies.append((now, dict(self.tasks)))
        while len(self._copies) > 1 and now - self._copies[1][0] > LATELY:
            self._copies.popleft()
            self.version += 1

    @staticmethod
    def _known(series: Mapping[Any, object], name: Any, other: Any) -> Any:
        return name if name in series or len(series) < MOST_SERIES else other


def _clean(name: str) -> str:
    """``name`` without what no encoding has: a class may be called anything."""
    return name.encode("utf-8", "replace").decode()
