"""The pool of database connections that a worker's tasks share: permits to hold one, and the idle connections.

``connections`` makes Django use it. psycopg's pool would serve only one driver and one database, and knows
nothing of the deadlocks below.

Invariants:

* A permit covers one connection to each database. A task that uses two databases waits once, before it holds any
  connection, so two tasks can never deadlock on each other.
* The limit admits tasks, not threads, because a task that holds a connection may be waiting for its own threads. Those
  share as many extra permits again. When these are taken, one task at a time gets RESERVE more: spread over many tasks,
  they could leave each of them one short.
* The pool's limit is that of the database that allows most. A task that needs a smaller one waits for that by itself,
  without a permit unless it holds another connection.
* Older tasks are served first. In plain FIFO order, each query of a task would queue behind a thousand other tasks, and
  all of them would finish late.
* Tasks that hold permits may be waiting for a task that has none. So if no permit has changed hands for STALL_TIMEOUT,
  the first waiter may exceed the limit, up to a bound. A logging handler that writes to the database holds a lock that
  all tasks need, so it goes first and may exceed the limit at once.
* A task's time limits do not run while it waits to be admitted. In prefork it would not have started yet.
* A refused task waits only for connections that this worker holds. Otherwise it fails, as in prefork.
* Behind a pooler such as PgBouncer, an open session may keep others from the server, and nothing tells us. So sessions
  are short-lived there, and none stays idle while one of our own waits for the server.
"""

from __future__ import annotations

import heapq
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol
from weakref import ref

from greenworker.base.current import current_run
from greenworker.base.shared_flag import SharedFlag
from greenworker.execution.interruption import TimeLimits
from greenworker.green.base import Backend
from greenworker.green.shared import watch_for_exit
from greenworker.integrations.pools import PoolState

logger = logging.getLogger("greenworker.middleware.database_pool")  # the released name

WAIT_TIMEOUT = 300.0  # seconds to wait for a permit; a late task is better than a failed one
LONG_WAIT, WARNING_INTERVAL = 10.0, 60.0  # seconds: the wait that triggers a warning, and the gap between warnings
STALL_TIMEOUT = 3.0  # seconds without a permit changing hands after which a deadlock is assumed
RESERVE = 40  # permits; enough for a ThreadPoolExecutor, and in all still below PostgreSQL's default of 100 connections
THREAD_TIMEOUT = 10.0  # seconds that a thread waits at the ceiling or at a full server, if nothing is released
MAX_HEAD_START = 10.0  # seconds by which a task's age counts, so that long tasks cannot starve new ones
CHECK_INTERVAL = 1.0  # seconds between checks for stalls, for exited threads and for connections to close
RETRY_DELAY, BACKOFF = 0.1, 10.0  # seconds after a server's refusal: until the next attempt, and with a lower limit
DEADLOCK_BACKOFF = 600.0  # seconds with a lower limit after a deadlock at a full server, since each one costs a task
MAX_IDLE = 3.0  # seconds; PostgreSQL waits 5 for a database's sessions to end before it drops, renames or copies it
MAX_AGE = 600.0  # seconds; after that a connection is reopened, and follows a changed DNS name
POOLER_MAX_IDLE = 0.5  # seconds, behind a pooler
POOLER_MAX_AGE = 2.0  # seconds, behind a pooler; the longest that its other clients wait for a busy worker
POOLER_WAIT = 0.1  # seconds without an answer after which a new session is taken to be in the pooler's queue

ENDED_TASKS = "ended tasks"  # the key of all threads that have outlived their tasks, as in a module's thread pool


@dataclass(eq=False, slots=True)
class Session:
    """An open connection of the database driver."""

    connection: Any
    alias: str
    address: dict[str, Any]  # host, database, user and so on; a project may change them at run time
    isolation_level: object  # Django's PostgreSQL backend notes it only when it opens a connection
    opened_at: float = field(default_factory=time.monotonic)
    idle_since: float = 0.0
    last_user: object = None
    raw_uses: int = 0  # the tasks that have passed it on after raw SQL
    execute_wrappers: tuple[Any, ...] = ()  # those that the receivers of connection_created have installed

    def close(self) -> None:
        try:
            self.connection.close()
        except Exception as exc:  # some drivers raise if the connection was already lost
            logger.debug("Cannot close a database connection: %r", exc)


class Permit:
    """One thread's right to hold connections, whether or not it is acquired."""

    def __init__(self, owner: ref[object], *, is_green: bool) -> None:
        """``owner`` is a weak reference to an object that only the thread holds."""
        self._owner = owner
        self._has_exited = watch_for_exit() if is_green else None
        self.holders: dict[Any, Hashable] = {}  # the thread's Django connections that hold a session, and their servers
        self.borrower = Borrower(None)  # set by ``acquire``
        self.first_used_at = 0.0  # monotonic time of the current task's first query, or 0
        self.for_logging = False

    @property
    def is_abandoned(self) -> bool:
        """Whether its thread has exited. A green thread's locals may outlive it until the garbage collector runs."""
        return self._owner() is None or (self._has_exited is not None and self._has_exited())


class LocalPermit(threading.local):
    """The current thread's permit, created on first use."""

    def __init__(self, is_green: bool) -> None:
        self._alive: set[None] = set()  # any object with weak references; it is freed when the thread exits
        self.permit = Permit(ref(self._alive), is_green=is_green)


@dataclass(order=True, slots=True)
class Waiter:
    rank: float
    since: float
    permit: Permit = field(compare=False)
    granted: threading.Event = field(compare=False, default_factory=lambda: threading.Event())  # noqa: PLW0108 - patched
    is_waiting: bool = field(compare=False, default=True)


@dataclass(eq=False, slots=True)
class Borrower:
    """A task with its threads, or a thread that works for no task. It is admitted while it has a permit."""

    key: Any  # the task's run, ENDED_TASKS, or the thread's permit
    permits: set[Permit] = field(default_factory=set)
    waiters: list[Waiter] = field(default_factory=list)
    released_at: float = 0.0


@dataclass(eq=False, slots=True)
class Database:
    """What limits the connections of one entry of DATABASES. Times are monotonic."""

    alias: str
    usable: int = sys.maxsize  # three quarters of what its server allows
    was_asked: bool = False  # for that number
    backoffs: dict[float, tuple[float, int]] = field(default_factory=dict)  # by duration: until when, and the limit
    served_at: float = 0.0  # when a task last got a connection
    refused_since: float = math.inf  # without such a success in between
    queue: PoolState = field(default_factory=PoolState)  # of the tasks that wait for its own limit


class TaskListener(Protocol):
    """See DatabaseGate in scheduling/gates/database."""

    def on_database_entered(self, run: object) -> None: ...

    def on_database_left(self, run: object) -> None: ...


class DatabasePool:
    """Grants permits, and keeps idle sessions. All methods may be called from any thread."""

    def __init__(
        self,
        backend: Backend,
        limit: Callable[[int], int],
        overflow: int,
        timeout: float,
        *,
        children: Callable[[], int],
        has_sessions: SharedFlag,
    ) -> None:
        """``limit`` returns the number of tasks to admit, given ``Database.usable``. A stall allows ``overflow`` more.

        ``children`` returns how many connections the worker's children may be holding. They read ``has_sessions``.
        """
        self._limit = limit
        self._has_sessions = has_sessions
        self._children = children
        self._overflow = overflow
        self.timeout = timeout
        self.raised_limit = 0  # written by ``database_servers.Headroom``
        self.is_pooler: dict[Hashable, bool] = {}  # by server, once it is known; written by the first session there
        self._make_poll = backend.original("select", "poll")
        self._local = LocalPermit(backend.green)
        self._warn_at: dict[str, float] = {}  # message -> monotonic time before which it is not repeated
        self._inherited: list[object] = []
        # Guards the rest. No greenlet switches while holding it. Reentrant, as the garbage collector closes cursors.
        self._lock = backend.original("_thread", "RLock")()
        self._changed_at = 0.0  # monotonic time when a task last acquired or released a permit
        self._largest = Database("default")
        self._databases = {"default": self._largest}  # and the others that tasks have used, by alias
        self._closed_at: dict[Hashable, float] = {}  # by server: when a session was last closed
        self._reset()
        os.register_at_fork(after_in_child=self._forget_parent)

    def _reset(self) -> None:
        self._is_maintaining = False
        self._tasks: TaskListener | None = None
        self._acquired: set[Permit] = set()
        self._borrowers: dict[Any, Borrower] = {}  # those with permits or waiters, by key
        self._admitted: set[Borrower] = set()
        self._has_reserve: Borrower | None = None
        self._queue: list[Waiter] = []  # a heap, for admission; entries that no longer wait for that are skipped
        self._idle: dict[Hashable, deque[Session]] = defaultdict(deque)  # by server, the longest idle first
        self._connecting: dict[Hashable, list[float]] = defaultdict(list)  # by server: since when new sessions wait

    def report_to(self, listener: TaskListener) -> None:
        """Tell the scheduler which tasks use the database, so that it holds back those that would wait."""
        self._tasks = listener

    def has_waiters(self) -> bool:
        return self._waiting() > 0

    def has_overflow(self) -> bool:
        """Return whether one more task would be admitted if the others stall."""
        return len(self._admitted) < self._task_limit() + self._overflow

    def free_permits(self) -> int:
        """Return how many more tasks could get a permit at once, or minus the number of those that wait."""
        return self._task_limit() - len(self._borrowers)

    def acquired_permits(self) -> int:
        """Return the number of permits that tasks and their threads hold."""
        return len(self._acquired)

    @property
    def limit(self) -> int:
        """The number of tasks to admit, unless the server has refused a connection."""
        return max(self._limit(self._largest.usable), self.raised_limit)

    def raise_limit(self, limit: int) -> None:
        """Admit ``limit`` tasks from now on, if that is more than usual."""
        with self._lock:
            self.raised_limit = limit
            self._grant()

    def holders(self) -> dict[Any, Hashable]:
        """Return the Django connections that hold a session, and their servers."""
        with self._lock:
            return {holder: server for permit in self._acquired for holder, server in tuple(permit.holders.items())}

    def open_sessions(self, server: Hashable) -> int:
        with self._lock:
            return self._lent(server) + len(self._idle[server])

    # --- databases

    def database(self, alias: str) -> Database:
        if alias not in self._databases:
            self.set_usable(self._databases.setdefault(alias, Database(alias)), sys.maxsize)
        return self._databases[alias]

    def set_usable(self, database: Database, usable: int) -> None:
        with self._lock:
            database.usable = usable
            self._largest = max(list(self._databases.values()), key=lambda each: each.usable)
            self._grant()

    def is_outgrown(self, database: Database) -> bool:
        """Return whether a higher limit for the pool would open no more connections to ``database``."""
        return database is not self._largest and database.usable <= self.limit

    def must_wait(self, permit: Permit, database: Database, since: float) -> bool:
        """Return whether a task that has got ``permit`` has to wait for the lower limit of ``database``."""
        if database is self._largest or permit.for_logging:
            return False
        limit = self._limit_of(database)
        if limit >= self._task_limit():
            return False
        if time.monotonic() - max(since, database.served_at) >= STALL_TIMEOUT:
            limit += self._overflow
        users = self._users_of(database)
        return permit.borrower not in users and len(users) >= limit

    def wait_for(self, permit: Permit, database: Database) -> None:
        """Leave ``permit`` to the tasks of other databases, until a connection to this one may be free."""
        self.release(permit)
        with time_limits_paused(permit.borrower.key):
            database.queue.wait(CHECK_INTERVAL)

    def note_served(self, database: Database) -> None:
        database.served_at = time.monotonic()
        database.refused_since = math.inf
        self._has_sessions.set()

    def _users_of(self, database: Database) -> set[Borrower]:
        with self._lock:
            holders = [(permit.borrower, holder) for permit in self._acquired for holder in tuple(permit.holders)]
        return {borrower for borrower, holder in holders if holder.alias == database.alias}

    def _limit_of(self, database: Database) -> int:
        """Return the number of tasks that may use ``database`` now."""
        limit = max(self._limit(database.usable), min(self.raised_limit, database.usable))
        for until, lowered in tuple(database.backoffs.values()):
            if time.monotonic() < until:
                limit = min(limit, lowered)
        return limit

    # --- permits

    @property
    def permit(self) -> Permit:
        """The current thread's permit."""
        return self._local.permit

    def acquire(self, permit: Permit) -> None:
        """Block until ``permit`` is acquired. Raise Django's OperationalError on timeout."""
        if permit in self._acquired:
            return
        if not self._is_maintaining:
            self._is_maintaining = True
            threading.Thread(target=self._maintain, name="database pool", daemon=True).start()
        now, run = time.monotonic(), current_run()
        key = permit if run is None else ENDED_TASKS if run.ended else run
        permit.first_used_at = permit.first_used_at or now
        with self._lock:
            if key not in self._borrowers and not self._queue and len(self._admitted) < self._task_limit():
                permit.borrower = self._borrower(key)
                self._give(permit)
                return
            permit.for_logging = in_logging_handler()
            permit.borrower = borrower = self._borrower(permit if permit.for_logging else key)
            rank = -math.inf if permit.for_logging else max(permit.first_used_at, now - MAX_HEAD_START)
            borrower.waiters.append(waiter := Waiter(rank, now, permit))
            self._update(borrower)
        try:
            with time_limits_paused(None if borrower.permits else borrower.key):  # not while it waits for its threads
                self._wait(waiter)
        except BaseException:
            with self._lock:
                if waiter.is_waiting:
                    waiter.is_waiting = permit.for_logging = False
                    permit.borrower.waiters = [each for each in permit.borrower.waiters if each is not waiter]
                    self._update(permit.borrower)
            self.release(permit)
            raise

    def release(self, permit: Permit) -> None:
        """Release ``permit``, unless one of its connections holds a session."""
        with self._lock:
            if not permit.holders and permit in self._acquired:
                self._acquired.remove(permit)
                permit.borrower.permits.remove(permit)
                permit.borrower.released_at = time.monotonic()
                if not permit.for_logging:
                    self._changed_at = permit.borrower.released_at
                permit.for_logging = False
                self._update(permit.borrower)
                self._grant()

    def _borrower(self, key: Any) -> Borrower:
        if key not in self._borrowers:
            self._borrowers[key] = Borrower(key)
            if self._tasks is not None:
                self._tasks.on_database_entered(key)
        return self._borrowers[key]

    def _task_limit(self) -> int:
        return self._limit_of(self._largest) if self._largest.backoffs else self.limit

    def _update(self, borrower: Borrower) -> None:
        """Queue a borrower that holds nothing for admission, or forget it if it wants nothing. Call with the lock."""
        if borrower is self._has_reserve and len(borrower.permits) <= 1:
            self._has_reserve = None
        if not borrower.permits:
            self._admitted.discard(borrower)
            if borrower.waiters:
                heapq.heappush(self._queue, borrower.waiters[0])
            else:
                del self._borrowers[borrower.key]
                if self._tasks is not None:
                    self._tasks.on_database_left(borrower.key)

    def _give(self, permit: Permit) -> None:
        self._acquired.add(permit)
        self._admitted.add(permit.borrower)
        permit.borrower.permits.add(permit)
        if not permit.for_logging:
            self._changed_at = time.monotonic()

    def _grant(self) -> None:
        """Hand permits to as many waiters as the limits allow. Call with the lock."""
        while self._queue:
            first = self._queue[0]
            if first.is_waiting and not first.permit.borrower.permits:
                if first.permit.for_logging:
                    extra = self._overflow and self._overflow + 1
                else:
                    extra = self._overflow if self._is_stalled(first) else 0
                if len(self._admitted) >= self._task_limit() + extra:
                    break
                self._wake(first.permit.borrower)
            heapq.heappop(self._queue)
        for borrower in [each for each in self._admitted if each.waiters]:
            while borrower.waiters:
                extras = len(self._acquired) - len(self._admitted)
                allowance = self._limit(self._largest.usable)
                if extras >= allowance:
                    self._has_reserve = self._has_reserve or borrower
                    if self._has_reserve is not borrower or extras >= allowance + RESERVE:
                        break
                self._wake(borrower)

    def _wake(self, borrower: Borrower) -> None:
        waiter = borrower.waiters.pop(0)
        waiter.is_waiting = False
        self._give(waiter.permit)
        waiter.granted.set()

    def _wait(self, waiter: Waiter) -> None:
        while True:
            self._reclaim()
            with self._lock:
                is_stalled = self._is_stalled(waiter) and not waiter.permit.borrower.permits
                self._grant()
            if is_stalled and self._task_limit() == self.limit:  # after a refusal, this advice would be wrong
                self._warn(
                    "None of the %d database connections was released for %g s, and %d task(s) are waiting. Opening up "
                    "to %d more in case of a deadlock. Shorten transactions and tasks that run raw SQL, or raise "
                    "[worker] database_connections or the size of Django's pool",
                    self.limit,
                    STALL_TIMEOUT,
                    self._waiting(),
                    self._overflow,
                )
            if waiter.granted.wait(min(CHECK_INTERVAL, self.timeout)):
                break
            if problem := self._timed_out(waiter):
                raise sys.modules["django.db"].OperationalError(problem)
        if (waited := time.monotonic() - waiter.since) > LONG_WAIT:
            text = "A task waited %.0f s for a database connection: all %d are in use and %d more task(s) are waiting"
            self._warn(text, waited, self._task_limit(), self._waiting())

    def _timed_out(self, waiter: Waiter) -> str | None:
        """Return the error message for a waiter that must give up."""
        now, borrower = time.monotonic(), waiter.permit.borrower
        if borrower is self._has_reserve and now - max(waiter.since, borrower.released_at) >= THREAD_TIMEOUT:
            extras = self._limit(self._largest.usable) + RESERVE
            return (
                f"expected a database connection for a thread, but the other threads of its task hold "
                f"{len(borrower.permits)}, and all tasks' threads may hold {extras} extra. A thread "
                "keeps its connection after raw SQL: start fewer threads, call connection.close() in them, or raise "
                "[worker] database_connections."
            )
        if now - waiter.since >= self.timeout:
            return (
                f"expected a database connection within {self.timeout:g} s, but {len(self._admitted)} other "
                f"task(s) held theirs and {max(0, self._waiting() - 1)} more are waiting. Tasks hold connections "
                "during transactions and after raw SQL: shorten those tasks, or raise [worker] database_connections "
                "if the server has room."
            )
        return None

    def _waiting(self) -> int:
        return len(self._borrowers) - len(self._admitted)

    def _is_stalled(self, waiter: Waiter) -> bool:
        return time.monotonic() - max(waiter.since, self._changed_at) >= STALL_TIMEOUT

    def _reclaim(self) -> None:
        """Close the sessions of threads that have exited, and count all threads of ended tasks as one task."""
        with self._lock:
            abandoned = [permit for permit in self._acquired if permit.is_abandoned]
            for borrower in [each for each in self._admitted if getattr(each.key, "ended", False)]:
                heir = self._borrower(ENDED_TASKS)
                for permit in (*borrower.permits, *(waiter.permit for waiter in borrower.waiters)):
                    permit.borrower = heir
                heir.permits |= borrower.permits
                heir.waiters += borrower.waiters
                self._admitted.add(heir)
                borrower.permits, borrower.waiters = set(), []
                self._update(borrower)
        for permit in abandoned:
            for connection in list(permit.holders):
                connection.discard_session()

    def back_off(self, permit: Permit, server: Hashable, database: Database, since: float) -> bool:
        """Make room after ``server`` has refused a connection, which was first asked for at ``since``.

        Return False if waiting for our own would not help. Raise Django's OperationalError to end a deadlock.
        """
        now = time.monotonic()
        has_children = self._children() > 0
        with self._lock:
            database.refused_since = min(database.refused_since, now)
            idle = self._idle[server].popleft() if self._idle[server] else None
            if idle is None:
                # A server takes a moment to notice that a session was closed.
                has_just_closed = now - self._closed_at.get(server, -math.inf) <= CHECK_INTERVAL
                # Nothing tells whether the children hold any, so they get only a short time to close theirs.
                awaits_children = has_children and now - database.refused_since < STALL_TIMEOUT
                if not (self._lent(server) or has_just_closed or awaits_children):
                    return False
                users = self._admitted if database is self._largest else self._users_of(database)
                blocks_others = bool(permit.borrower.permits) or in_logging_handler()
                if blocks_others and now - max(since, database.refused_since) >= THREAD_TIMEOUT:
                    self._end_deadlock(database, server)
                others = len(users - {permit.borrower})
                lowered = others * 3 // 4  # the rest is for our children, and for the server's other clients
                database.backoffs[BACKOFF] = (now + BACKOFF, max(1, min(lowered, self._limit_of(database))))
        if idle is None:
            self._warn(
                "The database refused a connection, so tasks wait for a free one. Lower [worker] database_connections, "
                "or raise the server's max_connections or the role's CONNECTION LIMIT"
            )
        else:
            idle.close()
            self.note_closed(server)
        self.release(permit)
        with time_limits_paused(None if permit.borrower.permits else permit.borrower.key):
            time.sleep(RETRY_DELAY)
        return True

    def _end_deadlock(self, database: Database, server: Hashable) -> None:
        """Fail one waiter, whose task then frees a connection for the others. Call with the lock."""
        held = self._lent(server)
        database.refused_since = time.monotonic()
        database.backoffs[DEADLOCK_BACKOFF] = (time.monotonic() + DEADLOCK_BACKOFF, max(1, held * 3 // 4))
        raise sys.modules["django.db"].OperationalError(
            f"expected a further connection to database {database.alias!r} for a task's thread, logging handler or "
            f"second database, but the server has had too many connections for {THREAD_TIMEOUT:g} s. This worker's "
            f"tasks hold {held}, and may all be waiting for another. Lower [worker] database_connections, or raise "
            "the server's max_connections or the role's CONNECTION LIMIT."
        )

    # --- sessions

    def take(self, server: Hashable, alias: str) -> Session | None:
        """Return the most recently used idle session of ``alias``. The caller must have a permit."""
        with self._lock:
            idle = self._idle[server]
            if idle and idle[-1].alias == alias:
                return idle.pop()
            session = next((each for each in reversed(idle) if each.alias == alias), None)
            if session is not None:
                idle.remove(session)
            return session

    def put(self, server: Hashable, session: Session) -> None:
        """Keep a session for the next task. A server has at most as many idle ones as the limit."""
        now = session.idle_since = time.monotonic()
        with self._lock:
            idle = self._idle[server]
            max_age = POOLER_MAX_AGE if self.is_pooler.get(server) else MAX_AGE
            if now - session.opened_at < max_age and not self._is_queueing(server, now):
                idle.append(session)
                if len(idle) <= self.limit:
                    return
                session = idle.popleft()
        session.close()
        self.note_closed(server)

    @contextmanager
    def connecting(self, server: Hashable) -> Iterator[None]:
        """Enclose a new session's first query, for which a pooler makes it wait until another session is closed."""
        waiting = self._connecting[server]
        since = time.monotonic()
        waiting.append(since)
        try:
            yield
        finally:
            waiting.remove(since)

    def _is_queueing(self, server: Hashable, now: float) -> bool:
        if not self.is_pooler.get(server):
            return False
        return now - min(self._connecting[server], default=now) >= POOLER_WAIT

    def note_closed(self, server: Hashable) -> None:
        self._closed_at[server] = time.monotonic()

    def has_input(self, descriptor: int) -> bool:
        """Return whether a socket is readable. On an idle connection, that is the server's goodbye."""
        poll = self._make_poll()
        poll.register(descriptor, 1)  # POLLIN, which eventlet removes from select
        return bool(poll.poll(0))

    def _lent(self, server: Hashable) -> int:
        return sum(each == server for permit in self._acquired for each in tuple(permit.holders.values()))

    def _maintain(self) -> None:
        """Close sessions that are abandoned, long idle, or unused and over the limit, until the pool is empty."""
        more = True
        while more:
            has_pooler = any(self.is_pooler.values())
            time.sleep(POOLER_WAIT if has_pooler else CHECK_INTERVAL)
            self._reclaim()
            surplus, now = [], time.monotonic()
            with self._lock:
                for server, idle in self._idle.items():
                    while idle and now - idle[0].idle_since >= self._max_idle(server, now):
                        surplus.append(idle.popleft())
                if not (any(self._idle.values()) or self.holders()):
                    self._has_sessions.clear()
                more = self._is_maintaining = bool(self._borrowers) or any(self._idle.values())
            for session in surplus:
                session.close()

    def _max_idle(self, server: Hashable, now: float) -> float:
        """Return the seconds after which the next idle session of ``server`` is closed. Call with the lock."""
        if self._is_queueing(server, now):
            return 0.0
        if self.is_pooler.get(server):
            return POOLER_MAX_IDLE
        is_surplus = self.open_sessions(server) > self.limit
        return CHECK_INTERVAL if is_surplus else MAX_IDLE

    def _warn(self, text: str, *args: object) -> None:
        now = time.monotonic()
        if now >= self._warn_at.get(text, 0.0):
            self._warn_at[text] = now + WARNING_INTERVAL
            warn_from_thread(text, *args)

    def _forget_parent(self) -> None:
        """In a process that a task has forked, neither use the parent's connections nor let their finalizers run."""
        self._inherited += [self._idle, self._acquired]
        self._reset()


@contextmanager
def time_limits_paused(run: object) -> Iterator[None]:
    """Pause the time limits of a task that waits to be admitted."""
    request = getattr(run, "subject", None)
    limits = getattr(request, "limits", None)
    if not isinstance(limits, TimeLimits):
        yield
        return
    limits.pause()
    try:
        yield
    finally:
        limits.resume()


def warn_from_thread(text: str, *args: object) -> None:
    """Log from another thread, because a handler may be locked by a waiting task or need a connection itself."""
    threading.Thread(target=logger.warning, args=(text, *args), name="database warning", daemon=True).start()


def in_logging_handler() -> bool:
    """Return whether ``Logger.handle`` or ``Handler.handle`` is anywhere on the call stack."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(frame.f_code.co_name == "handle" and frame.f_globals is vars(logging) for frame in frames)
