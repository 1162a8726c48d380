"""The pool of database connections that a worker's tasks share: permits to hold one, and the idle connections.

``django_connections`` makes Django use it. psycopg's pool would serve only one driver and one database, and knows
nothing of the deadlocks below.

Invariants:

* A permit covers one connection to each database. A task that uses two databases waits once, before it holds any
  connection, so two tasks can never deadlock on each other.
* Older tasks are served first. In plain FIFO order, each query of a task would queue behind a thousand other tasks, and
  all of them would finish late.
* Tasks that hold permits may be waiting for a task that has none. So if no permit has changed hands for STALL_TIMEOUT,
  the first waiter may exceed the limit, up to a bound. A logging handler that writes to the database holds a lock that
  all tasks need, so it goes first and may exceed the limit at once.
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
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from weakref import ref

from greenworker.green.base import Backend

logger = logging.getLogger(__name__)

WAIT_TIMEOUT = 300.0  # seconds to wait for a permit; a late task is better than a failed one
LONG_WAIT, WARNING_INTERVAL = 10.0, 60.0  # seconds: the wait that triggers a warning, and the gap between warnings
STALL_TIMEOUT = 3.0  # seconds without a permit changing hands after which a deadlock is assumed
MAX_HEAD_START = 10.0  # seconds by which a task's age counts, so that long tasks cannot starve new ones
CHECK_INTERVAL = 1.0  # seconds between checks for stalls, for exited threads and for connections to close
MAX_IDLE = 30.0  # seconds; shorter than the idle timeouts of firewalls and proxies
MAX_AGE = 600.0  # seconds; after that a connection is reopened, and follows a changed DNS name


@dataclass(eq=False, slots=True)
class Session:
    """An open connection of the database driver."""

    connection: Any
    address: dict[str, Any]  # host, database, user and so on; a project may change them at run time
    opened_at: float = field(default_factory=time.monotonic)
    idle_since: float = 0.0
    setup: list[Any] | None = None  # the SQL that ran after connecting; None if it is new or has been reset
    last_user: object = None

    def close(self) -> None:
        try:
            self.connection.close()
        except Exception as exc:  # some drivers raise if the connection was already lost
            logger.debug("Cannot close a database connection: %r", exc)


class Permit:
    """One thread's right to hold connections, whether or not it is acquired."""

    def __init__(self, owner: ref[object]) -> None:
        """``owner`` is a weak reference to an object that only the thread holds."""
        self.owner = owner
        self.holders: set[Any] = set()  # the thread's Django connections that hold a session
        self.first_used_at = 0.0  # monotonic time of the current task's first query, or 0
        self.for_logging = False


class LocalPermit(threading.local):
    """The current thread's permit, created on first use."""

    def __init__(self) -> None:
        self._alive: set[None] = set()  # any object with weak references; it is freed when the thread exits
        self.permit = Permit(ref(self._alive))


@dataclass(order=True, slots=True)
class Waiter:
    rank: float
    since: float
    permit: Permit = field(compare=False)
    granted: threading.Event = field(compare=False, default_factory=lambda: threading.Event())  # noqa: PLW0108 - patched


class DatabasePool:
    """Grants permits, and keeps idle sessions. All methods may be called from any thread."""

    def __init__(
        self, backend: Backend, limit: Callable[[], int], overflow: int, timeout: float = WAIT_TIMEOUT
    ) -> None:
        """``limit`` returns the number of permits. ``overflow`` more are allowed during a stall."""
        self._limit = limit
        self._overflow = overflow
        self._timeout = timeout
        self._make_poll = backend.original("select", "poll")
        self._local = LocalPermit()
        self._warn_at: dict[str, float] = {}  # message -> monotonic time before which it is not repeated
        self._inherited: list[object] = []
        # Guards the rest. No greenlet switches while holding it. Reentrant, as the garbage collector closes cursors.
        self._lock = backend.original("_thread", "RLock")()
        self._acquired: set[Permit] = set()
        self._waiters: list[Waiter] = []  # a heap
        self._changed_at = 0.0  # monotonic time when a task last acquired or released a permit
        self._idle: dict[str, deque[Session]] = defaultdict(deque)  # by alias, the longest idle first
        self._is_trimming = False
        os.register_at_fork(after_in_child=self._forget_parent)

    @property
    def permit(self) -> Permit:
        """The current thread's permit."""
        return self._local.permit

    def acquire(self, permit: Permit) -> None:
        """Block until ``permit`` is acquired. Raise Django's OperationalError on timeout."""
        now = time.monotonic()
        permit.first_used_at = permit.first_used_at or now
        with self._lock:
            if permit in self._acquired:
                return
            if not self._waiters and len(self._acquired) < self._limit():
                self._acquired.add(permit)
                self._changed_at = now
                return
            permit.for_logging = in_logging_handler()
            rank = -math.inf if permit.for_logging else max(permit.first_used_at, now - MAX_HEAD_START)
            waiter = Waiter(rank, now, permit)
            heapq.heappush(self._waiters, waiter)
        try:
            self._wait(waiter)
        except BaseException:
            with self._lock:
                self._waiters = [each for each in self._waiters if each is not waiter]
                heapq.heapify(self._waiters)
            self.release(permit)
            raise

    def release(self, permit: Permit) -> None:
        """Release ``permit``, unless one of its connections holds a session."""
        with self._lock:
            if not permit.holders and permit in self._acquired:
                self._acquired.remove(permit)
                if not permit.for_logging:
                    self._changed_at = time.monotonic()
                permit.for_logging = False
                self._grant()

    def take(self, alias: str) -> Session | None:
        """Return the most recently used idle session. The caller must have a permit."""
        with self._lock:
            idle = self._idle[alias]
            return idle.pop() if idle else None

    def put(self, alias: str, session: Session) -> None:
        """Keep a clean session for the next task, or close it if there are enough. It must have no holder by now."""
        now = session.idle_since = time.monotonic()
        with self._lock:
            idle = self._idle[alias]
            keep = not self._is_over_limit(alias, len(idle) + 1) and now - session.opened_at < MAX_AGE
            must_start = keep and not self._is_trimming
            if keep:
                idle.append(session)
                self._is_trimming = True
        if not keep:
            session.close()
        elif must_start:
            threading.Thread(target=self._trim, name="database pool", daemon=True).start()

    def has_input(self, descriptor: int) -> bool:
        """Return whether a socket is readable. On an idle connection, that is the server's goodbye."""
        poll = self._make_poll()
        poll.register(descriptor, 1)  # POLLIN, which eventlet removes from select
        return bool(poll.poll(0))

    def _wait(self, waiter: Waiter) -> None:
        while True:
            with self._lock:
                abandoned = [permit for permit in self._acquired if permit.owner() is None]
                is_stalled = self._is_stalled(waiter)
                self._grant()
            for permit in abandoned:  # their threads exited without closing them
                for connection in list(permit.holders):
                    connection.discard_session()
            if is_stalled:
                self._warn(
                    "None of the %d database connections was released for %g s, and %d task(s) are waiting. Opening up "
                    "to %d more in case of a deadlock. Shorten transactions and tasks that run raw SQL, or raise "
                    "[worker] database_connections or the size of Django's pool",
                    *(self._limit(), STALL_TIMEOUT, len(self._waiters), self._overflow),
                )
            is_granted = waiter.granted.wait(min(CHECK_INTERVAL, self._timeout))
            waited = time.monotonic() - waiter.since
            if is_granted:
                break
            if waited >= self._timeout:
                raise sys.modules["django.db"].OperationalError(
                    f"expected a database connection within {self._timeout:g} s, but {len(self._acquired)} other "
                    f"task(s) held theirs and {len(self._waiters) - 1} more are waiting. Tasks hold connections during "
                    "transactions and after raw SQL: shorten those tasks, or raise [worker] database_connections."
                )
        if waited > LONG_WAIT:
            text = "A task waited %.0f s for a database connection: all %d are in use and %d more task(s) are waiting"
            self._warn(text, waited, self._limit(), len(self._waiters))

    def _grant(self) -> None:
        """Hand permits to as many waiters as the limit allows. Call with the lock."""
        while self._waiters:
            first = self._waiters[0]
            if first.permit.for_logging:
                extra = self._overflow and self._overflow + 1
            else:
                extra = self._overflow if self._is_stalled(first) else 0
            if len(self._acquired) >= self._limit() + extra:
                return
            heapq.heappop(self._waiters)
            self._acquired.add(first.permit)
            if not first.permit.for_logging:
                self._changed_at = time.monotonic()
            first.granted.set()

    def _is_over_limit(self, alias: str, idle: int) -> bool:
        """A permit that was granted a moment ago does not count: its session is still among the ``idle`` ones."""
        if idle + len(self._acquired) <= self._limit():
            return False
        lent = sum(holder.alias == alias for permit in self._acquired for holder in tuple(permit.holders))
        return idle + lent > self._limit()

    def _is_stalled(self, waiter: Waiter) -> bool:
        return time.monotonic() - max(waiter.since, self._changed_at) >= STALL_TIMEOUT

    def _warn(self, text: str, *args: object) -> None:
        """Log from another thread, because a handler may be locked by a waiting task or need a connection itself."""
        now = time.monotonic()
        if now >= self._warn_at.get(text, 0.0):
            self._warn_at[text] = now + WARNING_INTERVAL
            threading.Thread(target=logger.warning, args=(text, *args), name="database warning", daemon=True).start()

    def _trim(self) -> None:
        """Close sessions that have been idle for long, or that child processes have displaced, until none is left."""
        more = True
        while more:
            time.sleep(CHECK_INTERVAL)
            surplus, oldest = [], time.monotonic() - MAX_IDLE
            with self._lock:
                for alias, idle in self._idle.items():
                    while idle and (idle[0].idle_since < oldest or self._is_over_limit(alias, len(idle))):
                        surplus.append(idle.popleft())
                more = self._is_trimming = any(self._idle.values())
            for session in surplus:
                session.close()

    def _forget_parent(self) -> None:
        """In a process that a task has forked, neither use the parent's connections nor let their finalizers run."""
        self._inherited += [self._idle, self._acquired]
        self._idle, self._acquired, self._waiters = defaultdict(deque), set(), []


def in_logging_handler() -> bool:
    """Return whether ``Logger.handle`` or ``Handler.handle`` is anywhere on the call stack."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(frame.f_code.co_name == "handle" and frame.f_globals is vars(logging) for frame in frames)
