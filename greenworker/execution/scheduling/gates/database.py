"""The gate for tasks that would wait for a connection, or for each other in Django's database.

Rule: running tasks may be waiting for one that has not started. So when a name has made no progress for a while, one
more of its tasks starts, but only if Django's pool will then admit it. That pool also has room for a few subtasks. No
task is ever sent into a pool of the project that is full: it could only wait there, with its time limit running.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Protocol

from greenworker.base.clock import Clock
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Gate
from greenworker.execution.scheduling.pacer import MAX_BATCH_TIME, SLACK_SHARE, Batch
from greenworker.execution.scheduling.stats import BATCH_TIME, DATABASE_MEMORY, Statistics, TaskRun, TaskStats
from greenworker.execution.scheduling.waits import CONNECTION, DATABASE, LOOP, PROJECT_POOL
from greenworker.green.cpu_wait import busy_time
from greenworker.protocol.message import TaskMessage

# Seconds in which no task of a name has started or left the database, until one more starts
MIN_STALL = 0.25
POOL_STALL = 1.0  # the least, if no connection is free
MAX_STALL = 5.0
RECURSION_STALL = 10.0  # seconds in which no connection changes hands, until all tasks that wait for results start
RECURSION_MEMORY = 60.0  # seconds for which they go on starting

POOL_DIVISOR = 4  # near the size of a pool, a batch has one task of a name, plus that part of the running ones


class Connections(Protocol):
    """See DatabasePool in integrations/django/database_pool."""

    def free_permits(self) -> int: ...

    def has_waiters(self) -> bool: ...

    def has_overflow(self) -> bool: ...

    def admits_subtask(self, message: TaskMessage) -> bool: ...

    def seconds_without_progress(self) -> float: ...

    def note_shortage(self) -> None: ...

    def report_to(self, listener: DatabaseGate) -> None: ...


class DatabaseGate(Gate):
    """For green pools. With ``takes_turns``, a name whose tasks slow each other in the database runs few at once."""

    def __init__(self, statistics: Statistics, clock: Clock, wake: Callable[[], None], *, takes_turns: bool) -> None:
        self.names = statistics.connection_users
        self._now = clock.monotonic
        self._wake = wake
        self._takes_turns = takes_turns
        self._hub_thread = threading.get_native_id()
        self._connections: Connections | None = None
        self._open_until: dict[str, float] = {}  # by task name: see RECURSION_MEMORY

    def guard(self, connections: Connections) -> None:
        """Hold tasks back from Django's pool, which is created once the fork server has started."""
        self._connections = connections
        connections.report_to(self)

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        if stats.pool_waiters > 0:
            return PROJECT_POOL
        if stats.meets_full_pool and stats.starting > stats.running // POOL_DIVISOR:
            return LOOP  # only a task that has started shows whether the pool is full again
        connections = self._connections
        if not stats.uses_database or connections is None:
            return None
        if connections.free_permits() <= batch.database_starts:
            return self._ask_full_pool(request, stats, batch, connections)
        if self._takes_turns and stats.in_database + stats.starting >= stats.database.limit:
            stats.database.was_reached = True
            return None if _has_stalled(stats, batch.now, MIN_STALL) else DATABASE
        return None

    def _ask_full_pool(self, request: Request, stats: TaskStats, batch: Batch, connections: Connections) -> Answer:
        if self._may_wait_for_itself(stats, batch.now, connections):
            return None
        if _starts_despite_full_pool(request, stats, batch, connections):
            return None
        connections.note_shortage()
        return CONNECTION

    def _may_wait_for_itself(self, stats: TaskStats, now: float, connections: Connections) -> bool:
        """Return whether a name's runs may be waiting for subtasks of the same name, which queue behind its next task.

        All of them then start, as in Celery, and the pool picks out the subtasks.
        """
        if not stats.awaits_results:
            return False
        if connections.seconds_without_progress() >= RECURSION_STALL:
            self._open_until[stats.name] = now + RECURSION_MEMORY
        return now < self._open_until.get(stats.name, now)

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        if stats.uses_database:
            batch.database_starts += 1

    def on_database_entered(self, run: object) -> None:
        """Note that a task holds a connection or waits for one. Any thread may call this."""
        if isinstance(run, TaskRun):
            run.statistics.connection_users.add(run.stats.name)
            run.database_since = self._now()
            run.database_uses += 1
            run.stats.in_database += 1
            run.stats.uses_database = DATABASE_MEMORY

    def on_database_left(self, run: object) -> None:
        """Note that a task has returned its last connection. Any thread may call this."""
        is_in_hub_thread = threading.get_native_id() == self._hub_thread
        if isinstance(run, TaskRun):
            stats = run.stats
            now = stats.left_database_at = self._now()
            stats.in_database -= 1
            run.database_time += now - run.database_since
            if is_in_hub_thread:
                stats.database.add(run.database_since, now, busy_time, _slack(stats))
        if is_in_hub_thread:
            self._wake()


def _starts_despite_full_pool(request: Request, stats: TaskStats, batch: Batch, connections: Connections) -> bool:
    """Return whether to start a task because those that hold the connections may be waiting for it."""
    if batch.database_starts:
        return False
    if connections.free_permits() <= 0 and connections.admits_subtask(request.message):
        return True
    is_admitted = connections.has_overflow() or stats.has_skipped_database
    return is_admitted and not connections.has_waiters() and _has_stalled(stats, batch.now, POOL_STALL)


def _has_stalled(stats: TaskStats, now: float, shortest: float) -> bool:
    timeout = min(max(shortest, 2 * stats.database.seconds), MAX_STALL)
    return now - max(stats.started_at, stats.left_database_at) >= timeout


def _slack(stats: TaskStats) -> float:
    """Return the seconds in the database that hardly lengthen a run. Short tasks need room there for a whole batch."""
    slack = max(SLACK_SHARE * min(stats.outside, MAX_BATCH_TIME), BATCH_TIME - 2 * stats.cost)
    return slack / stats.database_uses
