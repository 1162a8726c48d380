"""Limits the Django database connections that a worker's tasks hold at once.

Django keeps connections per thread, and therefore per green thread. A thousand tasks would open a thousand connections,
while PostgreSQL allows a hundred by default. Here a green thread needs a permit to connect, and queues until one is
free.

Invariants:

* A permit covers one connection to each database. A task that uses two databases waits once, before it holds any
  connection, so two tasks can never deadlock on each other.
* While others are waiting, a task that is not using its connections loses its permit, and Django reconnects on its next
  query. It keeps the permit if it could notice the reconnect: in a transaction, with an open cursor, or after raw SQL,
  which may have left a lock, a setting or a temporary table in the session.
* Tasks that hold permits may be waiting for a task that has none. So if no permit has changed hands for STALL_TIMEOUT,
  the first waiter may exceed the limit, up to a bound. A logging handler that writes to the database holds a lock that
  all tasks need, wherever it is in the queue. It therefore borrows one extra permit, which its task cannot keep for
  other queries.
"""

from __future__ import annotations

import functools
import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import FrameType
from typing import TYPE_CHECKING, Any
from weakref import WeakSet, ref

from celery import signals
from celery.exceptions import SoftTimeLimitExceeded

from greenworker.middleware.release import uses_django
from greenworker.signals import worker_init

if TYPE_CHECKING:
    DatabaseWrapper = Any
else:
    DatabaseWrapper = object

logger = logging.getLogger(__name__)

DEFAULT_POOL_SIZE = 4  # psycopg_pool's default size for Django's own pool
WAIT_TIMEOUT = 300.0  # seconds to wait for a permit; a late task is better than a failed one
LONG_WAIT, WARNING_INTERVAL = 10.0, 60.0  # seconds: the wait that triggers a warning, and the gap between warnings
STALL_TIMEOUT = 3.0  # seconds without a permit changing hands after which a deadlock is assumed
OVERFLOW_DIVISOR = 5  # a stall allows a fifth more permits, and at least one
IDLE_TIMEOUT = 0.05  # seconds without a query after which a permit can be reclaimed; connecting takes a tenth of this

SERVERLESS_VENDORS = ("sqlite", "unknown")  # Django uses "unknown" if DATABASES is empty

# The Django modules that request cursors for ORM queries and savepoints.
ORM_MODULES = ("django.db.models.sql.compiler", "django.db.backends.base.base")


def share_connections(permits: int, timeout: float = WAIT_TIMEOUT) -> None:
    """Limit the connections to each Django database, if the project uses Django.

    ``permits`` is how many green threads may hold connections at once. ``timeout`` is the seconds to wait for a permit.
    """
    if not uses_django():
        return
    connections = sys.modules["django.db"].connections
    connections.all()  # give this thread unlimited connections first: it runs the consumer and must never wait
    pool_sizes = [_pool_size(database["OPTIONS"]) for database in connections.settings.values()]
    count = min(size or permits for size in pool_sizes)
    overflow = 0 if any(pool_sizes) else max(1, count // OVERFLOW_DIVISOR)  # Django's own pool cannot overflow
    shared = DatabasePermits(count, timeout, overflow)
    connections.create_connection = _connection_factory(connections, shared)
    if not all(pool_sizes):  # a child takes nothing from the worker's pools
        worker_init.connect(shared.count_children, weak=False)
    signals.task_postrun.connect(_drop_unfinished, weak=False)


def _pool_size(options: Mapping[str, Any]) -> int | None:
    """Return the maximum size of Django's own pool, if enabled. It would refuse any permit holders beyond that."""
    pool = options.get("pool")
    if not pool:
        return None
    sizes = {} if pool is True else pool
    return sizes.get("max_size") or sizes.get("min_size") or DEFAULT_POOL_SIZE


def _drop_unfinished(sender: Any, **kwargs: Any) -> None:
    """Discard connections that a task left inside an atomic block, or Django would refuse the next task's queries."""
    connections = sys.modules["django.db"].connections
    if not sender.request.is_eager:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:
                connection.close()
                del connections[connection.alias]


def _connection_factory(handler: Any, permits: DatabasePermits) -> Callable[[str], Any]:
    """Return a replacement for ``create_connection`` of ``handler``, which is ``django.db.connections``."""

    @functools.cache
    def limited(backend: type) -> type:
        members = {"__module__": backend.__module__, "permits": permits}
        return type(backend.__name__, (SharedConnection, backend), members)

    def create_connection(alias: str) -> Any:
        settings = handler.settings[alias]
        backend = sys.modules["django.db"].utils.load_backend(settings["ENGINE"]).DatabaseWrapper
        return (backend if backend.vendor in SERVERLESS_VENDORS else limited(backend))(settings, alias)

    return create_connection


class LocalPermit(threading.local):
    """The current green thread's permit, created on first use."""

    def __init__(self) -> None:
        self._alive = threading.Event()  # never set; it is garbage-collected when the green thread exits
        self.permit = DatabasePermit(ref(self._alive))


class DatabasePermit:
    """One green thread's permit and open connections.

    ``lock`` must be held to use the connections, whether by the owner or by a green thread that reclaims the permit.
    """

    def __init__(self, owner: ref[object]) -> None:
        """``owner`` is a weak reference to an object that only the green thread holds."""
        self.owner = owner
        self.lock = threading.RLock()
        self.connections: WeakSet[SharedConnection] = WeakSet()  # one per database
        self.used = False  # since the last attempt to reclaim it


class DatabasePermits:
    """Tracks which green threads hold permits, and the FIFO queue of those waiting for one."""

    def __init__(self, count: int, timeout: float, overflow: int = 0) -> None:
        """``timeout`` is the seconds to wait for a permit. ``overflow`` is the extra permits allowed during a stall."""
        self.borrowed: DatabasePermit | None = None  # a logging handler's extra permit; set under _borrowing
        self._borrowing = threading.Lock()
        self._logging_has_stalled = False  # once True, handlers borrow without waiting for another stall
        self._changed_at = 0.0  # monotonic time when a permit was last acquired or released
        self._count = count
        self._children: Callable[[], int] = int  # each child process may hold a connection
        self._overflow = overflow
        self._timeout = timeout
        self._local = LocalPermit()
        self._acquired: dict[DatabasePermit, None] = {}  # in order of acquisition; only the first waiter adds to it
        self._waiters: list[threading.Event] = []  # guarded by _lock; the first waiter's event is set
        self._lock = threading.Lock()
        self._released = threading.Event()  # set when a permit is released
        self._warn_at: dict[str, float] = {}  # message -> monotonic time before which it is not repeated

    @property
    def current(self) -> DatabasePermit:
        """The current green thread's permit, whether or not it is acquired."""
        return self._local.permit

    def count_children(self, sender: Any, **kwargs: Any) -> None:
        """Leave a permit for each child process of the worker ``sender``."""
        self._children = lambda: sender.isolation.child_count()  # noqa: PLW0108 - that attribute is set later

    def acquire(self, permit: DatabasePermit) -> None:
        """Block until ``permit`` is acquired. Raise Django's OperationalError on timeout."""
        if permit in self._acquired or permit is self.borrowed:
            return
        started_at = time.monotonic()
        with self._enqueued() as first:
            while not (first.is_set() and self._has_free_permit()):
                is_stalled = self._is_stalled(started_at)
                may_borrow = self._overflow > 0 and _in_logging_handler()
                if may_borrow and (is_stalled or self._logging_has_stalled) and self._borrow(permit):
                    return
                if is_stalled and first.is_set() and len(self._acquired) < self._limit() + self._overflow:
                    break
                remaining = started_at + self._timeout - time.monotonic()
                if remaining <= 0:
                    raise self._error()
                if first.is_set():
                    self._released.wait(min(IDLE_TIMEOUT, remaining))
                else:
                    first.wait(min(IDLE_TIMEOUT, remaining) if may_borrow else remaining)
            self._acquired[permit] = None
            self._changed_at = time.monotonic()
        if (waited := time.monotonic() - started_at) > LONG_WAIT:
            text = "A task waited %.0f s for a database connection: all %d are in use and %d more task(s) are waiting"
            self._warn(text, waited, self._limit(), len(self._waiters))

    def _limit(self) -> int:
        """Return the number of permits that child processes leave to green threads."""
        return max(1, self._count - self._children())

    def _is_stalled(self, started_at: float) -> bool:
        """Return True, and warn, if no permit has changed hands for STALL_TIMEOUT since the wait began."""
        if time.monotonic() - max(started_at, self._changed_at) < STALL_TIMEOUT:
            return False
        self._warn(
            "None of the %d database connections was released for %g s, and %d task(s) are waiting. Opening up to %d "
            "more in case of a deadlock, which a logging handler that writes to the database can cause. Shorten "
            "transactions, or raise [worker] database_connections or the size of Django's pool",
            *(self._limit(), STALL_TIMEOUT, len(self._waiters), self._overflow and self._overflow + 1),
        )
        return True

    def _borrow(self, permit: DatabasePermit) -> bool:
        """Make ``permit`` the logging handlers' extra one. Return False if the last borrower is still using it."""
        self._logging_has_stalled = True
        with self._borrowing:
            if (previous := self.borrowed) is not None:
                self.release_if_idle(previous)
            if self.borrowed is None:
                self.borrowed = permit
            return self.borrowed is permit

    def _warn(self, text: str, *args: object) -> None:
        """Log from another thread, because a handler may be locked by a waiting task or need a connection itself."""
        now = time.monotonic()
        if now >= self._warn_at.get(text, 0.0):
            self._warn_at[text] = now + WARNING_INTERVAL
            threading.Thread(target=logger.warning, args=(text, *args), name="database warning", daemon=True).start()

    def release(self, permit: DatabasePermit) -> None:
        """Release ``permit`` if it has no open connections. Do nothing if it is not acquired."""
        if any(connection.is_open for connection in permit.connections):
            return
        if permit is self.borrowed:
            self.borrowed = None
        elif permit in self._acquired:
            del self._acquired[permit]
            self._changed_at = time.monotonic()
            self._released.set()

    @contextmanager
    def _enqueued(self) -> Iterator[threading.Event]:
        """Join the queue. The yielded event is set once this waiter is first."""
        first = threading.Event()
        with self._lock:
            self._waiters.append(first)
            self._waiters[0].set()
        try:
            yield first
        finally:
            with self._lock:
                self._waiters.remove(first)
                if self._waiters:
                    self._waiters[0].set()

    def _has_free_permit(self) -> bool:
        self._released.clear()
        count = self._limit()
        return len(self._acquired) < count or any(
            self._reclaim(permit) and len(self._acquired) < count for permit in list(self._acquired)
        )

    def _reclaim(self, permit: DatabasePermit) -> bool:
        """Release a permit that has not been used since the last attempt. Return whether that succeeded."""
        used, permit.used = permit.used, False
        return not used and self.release_if_idle(permit)

    def release_if_idle(self, permit: DatabasePermit) -> bool:
        """Close the permit's connections if its owner cannot notice. Return whether the permit was released."""
        if not permit.lock.acquire(blocking=False):
            return False
        try:
            if not all(connection.is_idle for connection in permit.connections):
                return False
            for connection in permit.connections:
                connection.drop()
            self.release(permit)
            return permit not in self._acquired
        finally:
            permit.lock.release()

    def _error(self) -> Exception:
        error: type[Exception] = sys.modules["django.db"].OperationalError
        return error(
            f"expected a database connection within {self._timeout:g} s, but {self._count} other task(s) held theirs "
            f"and {len(self._waiters) - 1} more are waiting. Tasks hold connections during transactions and after raw "
            "SQL: shorten those tasks, or raise [worker] database_connections."
        )


class SharedConnection(DatabaseWrapper):  # type: ignore[misc]
    """A mixin for a Django backend's DatabaseWrapper that only connects with a permit.

    Every database operation that happens outside a transaction or without a cursor holds the permit's lock.
    """

    permits: DatabasePermits

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.open_cursors: WeakSet[Any] = WeakSet()
        self.has_run_raw_sql = False
        self.execute_wrappers.append(self._execute)
        self.permit = self.permits.current
        with self.permit.lock:
            self.permit.connections.add(self)

    @property
    def is_open(self) -> bool:
        """Whether it is connected. Django keeps a connection closed in an atomic block until the block exits."""
        return self.connection is not None and not self.closed_in_transaction

    @property
    def is_idle(self) -> bool:
        """Whether it could be closed and reopened without its owner noticing."""
        if not self.is_open:
            return True
        if not all(_is_closed(cursor) for cursor in self.open_cursors):
            return False
        if self.permit.owner() is None:  # the green thread exited without closing it
            return True
        return bool(self.autocommit and not self.in_atomic_block and not self.has_run_raw_sql)

    def connect(self) -> None:
        with self.permit.lock:
            self.permits.acquire(self.permit)
            try:
                super().connect()
            finally:
                self.permits.release(self.permit)
            self.has_run_raw_sql = False  # SQL run so far is rerun on every connect

    def ensure_connection(self) -> None:
        if self.permit is self.permits.borrowed and not _in_logging_handler():
            self.permits.release_if_idle(self.permit)  # the task must queue for its own queries
        super().ensure_connection()

    def close(self) -> None:
        with self.permit.lock:
            try:
                super().close()
            finally:
                self.permits.release(self.permit)

    def drop(self) -> None:
        """Close the connection from any green thread, in any state. Django reconnects when needed."""
        self.inc_thread_sharing()  # otherwise Django only lets the owning green thread close it
        try:
            # Some drivers raise if the connection was already lost. Django discards it regardless.
            with suppress(sys.modules["django.db"].Error):
                self.close()
        finally:
            self.dec_thread_sharing()

    def cursor(self) -> Any:
        return self._track_cursor(super().cursor, sys._getframe(1))

    def chunked_cursor(self) -> Any:
        return self._track_cursor(super().chunked_cursor, sys._getframe(1))

    def _track_cursor(self, make: Callable[[], Any], caller: FrameType) -> Any:
        with self.permit.lock:
            cursor = make()
            self.open_cursors.add(cursor)
            self.permit.used = True
            if caller.f_globals.get("__name__") not in ORM_MODULES and self.permit is not self.permits.borrowed:
                self.has_run_raw_sql = True
            return cursor

    def _execute(self, execute: Callable[..., Any], *arguments: Any) -> Any:
        """Run a query. Drop the connection if a time limit interrupts it, because a reply is still pending."""
        try:
            return execute(*arguments)
        except SoftTimeLimitExceeded:
            self.drop()
            raise

    def set_autocommit(self, *args: Any, **kwargs: Any) -> None:
        with self.permit.lock:
            super().set_autocommit(*args, **kwargs)

    def is_usable(self) -> bool:
        with self.permit.lock:
            return bool(super().is_usable())


def _in_logging_handler() -> bool:
    """Return whether ``Logger.handle`` or ``Handler.handle`` is anywhere on the call stack."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(frame.f_code.co_name == "handle" and frame.f_globals is vars(logging) for frame in frames)


def _is_closed(cursor: Any) -> bool:
    """Return whether a cursor is closed.

    psycopg has ``closed``, and MySQL drivers clear ``connection``. Other cursors count as open until they are
    collected.
    """
    return getattr(cursor, "closed", False) or getattr(cursor, "connection", cursor) is None
