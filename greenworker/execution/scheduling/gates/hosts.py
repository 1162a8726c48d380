"""The gate that leaves a backlog for a limited host in the queue, where it takes no slot and no time limit runs.

Rules:

* No task of a name starts while more of its calls wait for a host than that host's ``max_running``, or than
  WAITING_TIME of its rate. That many keep the host busy until the next tasks have made their calls.
* A task with an open call may wait for a held subtask, and so keep the waiting calls from ever going ahead. So if they
  stand still while a task of this worker waits for results, the held tasks start. A rate alone cannot stand still.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence

from greenworker.base.clock import Clock
from greenworker.broker.limits.calls.backlog import WaitingCalls
from greenworker.broker.limits.calls.rules import HostLimit
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Gate
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import Statistics, TaskStats
from greenworker.execution.scheduling.waits import HOST, LOOP

# In seconds
WAITING_TIME = 5.0
STALL_TIME = 10.0  # in which no call of a task name has ended its wait


class HostGate(Gate):
    """For ``waiting_calls``, see HostLimits in ``worker/host_limits``. ``wake`` is the scheduler's."""

    def __init__(
        self,
        waiting_calls: Callable[[str], Sequence[WaitingCalls]],
        statistics: Statistics,
        clock: Clock,
        wake: Callable[[], None],
    ) -> None:
        self._waiting_calls = waiting_calls
        self._statistics = statistics
        self._now = clock.monotonic
        self._wake = wake
        self._moved_at: dict[str, float] = {}  # by held task name, when the hold began or a call last ended its wait
        self._batch: Batch | None = None
        self._starts: Counter[str] = Counter()  # in that batch, by task name

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        waiting = self._waiting_calls(stats.name)
        if not waiting:
            self._moved_at.pop(stats.name, None)
            return None
        if self._may_block_parent(stats.name, batch.now):
            waiting = [each for each in waiting if not each.limit.max_running]
        room = _count_room(waiting)
        starting = self._starts[stats.name] if batch is self._batch else 0  # their calls are not counted yet
        if starting <= room:
            return None
        self._moved_at.setdefault(stats.name, batch.now)
        return HOST if room < 0 else LOOP

    def _may_block_parent(self, task_name: str, now: float) -> bool:
        if now < self._moved_at.get(task_name, now) + STALL_TIME:
            return False
        return any(each.running and each.awaits_results for each in self._statistics.by_name.values())

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        if batch is not self._batch:
            self._batch = batch
            self._starts.clear()
        self._starts[stats.name] += 1

    def on_fewer_waiting(self, task_name: str) -> None:
        """Wake the scheduler if a held task may start now. Its own checks are too rare for a host that answers fast."""
        if task_name not in self._moved_at:
            return
        self._moved_at[task_name] = self._now()
        if _count_room(self._waiting_calls(task_name)) >= 0:
            self._moved_at.pop(task_name, None)
            self._wake()


def _count_room(waiting: Sequence[WaitingCalls]) -> float:
    """Return how many more of a task name's calls may wait, which is negative if there are too many."""
    return min((_count_allowed(each.limit) - each.calls for each in waiting), default=math.inf)


def _count_allowed(limit: HostLimit) -> float:
    for_rate = math.inf if limit.rate is None else limit.rate * WAITING_TIME
    return min(limit.max_running or math.inf, for_rate)
