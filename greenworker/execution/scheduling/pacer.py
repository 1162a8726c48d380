"""Decides when the scheduler starts its next batch of tasks, and how large that is.

Rules, for green pools:

* Tasks start when the event loop has nothing else to run, and no started task still waits for its early ack. So a
  backlog waits unstarted, and not half done.
* A batch is expected to keep the loop busy for BATCH_TIME, so that fast tasks share the round trips for acks and
  results. Tasks that mostly wait get longer batches, which hardly add to their run time.
* While the loop is never idle, tasks still start. A name whose coroutines queue up on a shared asyncio loop then
  gets about one start for each iteration of that loop.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

from greenworker.base.clock import Clock
from greenworker.execution.scheduling.stats import BATCH_TIME, TaskStats
from greenworker.green.aio.lag import LOOP_LAG
from greenworker.pool.base import Pool

CHECK_INTERVAL = 0.05  # seconds between checks while tasks wait, and so the longest wait for an idle loop
MAX_BATCH_TIME = 0.25  # seconds of CPU time, if the broker is slow to confirm acks
ACK_FACTOR = 4  # a batch may take this many times as long as the last one waited for its acks
MIN_COST = 1e-5  # the least CPU time, in seconds, that a task is assumed to take

# Tasks that mostly wait get longer batches, so that more of them share the round trips for acks and results.
SLACK_SHARE = 0.25  # a delay of this share of a run's time outside the database hardly lengthens the run
MAX_SLACK = 0.05  # seconds of CPU time that such a batch may take at most

# While the loop is never idle, each check starts one task, and later on more.
BUSY_CHECKS = 10  # after this many such checks, each starts twice as many tasks as the last
MAX_DOUBLINGS = 10  # so one check starts at most 1,024 tasks
LATE_PENALTY = 3  # a late check shows that the loop is not responsive, and takes this many off the count of checks

type StartBatch = Callable[[int | None], None]  # called with the most tasks to start, or None if the loop is idle


class Batch:
    """The requests that the scheduler considers together at ``now`` (monotonic). The gates write the last fields."""

    __slots__ = ("database_starts", "gates", "lacks_child", "now", "retry_at")

    def __init__(self, now: float) -> None:
        self.now = now
        self.gates: dict[TaskStats, list[Any]] = {}  # the gates that concern each task name
        self.retry_at = math.inf  # when a request that waits for a point in time should be considered again
        self.database_starts = 0  # tasks that are about to take a connection
        self.lacks_child = False  # a more urgent task waits for a child process


class Pacer:
    """The pacer for native threads and the solo pool, which start a task as soon as a slot is free."""

    is_watching = False  # a batch will start as soon as the loop is idle, so that ``wake`` is not needed
    starts_at_once = True  # so while all slots are taken, no start depends on a check

    def __init__(self, start_batch: StartBatch) -> None:
        self._start_batch = start_batch

    def wake(self) -> None:
        """Have a batch started soon, because tasks wait and something has changed."""
        self._start_batch(None)

    def check(self, lateness: float) -> None:
        """Called every CHECK_INTERVAL while tasks wait, with the seconds by which the timer was late."""
        self._start_batch(None)

    def on_acked(self) -> None:
        """Note that no task waits for its early ack any longer."""

    def begin(self) -> None:
        """Begin a batch."""

    def has_room(self, stats: TaskStats) -> bool:
        """Return whether one more task of this name fits into the batch."""
        return True

    def fills_loop(self, stats: TaskStats, now: float) -> bool:
        """Return whether a name's own tasks keep the loop busy, so that one more would only slow them down."""
        return False

    def add(self, stats: TaskStats) -> None:
        """Count a task that starts with this batch."""

    def end(self, *, was_idle: bool, has_more: bool) -> None:
        """End the batch. ``was_idle`` says that the loop was idle before it, and ``has_more`` that tasks still wait."""


class LoopPacer(Pacer):
    """The pacer for green pools. Use it only in the hub's thread."""

    starts_at_once = False

    def __init__(
        self,
        start_batch: StartBatch,
        pool: Pool,
        clock: Clock,
        call_when_idle: Callable[[Callable[[], None]], None],
        pending_acks: Callable[[], int],
    ) -> None:
        super().__init__(start_batch)
        self._pool = pool
        self._now = clock.monotonic
        self._call_when_idle = call_when_idle
        self._pending_acks = pending_acks
        self._budget = BATCH_TIME
        self._names: list[TaskStats] = []  # the task names in the last batch, while its cost is being measured
        self._expected = 0.0  # the CPU time that the batch is expected to take
        self._began_at = 0.0  # the monotonic time at which its tasks began to run
        self._began_cpu = 0.0  # the thread's CPU time at that moment
        self._was_idle = False
        self._busy_checks = 0

    def wake(self) -> None:
        if not self._pool.busy:  # no task is running, so the next need not wait for the loop
            self._was_idle = True
            self._start_batch(None)
        elif not self.is_watching:
            self._watch()

    def check(self, lateness: float) -> None:
        if self._was_idle or not self.is_watching:
            self._busy_checks = 0
        else:
            # A task that yields but never waits keeps the loop busy. Others may start while it is responsive.
            is_responsive = lateness < CHECK_INTERVAL
            if is_responsive:
                self._busy_checks = min(self._busy_checks + 1, BUSY_CHECKS + MAX_DOUBLINGS)
            else:
                self._busy_checks = max(self._busy_checks - LATE_PENALTY, 0)
            doublings = max(0, self._busy_checks - BUSY_CHECKS)
            self._start_batch(2**doublings)
        self._was_idle = False
        self._watch()

    def on_acked(self) -> None:
        if self._names:
            elapsed = self._now() - self._began_at
            computed = time.thread_time() - self._began_cpu
            waited = elapsed - computed
            self._budget = min(max(BATCH_TIME, ACK_FACTOR * waited), MAX_BATCH_TIME)
        if self._pool.pending:
            self._watch()

    def _watch(self) -> None:
        if not self.is_watching:
            self.is_watching = True
            self._call_when_idle(self._on_idle)

    def _on_idle(self) -> None:
        self.is_watching = False
        self._was_idle = True
        if not self._pending_acks():
            self._start_batch(None)

    def begin(self) -> None:
        """Correct the costs of the last batch's names. They fall slowly, because too large a batch does harm."""
        if self._names:
            measured = time.thread_time() - self._began_cpu
            factor = max(0.5, measured / self._expected)
            for stats in self._names:
                stats.cost = min(max(MIN_COST, stats.cost * factor), MAX_BATCH_TIME)
            self._names = []
        self._expected = 0.0

    def has_room(self, stats: TaskStats) -> bool:
        cost = self._expected + stats.cost
        is_first_of_batch = not self._expected
        if cost <= self._budget or is_first_of_batch:
            return True
        slack = min(SLACK_SHARE * stats.outside, MAX_SLACK)
        return cost <= slack

    def fills_loop(self, stats: TaskStats, now: float) -> bool:
        return now - stats.started_at < LOOP_LAG.of(stats.name)

    def add(self, stats: TaskStats) -> None:
        if not stats.starting:
            self._names.append(stats)
        stats.starting += 1
        self._expected += stats.cost

    def end(self, *, was_idle: bool, has_more: bool) -> None:
        if not self._names:
            return
        for stats in self._names:
            stats.starting = 0
        if was_idle and has_more:
            self._began_at = self._now()
            self._began_cpu = time.thread_time()
        else:  # the next batch may be long after the loop was idle
            self._names = []
        if has_more:
            self._watch()
