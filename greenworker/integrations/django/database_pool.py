"""The pool that decides which of a worker's tasks may hold database sessions, and makes the others wait.

``connections`` makes Django use it. psycopg's pool would serve only one driver and one database, and knows
nothing of the deadlocks below.

Invariants:

* A permit covers one session of each database. A task that uses two databases waits once, before it holds any
  session, so two tasks can never deadlock on each other.
* The limit counts tasks, not threads, because a task that holds a session may be waiting for its own threads. With a
  limit of 20, the threads of all admitted tasks share 20 extra permits. When those are taken, one task at a time gets
  the RESERVE too. If the reserve were spread over many tasks, each of them could end up one permit short.
* The pool's limit is that of the *largest* database, whose server allows the most connections. A task that needs a
  smaller database waits for it separately, and gives up its permit meanwhile unless it holds another session.
* Older tasks are served first. In plain FIFO order, each query of a task would queue behind a thousand other tasks, and
  all of them would finish late.
* Tasks that hold permits may be waiting for a task that has none. So if no permit has changed hands for STALL_TIMEOUT,
  the first waiter may exceed the limit, up to a bound. A logging handler that writes to the database holds a lock that
  all tasks need, so it goes first and may exceed the limit at once.
* After such a stall, a few subtasks exceed the limit without waiting for the next one: see ``subtasks``.
* A wait only times out if no permit changes hands, because a long queue that moves is no fault.
* In place of Celery's pool of threads, a task that has waited long may try to connect, as it would have there.
* A task's time limits do not run while it waits to be admitted. In prefork it would not have started yet.
* A refused task waits only for connections that this worker holds. Otherwise it fails, as in prefork.
* After a server has refused a connection, its database has a lower limit for a while, which is called a *backoff*.
"""

from __future__ import annotations

import _thread
import heapq
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from greenworker.base.current import current_run
from greenworker.base.shared_flag import SharedFlag
from greenworker.green.base import Backend
from greenworker.integrations.django.permits import ENDED_TASKS, Borrower, LocalPermit, Permit, Waiter
from greenworker.integrations.django.sessions import POOLER_QUEUED_AFTER, IdleSessions
from greenworker.integrations.django.subtasks import ExtraSubtasks
from greenworker.integrations.pools import PoolState
from greenworker.protocol.message import TaskMessage

logger = logging.getLogger(__name__)

# These extra permits are enough for the threads of one task's ThreadPoolExecutor. With the default limit, the total
# still stays below PostgreSQL's default of 100 connections.
RESERVE = 40
OVERDUE_SHARE = 0.2  # of the timeout. After it, a task that would not wait in Celery's pool of threads is admitted.

# All of the following are seconds.
WAIT_TIMEOUT = 300.0  # A task waits this long for a permit, because a late task is better than a failed one.
UNSHARED_TIMEOUT = 3_600.0  # It waits this long without sharing, where each holder keeps its permit for a whole run.
LONG_WAIT = 10.0  # A longer wait is logged.
SHORTAGE_AFTER = 5.0  # Without sharing, it is logged if some task or other has been waiting for this long.
SHORTAGE_INTERVAL = 600.0  # That may last as long as a backlog, so it is not repeated sooner.
WARNING_INTERVAL = 60.0  # The same warning is not repeated sooner.
STALL_TIMEOUT = 3.0  # If no permit changes hands for this long, we assume a deadlock.
STALL_MEMORY = 60.0  # For this long after a stall, subtasks may exceed the limit.
THREAD_TIMEOUT = 10.0  # A task's thread fails after this long if the reserve or the server stays full.
MAX_HEAD_START = 10.0  # A task's age counts only up to this in the queue, so that long tasks cannot starve new ones.
CHECK_INTERVAL = 1.0  # We look this often for stalls, for exited threads and for sessions to close.
RETRY_DELAY = 0.1  # After a server has refused a connection, the task tries again this much later.
REFUSAL_BACKOFF = 10.0  # After such a refusal, the limit stays lower for this long.
DEADLOCK_BACKOFF = 600.0  # It stays lower for longer after a deadlock at a full server, since each one fails a task.
# An idle session is closed after this long. To drop, rename or copy a database, PostgreSQL waits only 5 seconds for
# its sessions to end.
MAX_IDLE = 3.0
POOLER_MAX_IDLE = 0.5  # Behind a pooler it is closed sooner, because it may keep other clients waiting.

# What lets more tasks through
SHARED_ADVICE = (
    "Shorten transactions and tasks that run raw SQL, or raise [worker] database_connections or the size of Django's "
    "pool if the server has room"
)
UNSHARED_ADVICE = (
    "Each run keeps its connection until it ends. Raise [worker] database_connections or the size of Django's pool if "
    "the server has room, or set [worker] share_database_connections = yes if no trigger or stored function leaves "
    "state in a session. See docs/how-to/connections.md"
)


class LoweredLimit(NamedTuple):
    """A temporary limit on the tasks that use a database, after its server has refused a connection."""

    limit: int
    until: float


@dataclass(eq=False, slots=True)
class SessionLimits:
    """What limits the sessions of one entry of DATABASES. Times are monotonic."""

    alias: str
    usable_connections: int = sys.maxsize  # three quarters of those that its server allows, once that is known
    has_asked_server_limit: bool = False
    # The key is the cause, "refusal" or "deadlock", so that a short backoff does not replace a long one.
    backoffs: dict[str, LoweredLimit] = field(default_factory=dict)
    served_at: float = 0.0  # when a task last got a session
    refused_since: float = math.inf  # the first refusal after that, or infinity if there has been none
    queue: PoolState = field(default_factory=PoolState)  # the tasks that wait for this database's own limit


class TaskListener(Protocol):
    """Is told when a run begins to hold or wait for permits, and when it stops. See scheduling/gates/database."""

    def on_database_entered(self, run: object) -> None: ...

    def on_database_left(self, run: object) -> None: ...


class DatabasePool:
    """Grants permits, and keeps idle sessions. All methods may be called from any thread."""

    def __init__(
        self,
        backend: Backend,
        usual_limit: Callable[[int], int],
        overflow: int,
        timeout: float,
        *,
        children: Callable[[], int],
        has_sessions: SharedFlag,
        celery_limit: int = 0,
        is_shared: bool = True,
        permit_timeout: float | None = None,
    ) -> None:
        """Create an empty pool.

        * ``usual_limit`` returns the number of tasks to admit, given how many of a server's connections we may use.
        * ``overflow`` is how many more are admitted during a stall.
        * ``children`` returns how many connections the worker's child processes may be holding.
        * ``has_sessions`` tells those processes whether this pool has any sessions open.
        * ``celery_limit`` is how many tasks have a session at once in Celery's pool of threads, if the project has one.
        * ``is_shared`` says that tasks return their permits between queries.
        * ``permit_timeout`` replaces ``timeout`` for the wait for a permit, but not for a full server.
        """
        self._is_shared = is_shared
        self._advice = SHARED_ADVICE if is_shared else UNSHARED_ADVICE
        self._permit_timeout = permit_timeout or timeout
        self._celery_limit = celery_limit
        self._usual_limit = usual_limit
        self._has_sessions = has_sessions
        self._count_child_connections = children
        self._overflow = overflow
        self.timeout = timeout
        self.raised_limit = 0  # ``database_servers.Headroom`` sets this while the server has room for more.
        self._local = LocalPermit(backend.green)
        # For each warning, this has the monotonic time before which it is not repeated.
        self._next_warning_at: dict[str, float] = {}
        self._inherited: list[object] = []  # keeps the parent's sessions from being finalized after a fork
        # This native lock guards all that follows, and no green thread may block while holding it. It is reentrant
        # because the garbage collector may close a cursor, and so release a permit, in the middle of our code.
        self._lock = backend.original("_thread", "RLock")()
        self.sessions = IdleSessions(backend, self._lock)
        self._changed_hands_at = 0.0  # the monotonic time at which a task last acquired or released a permit
        self._stalled_at = -math.inf  # when the pool was last found full, with no permit changing hands
        self._shortage_began_at = -math.inf  # Since then, some task or other has been waiting.
        self._shortage_seen_at = -math.inf
        self._largest_database = SessionLimits("default")  # the database whose server allows the most connections
        self._databases = {"default": self._largest_database}  # by alias; the others are added on first use
        self._reset()
        os.register_at_fork(after_in_child=self._forget_parent)

    def _reset(self) -> None:
        """Set up the state that a forked process must not inherit."""
        self._is_maintaining = False  # whether the thread of ``_maintain`` is running
        self._listener: TaskListener | None = None
        self._acquired: set[Permit] = set()
        self._borrowers: dict[Any, Borrower] = {}  # all that hold or wait for a permit, by their key
        self._admitted: set[Borrower] = set()  # those that hold one
        self._reserve_holder: Borrower | None = None  # the one whose threads may use the RESERVE
        self._subtasks = ExtraSubtasks(self._overflow)
        # This is a heap of the waiters whose borrowers are not admitted. Removing from a heap is slow, so an entry that
        # is out of date stays until it reaches the top.
        self._admission_queue: list[Waiter] = []

    def report_to(self, listener: TaskListener) -> None:
        """Tell the scheduler which tasks use the database, so that it holds back those that would wait."""
        self._listener = listener

    def has_waiters(self) -> bool:
        return self._count_waiting() > 0

    def has_overflow(self) -> bool:
        """Return whether one more task would be admitted if the others stall."""
        return len(self._admitted) < self._limit_with_backoff() + self._overflow

    def admits_subtask(self, message: TaskMessage) -> bool:
        """Return whether this task would be admitted although the pool is full, as the holders may wait for it."""
        now = time.monotonic()
        with self._lock:
            if self.seconds_without_progress() >= STALL_TIMEOUT:
                self._stalled_at = now
            return now - self._stalled_at < STALL_MEMORY and self._subtasks.has_room_for(message)

    def extra_subtasks(self) -> int:
        """Return the number of subtasks that are admitted beyond the limit."""
        return len(self._subtasks.admitted)

    def seconds_without_progress(self) -> float:
        """Return how long ago a permit last changed hands."""
        return time.monotonic() - self._changed_hands_at

    def note_shortage(self) -> None:
        """Note that a task waits for a permit, here or in the scheduler, and warn if that has gone on for a while."""
        if self._is_shared:  # Short waits are then usual, and ``touches`` reports what keeps sessions from returning.
            return
        now = time.monotonic()
        if now - self._shortage_seen_at > STALL_TIMEOUT:
            self._shortage_began_at = now
        self._shortage_seen_at = now
        if now - self._shortage_began_at >= SHORTAGE_AFTER:
            text = "Tasks wait for database connections, because all %d are in use. %s"
            self._warn(text, self._limit_with_backoff(), self._advice, interval=SHORTAGE_INTERVAL)

    def free_permits(self) -> int:
        """Return how many more tasks could get a permit at once, or minus the number of those that wait."""
        # ``_borrowers`` has the admitted tasks and the waiting ones. With a limit of 20, 23 of them give -3.
        return self._limit_with_backoff() - len(self._borrowers)

    def acquired_permits(self) -> int:
        """Return the number of permits that tasks and their threads hold."""
        return len(self._acquired)

    @property
    def limit(self) -> int:
        """The number of tasks to admit, unless the server has refused a connection."""
        return max(self._usual_limit(self._largest_database.usable_connections), self.raised_limit)

    def raise_limit(self, limit: int) -> None:
        """Admit ``limit`` tasks from now on, if that is more than usual."""
        with self._lock:
            self.raised_limit = limit
            self._grant_to_waiters()

    def server_by_holder(self) -> dict[Any, Hashable]:
        """Return the Django connections that hold a session, and their servers."""
        holders: dict[Any, Hashable] = {}
        with self._lock:
            for permit in self._acquired:
                holders.update(permit.server_by_holder)
        return holders

    def open_sessions(self, server: Hashable) -> int:
        with self._lock:
            return self._lent_sessions(server) + self.sessions.count(server)

    def _lent_sessions(self, server: Hashable) -> int:
        servers_in_use = list(self.server_by_holder().values())
        return servers_in_use.count(server)

    # --- databases with a lower limit than the pool's

    def database(self, alias: str) -> SessionLimits:
        """Return the record for an alias. A new one counts as unlimited until its server has been asked."""
        if alias not in self._databases:
            database = self._databases.setdefault(alias, SessionLimits(alias))  # Another thread may have been faster.
            self.set_usable_connections(database, sys.maxsize)  # It may now be the largest database.
        return self._databases[alias]

    def set_usable_connections(self, database: SessionLimits, usable: int) -> None:
        """Record how many connections we may use on a database's server. That may change the pool's limit."""
        with self._lock:
            database.usable_connections = usable
            databases = list(self._databases.values())
            self._largest_database = max(databases, key=lambda candidate: candidate.usable_connections)
            self._grant_to_waiters()

    def is_capped_by_server(self, database: SessionLimits) -> bool:
        """Return whether a higher limit for the pool would open no more connections to ``database``.

        That is so for a smaller database whose server allows us 15, say, while the pool already admits 20 tasks.
        """
        return database is not self._largest_database and database.usable_connections <= self.limit

    def must_wait_for_database(self, permit: Permit, database: SessionLimits, since: float) -> bool:
        """Return whether a task that has got its permit must still wait, because ``database`` has a lower limit.

        ``since`` is when the task began to connect.
        """
        if database is self._largest_database:  # Its limit is the pool's, which the task has passed.
            return False
        if permit.is_for_log_handler:  # The handler holds a lock that all tasks need.
            return False
        limit = self._limit_of(database)
        if limit >= self._limit_with_backoff():  # The permits already enforce this limit.
            return False
        last_progress = max(since, database.served_at)
        is_stalled = time.monotonic() - last_progress >= STALL_TIMEOUT
        if is_stalled:
            limit += self._overflow
        users = self._users_of(database)
        if permit.borrower in users:  # Another thread of this task has a session there, and may be waiting for us.
            return False
        return len(users) >= limit

    def wait_for_database(self, permit: Permit, database: SessionLimits) -> None:
        """Wait until a session of ``database`` may be free. Release the permit, so tasks of other databases go on."""
        self.release(permit)
        with time_limits_paused(run=permit.borrower.key):
            database.queue.wait(CHECK_INTERVAL)

    def note_served(self, database: SessionLimits) -> None:
        """Note that a task has got a session, which ends a series of refusals."""
        database.served_at = time.monotonic()
        database.refused_since = math.inf
        self._has_sessions.set()  # A child process that the server refuses now waits for us to close one.

    def _users_of(self, database: SessionLimits) -> set[Borrower]:
        """Return the borrowers that hold a session of ``database``."""
        users = set()
        with self._lock:
            for permit in self._acquired:
                # Its thread changes ``server_by_holder`` without the lock.
                for connection in tuple(permit.server_by_holder):
                    if connection.alias == database.alias:
                        users.add(permit.borrower)
        return users

    def _limit_of(self, database: SessionLimits) -> int:
        """Return the number of tasks that may use ``database`` now."""
        usual = self._usual_limit(database.usable_connections)
        raised = min(self.raised_limit, database.usable_connections)
        limit = max(usual, raised)
        for backoff in tuple(database.backoffs.values()):  # We copy them because another thread may add one.
            if time.monotonic() < backoff.until:
                limit = min(limit, backoff.limit)
        return limit

    # --- permits

    @property
    def current_thread_permit(self) -> Permit:
        return self._local.permit

    def acquire(self, permit: Permit) -> None:
        """Block until ``permit`` is acquired. Raise Django's OperationalError on timeout."""
        if permit in self._acquired:  # The thread may have it for a session of another database.
            return
        if not self._is_maintaining:
            self._is_maintaining = True
            threading.Thread(target=self._maintain, name="database pool", daemon=True).start()
        now = time.monotonic()
        if not permit.task_first_query_at:
            permit.task_first_query_at = now

        run = current_run()
        borrower_key: object
        if run is None:  # A thread that works for no task is a borrower by itself.
            borrower_key = permit
        elif run.ended:  # All threads that have outlived their tasks count as one borrower.
            borrower_key = ENDED_TASKS
        else:
            borrower_key = run

        with self._lock:
            # In the usual case, this is the task's only thread, nobody is waiting, and there is room.
            is_new_borrower = borrower_key not in self._borrowers
            if is_new_borrower and not self._admission_queue and len(self._admitted) < self._limit_with_backoff():
                permit.borrower = self._borrower_for(borrower_key)
                self._mark_acquired(permit)
                return
            waiter = self._add_waiter(permit, borrower_key, now)
        try:
            with time_limits_paused(_run_awaiting_admission(permit)):
                self._wait(waiter)
        except BaseException:  # The wait has timed out, or the task was killed.
            self._remove_waiter(waiter)
            self.release(permit)  # It may have been granted at the last moment.
            raise

    def _add_waiter(self, permit: Permit, borrower_key: object, now: float) -> Waiter:
        """Queue the calling thread for its permit. Call with the lock."""
        permit.is_for_log_handler = in_logging_handler()
        if permit.is_for_log_handler:
            # A logging handler holds a lock that all tasks need. So it goes first, as a borrower by itself.
            permit.borrower = self._borrower_for(key=permit)
            rank = -math.inf
        else:
            # The task whose first query is the oldest goes first, but its age counts only up to MAX_HEAD_START.
            permit.borrower = self._borrower_for(borrower_key)
            rank = max(permit.task_first_query_at, now - MAX_HEAD_START)
        waiter = Waiter(rank, since=now, permit=permit, granted=threading.Event())
        permit.borrower.waiters.append(waiter)
        self._update_admission(permit.borrower)
        return waiter

    def _remove_waiter(self, waiter: Waiter) -> None:
        with self._lock:
            if not waiter.is_waiting:  # It has just got its permit, which has removed it.
                return
            waiter.is_waiting = False
            waiter.permit.is_for_log_handler = False
            borrower = waiter.permit.borrower
            # ``list.remove`` could take another waiter, because those with the same rank and time compare equal.
            borrower.waiters = [other for other in borrower.waiters if other is not waiter]
            self._update_admission(borrower)

    def release(self, permit: Permit) -> None:
        """Release ``permit``, unless one of its connections holds a session."""
        with self._lock:
            if permit.server_by_holder or permit not in self._acquired:
                return
            borrower = permit.borrower
            self._acquired.remove(permit)
            borrower.permits.remove(permit)
            borrower.released_at = time.monotonic()
            if not permit.is_for_log_handler:  # Logging goes on during a deadlock, so it is no sign of progress.
                self._changed_hands_at = borrower.released_at
            permit.is_for_log_handler = False
            was_extra_subtask = borrower in self._subtasks.admitted
            self._update_admission(borrower)
            self._grant_to_waiters()
            if was_extra_subtask:  # The next one takes its place now, and not when it next polls.
                for waiter in sorted(self._admission_queue):
                    self._admit_if_subtask(waiter)

    def _borrower_for(self, key: Any) -> Borrower:
        """Return the borrower with this key, and create it if there is none. Call with the lock."""
        if key not in self._borrowers:
            self._borrowers[key] = Borrower(key)
            if self._listener is not None:
                self._listener.on_database_entered(key)
        return self._borrowers[key]

    def _limit_with_backoff(self) -> int:
        """Return the number of tasks to admit now. That is ``limit``, or less after the server has refused one."""
        if self._largest_database.backoffs:
            return self._limit_of(self._largest_database)
        return self.limit

    def _update_admission(self, borrower: Borrower) -> None:
        """Queue a borrower that holds nothing for admission, or forget it if it wants nothing. Call with the lock."""
        has_extra_permits = len(borrower.permits) > 1
        if borrower is self._reserve_holder and not has_extra_permits:
            self._reserve_holder = None  # Another task may have the reserve now.
        if borrower.permits:  # It stays admitted.
            return
        self._admitted.discard(borrower)
        self._subtasks.admitted.pop(borrower, None)
        if borrower.waiters:
            heapq.heappush(self._admission_queue, borrower.waiters[0])  # Its first thread queues for the whole task.
            return
        del self._borrowers[borrower.key]
        if self._listener is not None:
            self._listener.on_database_left(borrower.key)

    def _mark_acquired(self, permit: Permit) -> None:
        """Mark a permit as acquired, and its borrower as admitted. Call with the lock."""
        self._acquired.add(permit)
        self._admitted.add(permit.borrower)
        permit.borrower.permits.add(permit)
        if not permit.is_for_log_handler:  # Logging goes on during a deadlock, so it is no sign of progress.
            self._changed_hands_at = time.monotonic()

    def _grant_to_waiters(self) -> None:
        """Hand permits to as many waiters as the limits allow. Call with the lock."""
        # First admit new borrowers, in the order of the queue.
        while self._admission_queue:
            first = self._admission_queue[0]
            borrower = first.permit.borrower
            needs_admission = first.is_waiting and not borrower.permits  # If not, the entry is out of date.
            if needs_admission:
                if len(self._admitted) >= self._limit_with_backoff() + self._overflow_for(first):
                    break
                self._grant_to_next_thread(borrower)
            heapq.heappop(self._admission_queue)
        # Then serve the further threads of the admitted borrowers.
        with_waiting_threads = [borrower for borrower in self._admitted if borrower.waiters]
        for borrower in with_waiting_threads:
            self._grant_extra_permits(borrower)

    def _admit_if_subtask(self, waiter: Waiter) -> None:
        """Admit a waiter beyond the limit if ``admits_subtask`` says so. Call with the lock."""
        borrower = waiter.permit.borrower
        if not waiter.is_waiting or borrower.permits:
            return
        request = getattr(borrower.key, "subject", None)  # Only a key that is a task's run has a Request.
        message = getattr(request, "message", None)
        if message is not None and self.admits_subtask(message):
            self._subtasks.admitted[borrower] = message
            self._grant_to_next_thread(borrower)

    def _overflow_for(self, waiter: Waiter) -> int:
        """Return by how many borrowers the limit may be exceeded to admit this waiter."""
        if self._overflow == 0:  # This means that the project has an own pool, which has no further sessions to give.
            return 0
        is_overdue = time.monotonic() - waiter.since >= self.timeout * OVERDUE_SHARE
        if is_overdue and self._celery_limit > self.limit + self._overflow and not self._has_backoff():
            return self._celery_limit - self.limit
        # A logging handler must get in even when tasks have taken all the overflow.
        if waiter.permit.is_for_log_handler:
            return self._overflow + 1
        if self._is_stalled(waiter):
            return self._overflow
        return 0

    def _has_backoff(self) -> bool:
        return self._limit_with_backoff() < self.limit

    def _grant_extra_permits(self, borrower: Borrower) -> None:
        """Give permits to the waiting threads of a task that is already admitted. Call with the lock."""
        while borrower.waiters:
            extras_in_use = len(self._acquired) - len(self._admitted)  # Each borrower's first permit is not extra.
            # With a usual limit of 20 tasks, their threads share 20 extra permits.
            shared_extras = self._usual_limit(self._largest_database.usable_connections)
            if extras_in_use >= shared_extras:
                # Only one task at a time gets the reserve, so that at least this task can finish.
                if self._reserve_holder is None:
                    self._reserve_holder = borrower
                is_reserve_used_up = extras_in_use >= shared_extras + RESERVE
                if self._reserve_holder is not borrower or is_reserve_used_up:
                    return
            self._grant_to_next_thread(borrower)

    def _grant_to_next_thread(self, borrower: Borrower) -> None:
        waiter = borrower.waiters.pop(0)
        waiter.is_waiting = False
        self._mark_acquired(waiter.permit)
        waiter.granted.set()

    def _wait(self, waiter: Waiter) -> None:
        """Block until the waiter has its permit. No event announces a stall or a thread's exit, so poll for those."""
        while True:
            self._reclaim_abandoned()
            with self._lock:
                needs_admission = not waiter.permit.borrower.permits
                is_stalled = self._is_stalled(waiter) and needs_admission
                # These two may end the stall by exceeding the limit, so they come last.
                if self.free_permits() < 0:
                    self._admit_if_subtask(waiter)
                self._grant_to_waiters()
            if needs_admission:
                self.note_shortage()
            # The two limits differ while the server is full, and then the advice to raise the limit would be wrong.
            if is_stalled and self._limit_with_backoff() == self.limit:
                self._warn(
                    "None of the %d database connections was released for %g s, while tasks were waiting. Opening up "
                    "to %d more in case of a deadlock. %s",
                    self.limit,
                    STALL_TIMEOUT,
                    self._overflow,
                    self._advice,
                )
            is_granted = waiter.granted.wait(min(CHECK_INTERVAL, self.timeout))
            if is_granted:
                break
            problem = self._timeout_message(waiter)
            if problem is not None:
                raise sys.modules["django.db"].OperationalError(problem)
        waited = time.monotonic() - waiter.since
        if waited > LONG_WAIT:
            text = "A task waited %.0f s for a database connection: all %d are in use and %d more task(s) are waiting"
            self._warn(text, waited, self._limit_with_backoff(), self._count_waiting())

    def _timeout_message(self, waiter: Waiter) -> str | None:
        """Return the error message for a waiter that must give up, or None if it may go on waiting."""
        now = time.monotonic()
        borrower = waiter.permit.borrower
        # A task that has used up the reserve, and releases nothing, is waiting for itself. So it fails early.
        last_progress = max(waiter.since, borrower.released_at)
        if borrower is self._reserve_holder and now - last_progress >= THREAD_TIMEOUT:
            extras = self._usual_limit(self._largest_database.usable_connections) + RESERVE
            return (
                f"expected a database connection for a thread, but the other threads of its task hold "
                f"{len(borrower.permits)}, and all tasks' threads may hold {extras} extra. A thread "
                "keeps its connection after raw SQL: start fewer threads, call connection.close() in them, or raise "
                "[worker] database_connections."
            )
        if now - max(waiter.since, self._changed_hands_at) >= self._permit_timeout:
            other_waiting = max(0, self._count_waiting() - 1)
            return (
                f"expected a database connection within {self._permit_timeout:g} s, but {len(self._admitted)} other "
                f"task(s) held theirs and {other_waiting} more are waiting. {self._advice}."
            )
        return None

    def _count_waiting(self) -> int:
        """Return the number of borrowers that wait to be admitted."""
        return len(self._borrowers) - len(self._admitted)

    def _is_stalled(self, waiter: Waiter) -> bool:
        """Return whether this waiter has seen no permit change hands for STALL_TIMEOUT."""
        last_progress = max(waiter.since, self._changed_hands_at)
        return time.monotonic() - last_progress >= STALL_TIMEOUT

    def _reclaim_abandoned(self) -> None:
        """Make room that is still taken by threads that have exited, or by tasks that have ended."""
        with self._lock:
            abandoned = [permit for permit in self._acquired if permit.is_abandoned]
            for borrower in list(self._admitted):
                has_ended = getattr(borrower.key, "ended", False)  # Only a key that is a task's run has this attribute.
                if has_ended:
                    self._merge_into_ended_tasks(borrower)
        for permit in abandoned:
            for connection in list(permit.server_by_holder):
                connection.discard_session()  # The last one releases the permit. Closing may block, so we hold no lock.

    def _merge_into_ended_tasks(self, borrower: Borrower) -> None:
        """Move the threads that have outlived a task to the borrower ENDED_TASKS. Call with the lock.

        Otherwise the threads of a global executor, each started by another task, could fill the limit for good.
        """
        ended_tasks = self._borrower_for(ENDED_TASKS)
        for permit in borrower.permits:
            permit.borrower = ended_tasks
        for waiter in borrower.waiters:
            waiter.permit.borrower = ended_tasks
        ended_tasks.permits.update(borrower.permits)
        ended_tasks.waiters.extend(borrower.waiters)
        self._admitted.add(ended_tasks)
        borrower.permits = set()
        borrower.waiters = []
        self._update_admission(borrower)  # It is empty now, so the pool forgets it.

    # --- a full server

    def back_off(self, permit: Permit, server: Hashable, database: SessionLimits, since: float) -> bool:
        """Make room after ``server`` has refused a connection, wait a moment, and return whether to try again.

        ``since`` is when the task began to connect. Raise Django's OperationalError to end a deadlock.
        """
        now = time.monotonic()
        has_children = self._count_child_connections() > 0
        with self._lock:
            database.refused_since = min(database.refused_since, now)  # It is infinite until the first refusal.
            # The cheapest way to make room is to close an idle session, such as one of another alias on that server.
            idle_session = self.sessions.take_longest_idle(server)
            if idle_session is None:
                if not self._may_free_a_connection(server, database, now, has_children):
                    return False  # Other clients have filled the server, so the task fails as it would in prefork.
                # The refused connection has released its permit, so any that is left is for another session of its
                # task. That session, or the logging lock, may be what all the other tasks are waiting for.
                blocks_others = bool(permit.borrower.permits) or in_logging_handler()
                refused_for = now - max(since, database.refused_since)
                if blocks_others and refused_for >= THREAD_TIMEOUT:
                    self._raise_to_end_deadlock(database, server)
                self._lower_limit(database, permit.borrower, now)
        if idle_session is None:
            self._warn(
                "The database refused a connection, so tasks wait for a free one. Lower [worker] database_connections, "
                "or raise the server's max_connections or the role's CONNECTION LIMIT"
            )
        else:
            idle_session.close()
            self.sessions.note_closed(server)
        self.release(permit)
        with time_limits_paused(_run_awaiting_admission(permit)):
            time.sleep(RETRY_DELAY)
        return True

    def is_backing_off(self, alias: str) -> bool:
        """Return whether the limit of a database is lowered because its server has just refused a connection."""
        database = self._databases.get(alias)
        backoffs = () if database is None else tuple(database.backoffs.values())
        return any(time.monotonic() < backoff.until for backoff in backoffs)

    def _may_free_a_connection(self, server: Hashable, database: SessionLimits, now: float, has_children: bool) -> bool:
        """Return whether this worker takes up room on a full server, so that waiting can help. Call with the lock."""
        if self._lent_sessions(server):
            return True
        # A server takes a moment to notice that a session was closed.
        has_just_closed_one = now - self.sessions.last_closed_at(server) <= CHECK_INTERVAL
        if has_just_closed_one:
            return True
        # We cannot see whether the child processes hold connections, so they get only a short time to close any.
        return has_children and now - database.refused_since < STALL_TIMEOUT

    def _lower_limit(self, database: SessionLimits, refused: Borrower, now: float) -> None:
        """For a while, admit only three quarters of the tasks that the full server now has. Call with the lock."""
        if database is self._largest_database:  # Its limit is the pool's, which counts all admitted tasks.
            users = self._admitted
        else:
            users = self._users_of(database)
        other_users = len(users - {refused})
        # The remaining quarter is for our child processes, and for the server's other clients.
        lowered = min(other_users * 3 // 4, self._limit_of(database))
        database.backoffs["refusal"] = LoweredLimit(limit=max(1, lowered), until=now + REFUSAL_BACKOFF)

    def _raise_to_end_deadlock(self, database: SessionLimits, server: Hashable) -> None:
        """Fail the calling waiter, whose task then frees a connection for the others. Call with the lock."""
        now = time.monotonic()
        held = self._lent_sessions(server)
        database.refused_since = now  # The other waiters' timeouts start again, so that only this one fails.
        # A quarter of what we hold now stays free for the tasks that need a second connection.
        database.backoffs["deadlock"] = LoweredLimit(limit=max(1, held * 3 // 4), until=now + DEADLOCK_BACKOFF)
        raise sys.modules["django.db"].OperationalError(
            f"expected a further connection to database {database.alias!r} for a task's thread, logging handler or "
            f"second database, but the server has had too many connections for {THREAD_TIMEOUT:g} s. This worker's "
            f"tasks hold {held}, and may all be waiting for another. Lower [worker] database_connections, or raise "
            "the server's max_connections or the role's CONNECTION LIMIT."
        )

    # --- maintenance

    def _maintain(self) -> None:
        """Close abandoned and long idle sessions. This thread ends when the pool is empty; ``acquire`` restarts it."""
        is_in_use = True
        while is_in_use:
            has_pooler = any(self.sessions.is_pooler.values())  # Idle sessions must be closed sooner there.
            time.sleep(POOLER_QUEUED_AFTER if has_pooler else CHECK_INTERVAL)
            self._reclaim_abandoned()
            with self._lock:
                expired = self.sessions.take_expired(self._idle_timeout)
                has_idle_sessions = not self.sessions.is_empty()
                if not has_idle_sessions and not self.server_by_holder():
                    self._has_sessions.clear()
                is_in_use = has_idle_sessions or bool(self._borrowers)
                self._is_maintaining = is_in_use
            for session in expired:  # Closing may block, so it happens outside the lock.
                session.close()

    def _idle_timeout(self, server: Hashable) -> float:
        """Return the seconds after which the next idle session of ``server`` is closed. Call with the lock."""
        if self.sessions.is_waiting_at_pooler(server, time.monotonic()):
            return 0.0  # Closing an idle session lets the waiting one in.
        if self.sessions.is_pooler.get(server):
            return POOLER_MAX_IDLE
        is_over_limit = self.open_sessions(server) > self.limit  # as after a stall, or when the limit has fallen
        return CHECK_INTERVAL if is_over_limit else MAX_IDLE  # Surplus sessions are closed sooner.

    def _warn(self, text: str, *args: object, interval: float = WARNING_INTERVAL) -> None:
        """Log a warning, unless the same one was logged within ``interval``."""
        now = time.monotonic()
        if now >= self._next_warning_at.get(text, 0.0):
            self._next_warning_at[text] = now + interval
            warn_from_thread(text, *args)

    def _forget_parent(self) -> None:
        """Start empty in a process that a task has forked, which shares its sockets with the parent.

        The old sessions stay referenced, because their finalizers would end them for the parent too.
        """
        self._inherited.append(self._acquired)
        self.sessions.forget_parent()
        self._reset()


def _run_awaiting_admission(permit: Permit) -> object:
    """Return the run whose time limits stop while ``permit`` is awaited, or None if the limits keep running.

    They keep running if another thread of the task holds a permit, because the task is then at work.
    """
    if permit.borrower.permits:
        return None
    return permit.borrower.key  # For a task, the key is its run. Other keys have no time limits to pause.


@contextmanager
def time_limits_paused(run: object) -> Iterator[None]:
    """Pause the time limits of a task that waits to be admitted. Do nothing if ``run`` is not a run with limits."""
    request = getattr(run, "subject", None)  # The subject of a task's run is its Request.
    limits = getattr(request, "limits", None)
    if limits is None or not hasattr(limits, "pause"):  # those of a child process cannot be paused
        yield
        return
    limits.pause()
    try:
        yield
    finally:
        limits.resume()


def warn_from_thread(text: str, *args: object) -> None:
    """Log from another thread, because a handler may be locked by a waiting task or need a connection itself."""
    # Not ``Thread.start``, which waits for the thread. The scheduler calls this from the hub, where nothing may wait.
    _thread.start_new_thread(lambda: logger.warning(text, *args), ())


def in_logging_handler() -> bool:
    """Return whether ``Logger.handle`` or ``Handler.handle`` is anywhere on the call stack."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name == "handle" and frame.f_globals is vars(logging):  # The module ``logging`` defines it.
            return True
    return False
