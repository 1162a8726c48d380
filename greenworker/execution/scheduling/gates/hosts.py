"""The gate that leaves a backlog for a limited host in the queue, where it takes no slot and no time limit runs.

Rules:

* No task of a name starts while more of its calls wait for a host than that host's ``max_running``, or than
  WAITING_TIME of its rate. That many keep the host busy until the next tasks have made their calls. The processes that
  share a limit divide that number.
* Most tasks load something before their call. So once a name's calls wait, a task that has just started counts as a
  waiting call too. Otherwise each gap in the line would let tasks into all free slots. A host that answers fast may
  have as many on their way as it has just served.
* A name whose next call is waiting or on its way leaves the last slot or child to other names, since a few children are
  full long before the line is.
* If a host is closed for long, by its rate or a Retry-After, the name is held until shortly before that ends, even once
  its waiting calls have given up. Otherwise one batch after another would run into its time limit.
* A task with an open call may wait for a held subtask, and so keep the waiting calls from ever going ahead. So if they
  stand still while a task of this worker waits for results, the held tasks start. A parent in another process cannot be
  seen, so there one more starts after each STALL_TIME. A rate alone cannot stand still.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence

from greenworker.broker.limits.calls.backlog import CallBacklog, WaitingCalls
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Gate
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import Statistics, TaskStats
from greenworker.execution.scheduling.waits import HOST

# In seconds
WAITING_TIME = 5.0
ARRIVAL_TIME = 0.5  # for which a task that has started is expected to make its call
GAP_TIME = 3.0  # after a line was full, in which its being empty counts as a gap, and not as the end of the backlog
HEAD_START = 1.0  # with which tasks start before a closed host opens
STALL_TIME = 10.0  # in which no call of a task name has ended its wait

HELD_CALLS = 10  # that may wait for a host whose section has only obey_retry_after


class _Backlog:
    """The state of a task name whose calls wait, or have just done so. Times are monotonic."""

    def __init__(self, arrivals: int) -> None:
        self.waiting: Sequence[WaitingCalls] = ()
        self.still_since: float | None = None  # None after a call has ended its wait
        self.full_at = -math.inf  # when too many calls last waited
        self.started: deque[tuple[Request, float]] = deque()  # those whose calls are expected
        self._arrivals = arrivals
        self._turns = 0  # at the last count
        self._counted_at = -math.inf
        self._served = 0

    def count_stalls(self, now: float) -> int:
        """Return for how many times STALL_TIME no call has ended its wait."""
        since = self.still_since
        if since is None:
            self.still_since = now
            return 0
        return int((now - since) / STALL_TIME)

    def count_expected(self, now: float, arrivals: int) -> int:
        """Return how many calls are expected. Each one that has arrived is taken for that of the oldest task."""
        for _ in range(min(arrivals - self._arrivals, len(self.started))):
            self.started.popleft()
        self._arrivals = arrivals
        while self.started and not _may_still_call(*self.started[0], now):
            self.started.popleft()
        return len(self.started)

    def count_served(self, now: float, turns: int) -> int:
        """Return how many calls have had their turn within ARRIVAL_TIME."""
        if now >= self._counted_at + ARRIVAL_TIME:
            is_recent = now < self._counted_at + 2 * ARRIVAL_TIME
            self._served = turns - self._turns if is_recent else 0
            self._turns = turns
            self._counted_at = now
        return self._served


class HostGate(Gate):
    """``count_sharers`` returns the number of processes that share a limit of a scope.

    ``count_places`` returns that of the slots or children in which a task name can run. ``wake`` is the scheduler's.
    """

    def __init__(
        self,
        calls: CallBacklog,
        count_sharers: Callable[[str], int],
        count_places: Callable[[str], int],
        statistics: Statistics,
        wake: Callable[[], None],
    ) -> None:
        self._calls = calls
        self._count_sharers = count_sharers
        self._count_places = count_places
        self._statistics = statistics
        self._wake = wake
        self._backlogs: dict[str, _Backlog] = {}  # by task name
        calls.listeners.append(self._on_fewer_waiting)

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        if batch.now < self._calls.closed_until(stats.name) - HEAD_START:
            return HOST
        backlog = self._update_backlog(stats.name, batch.now)
        if backlog is None:
            return None
        stalls = backlog.count_stalls(batch.now)
        room = min(self._count_room(each, stalls) for each in backlog.waiting)
        expected = backlog.count_expected(batch.now, self._calls.count_arrivals(stats.name))
        served = backlog.count_served(batch.now, self._calls.count_turns(stats.name))
        has_next_call = expected or any(each.calls for each in backlog.waiting)
        takes_last_place = stats.running >= max(1, self._count_places(stats.name) - 1)
        if room < 0 or (has_next_call and takes_last_place and not stalls):
            backlog.full_at = batch.now
            return HOST
        if expected > max(room, served):
            return HOST
        return None

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        if stats.name in self._backlogs:
            self._backlogs[stats.name].started.append((request, batch.now))

    def _update_backlog(self, task_name: str, now: float) -> _Backlog | None:
        waiting = self._calls.of(task_name)
        backlog = self._backlogs.get(task_name)
        if waiting:
            if backlog is None:
                backlog = _Backlog(self._calls.count_arrivals(task_name))
                self._backlogs[task_name] = backlog
            backlog.waiting = waiting
            return backlog
        if backlog is not None and now < backlog.full_at + GAP_TIME:
            backlog.waiting = [each._replace(calls=0) for each in backlog.waiting]
            return backlog
        self._backlogs.pop(task_name, None)
        return None

    def _count_room(self, waiting: WaitingCalls, stalls: int) -> float:
        """Return how many more of a task name's calls may wait, which is negative if there are too many."""
        limit = waiting.limit
        if limit.rate is None and not limit.max_running:
            return HELD_CALLS - waiting.calls
        allowed = math.inf
        if limit.rate is not None:
            allowed = limit.rate * WAITING_TIME / self._count_sharers(limit.section.rate_scope)
        if limit.max_running:
            if stalls and self._has_waiting_parent():
                return math.inf
            sharers = self._count_sharers(limit.section.running_scope)
            allowed = min(allowed, math.ceil(limit.max_running / sharers))
            if sharers > 1 or limit.section.running_scope == "cluster":
                allowed += stalls
        return allowed - waiting.calls

    def _has_waiting_parent(self) -> bool:
        return any(each.running and each.awaits_results for each in self._statistics.by_name.values())

    def _on_fewer_waiting(self, task_name: str) -> None:
        """Wake the scheduler if a held task may start now. Its own checks are too rare for a host that answers fast."""
        backlog = self._backlogs.get(task_name)
        if backlog is None:
            return
        backlog.still_since = None
        if all(self._count_room(each, 0) >= 0 for each in self._calls.of(task_name)):
            self._wake()


def _may_still_call(request: Request, started_at: float, now: float) -> bool:
    has_ended = request.run is not None and request.run.ended
    return not has_ended and now < started_at + ARRIVAL_TIME
