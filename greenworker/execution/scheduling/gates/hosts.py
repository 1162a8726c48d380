"""The gate that leaves a backlog for a limited host in the queue, where it takes no slot and no time limit runs.

Rules:

* No task of a name starts while more of its calls wait for a host than that host's ``max_running``, or than
  WAITING_TIME of its rate. That many keep the host busy until the next tasks have made their calls. The processes that
  share a limit divide that number. A host that answers fast needs more, so once its line has run dry, a name may
  run as many tasks as have lately ended.
* A task that is about to call counts too (``expected_calls``). That goes for a name that has ever called such a host,
  and for a new name in the first NEW_TIME of a burst, because a restarted worker may begin with a backlog.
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
from collections import defaultdict
from collections.abc import Callable, Sequence

from greenworker.broker.limits.calls.backlog import CallBacklog, WaitingCalls
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Gate
from greenworker.execution.scheduling.gates.expected_calls import RECENT_TIME, ExpectedCalls
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import Statistics, TaskStats
from greenworker.execution.scheduling.waits import HOST, LOOP

# In seconds
WAITING_TIME = 5.0
NEW_TIME = 3.0  # in which a new task name is taken to call any of the hosts
DRY_MEMORY = 10.0  # after a line has run dry although tasks waited to start
HEAD_START = 1.0  # with which tasks start before a closed host opens
STALL_TIME = 10.0  # in which no call of a task name has ended its wait

NEW_RUNS = 100  # after which a task name is no longer new
HELD_CALLS = 10  # that may wait for a host whose section has only obey_retry_after


class _TaskName:
    """What the gate knows of a task name. Times are monotonic."""

    def __init__(self) -> None:
        self.expected = ExpectedCalls()
        self.is_held = False
        self.new_until = -math.inf
        self.waited_at = -math.inf  # when one of its calls was last seen waiting
        self.dry_at = -math.inf
        self.still_since: float | None = None  # None after a call has ended its wait

    def count_stalls(self, now: float) -> int:
        """Return for how many times STALL_TIME no call has ended its wait."""
        since = self.still_since
        if since is None:
            self.still_since = now
            return 0
        return int((now - since) / STALL_TIME)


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
        self._names: defaultdict[str, _TaskName] = defaultdict(_TaskName)
        calls.listeners.append(self._on_fewer_waiting)

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        hosts = self._hosts_of(stats, batch.now)
        if not hosts:
            return None
        name = self._names[stats.name]
        answer = self._decide(name, hosts, stats, batch.now)
        name.is_held = answer is not None
        return answer

    def _decide(self, name: _TaskName, hosts: Sequence[WaitingCalls], stats: TaskStats, now: float) -> Answer:
        waiting = sum(each.calls for each in hosts)
        arrivals = self._calls.count_arrivals(stats.name)
        name.expected.update(now, arrivals=arrivals, ended=stats.ended, not_waiting=stats.running - waiting)
        is_host_fast = self._is_host_fast(name, stats, waiting, now)
        stalls = 0
        if waiting:
            name.waited_at = now
            stalls = name.count_stalls(now)
        room = min(self._count_room(each, stalls) for each in hosts)
        is_closed = now < self._calls.closed_until(stats.name) - HEAD_START
        is_line_long = room < 0 and not is_host_fast
        if is_closed or is_line_long:
            return HOST
        is_host_busy = now < name.waited_at + RECENT_TIME
        takes_last_place = stats.running >= max(1, self._count_places(stats.name) - 1)
        if is_host_busy and takes_last_place and (waiting or name.expected.count) and not stalls:
            return HOST
        has_room = name.expected.count <= room or name.expected.count < name.expected.count_aged(now)
        if has_room or is_host_fast:
            return None
        if is_host_busy:
            return HOST
        return LOOP  # its starts are only speeding up, which is no reason to look for other tasks

    def _is_host_fast(self, name: _TaskName, stats: TaskStats, waiting: int, now: float) -> bool:
        """Return whether it takes more tasks to keep the host busy, and they would not wait for long."""
        ended = name.expected.count_ended(now)
        if ended and not waiting:
            name.dry_at = now
        has_run_dry = now < name.dry_at + DRY_MEMORY
        # After a long wait, the tasks that have ended may have done so by their time limits.
        has_slowed_down = now < self._calls.long_wait_at(stats.name) + RECENT_TIME
        near_host = stats.running - name.expected.count_old  # the others are busy with something else
        return has_run_dry and near_host < ended and not has_slowed_down

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        if not self._hosts_of(stats, batch.now):
            return
        name = self._names[stats.name]
        if not stats.running:
            name.new_until = batch.now + NEW_TIME
        name.expected.on_start(batch.now)

    def _hosts_of(self, stats: TaskStats, now: float) -> Sequence[WaitingCalls]:
        called = self._calls.of(stats.name)
        if called or stats.ended >= NEW_RUNS:
            return called
        is_burst_beginning = not stats.running or now < self._names[stats.name].new_until
        if is_burst_beginning:
            return self._calls.all_hosts
        return ()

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
        name = self._names[task_name]
        name.still_since = None
        if name.is_held:
            name.is_held = False
            self._wake()
