"""Lets the tasks of a worker share a few connections to Django's databases.

Django keeps connections for each thread, and so for each green thread. A thousand tasks would open a thousand, where
PostgreSQL allows a hundred by default. Here only some green threads have connections at a time: each needs a place, and
waits in line until there is one.

Rules this file keeps:

* A place is good for one connection to each database. A task that uses two databases waits once, before it has any
  connection, so two tasks can never wait for each other.
* While others wait, a task that is busy with something else loses its place, and Django connects again at its next
  query. It keeps the place if it could notice: in a transaction, with a cursor open, or after SQL of its own, which may
  have left a lock, a setting or a temporary table in the session.
* Tasks that have places may be waiting for one that has none. So if no place has changed hands for STALL_TIMEOUT, the
  first in line may exceed the limit, up to a bound. A logging handler that writes to the database holds a lock that all
  tasks need, wherever it is in line: it borrows one more place, which its task cannot keep for other queries.
"""

from __future__ import annotations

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

if TYPE_CHECKING:
    DatabaseWrapper = Any
else:
    DatabaseWrapper = object

logger = logging.getLogger(__name__)

POOL_SIZE = 4  # connections in Django's own pool if the project gives no size, as psycopg_pool has it
WAIT_TIMEOUT = 300.0  # seconds in line: a task that is late is better than one that has failed
LONG_WAIT, WARNING_INTERVAL = 10.0, 60.0  # seconds in line that are worth a warning, and between two of them
STALL_TIMEOUT = 3.0  # seconds in which no place has changed hands, after which a deadlock is assumed
OVERFLOW_DIVISOR = 5  # then a fifth more places are allowed, at least one
REST = 0.05  # seconds without a query after which a place may be taken back; to connect takes a tenth of it

SERVERLESS = ("sqlite", "unknown")  # vendors; "unknown" is what Django uses if DATABASES is empty

# Django's code that asks for a cursor to run what the ORM has written, and savepoints.
ORM = ("django.db.models.sql.compiler", "django.db.backends.base.base")


def share_connections(places: int, timeout: float = WAIT_TIMEOUT) -> None:
    """Limit the connections to each of Django's databases, if the project uses Django.

    ``places``: how many green threads may have connections at a time. ``timeout``: seconds that one waits for a place.
    """
    if not uses_django():
        return
    connections = sys.modules["django.db"].connections
    connections.all()  # this thread has its own from now on: it reads the messages, and must never wait in line
    pool_sizes = [_pool_size(database["OPTIONS"]) for database in connections.settings.values()]
    count = min(size or places for size in pool_sizes)
    overflow = 0 if any(pool_sizes) else max(1, count // OVERFLOW_DIVISOR)  # Django's own pool has no more to give
    connections.create_connection = SharedDatabases(connections, Places(count, timeout, overflow)).create_connection
    signals.task_postrun.connect(_drop_unfinished, weak=False)


def _pool_size(options: Mapping[str, Any]) -> int | None:
    """The most connections in Django's own pool, which would refuse a task that has a place but finds none there."""
    pool = options.get("pool")
    if not pool:
        return None
    sizes = {} if pool is True else pool
    return sizes.get("max_size") or sizes.get("min_size") or POOL_SIZE


def _drop_unfinished(sender: Any, **kwargs: Any) -> None:
    """Forget connections that a task has left in an atomic block: Django would refuse the next task's queries."""
    connections = sys.modules["django.db"].connections
    if not sender.request.is_eager:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:
                connection.close()
                del connections[connection.alias]


class SharedDatabases:
    """Makes Django's connections, in place of its own ConnectionHandler."""

    def __init__(self, handler: Any, places: Places) -> None:
        """``handler``: ``django.db.connections``."""
        self._handler = handler
        self._places = places
        self._classes: dict[type, type] = {}  # by the class of the backend

    def create_connection(self, alias: str) -> Any:
        """See Django's ConnectionHandler.create_connection."""
        settings = self._handler.settings[alias]
        backend = sys.modules["django.db"].utils.load_backend(settings["ENGINE"]).DatabaseWrapper
        return (backend if backend.vendor in SERVERLESS else self._shared(backend))(settings, alias)

    def _shared(self, backend: type) -> type:
        if backend not in self._classes:
            members = {"__module__": backend.__module__, "places": self._places}
            self._classes[backend] = type(backend.__name__, (SharedConnection, backend), members)
        return self._classes[backend]


class OwnPlace(threading.local):
    """The place of the current green thread, made when it is first asked for."""

    def __init__(self) -> None:
        self._alive = threading.Event()  # never set: it goes when the green thread goes
        self.place = Place(ref(self._alive))


class Place:
    """What one green thread has open. Its lock is held by whoever works on the connections: the green thread itself,
    or the one that takes the place.
    """

    def __init__(self, owner: ref[object]) -> None:
        """``owner``: something that only the green thread refers to."""
        self.owner = owner
        self.lock = threading.RLock()
        self.connections: WeakSet[SharedConnection] = WeakSet()  # to different databases
        self.used = False  # since the last try to take it


class Places:
    """The places of all green threads that have connections, and the line of those that wait for one."""

    def __init__(self, count: int, timeout: float, overflow: int = 0) -> None:
        """``timeout``: seconds that a green thread waits. ``overflow``: places beyond ``count`` during a stall."""
        self.borrowed: Place | None = None  # by a logging handler, beside those in _taken; set under _borrowing
        self._borrowing = threading.Lock()
        self._logging_has_stalled = False  # from then on, handlers borrow without waiting for the next stall
        self._changed_at = 0.0  # the monotonic time at which a place was last taken or left
        self._count = count
        self._overflow = overflow
        self._timeout = timeout
        self._own = OwnPlace()
        self._taken: dict[Place, None] = {}  # in the order of taking; only the first in line adds to it
        self._line: list[threading.Event] = []  # changed under _lock; the event of the first is set
        self._lock = threading.Lock()
        self._left = threading.Event()  # somebody has left a place
        self._warn_at: dict[str, float] = {}  # by message: not before this monotonic time

    @property
    def own(self) -> Place:
        """The place of this green thread, whether it is taken or not."""
        return self._own.place

    def take(self, place: Place) -> None:
        """Wait until there is room for ``place``. Raises Django's OperationalError if there is none in time."""
        if place in self._taken or place is self.borrowed:
            return
        begin = time.monotonic()
        with self._in_line() as first:
            while not (first.is_set() and self._has_room()):
                is_stalled = self._is_stalled(begin)
                may_borrow = self._overflow > 0 and _in_logging_handler()
                if may_borrow and (is_stalled or self._logging_has_stalled) and self._borrow(place):
                    return
                if is_stalled and first.is_set() and len(self._taken) < self._count + self._overflow:
                    break
                left = begin + self._timeout - time.monotonic()
                if left <= 0:
                    raise self._error()
                if first.is_set():
                    self._left.wait(min(REST, left))
                else:
                    first.wait(min(REST, left) if may_borrow else left)
            self._taken[place] = None
            self._changed_at = time.monotonic()
        if (waited := time.monotonic() - begin) > LONG_WAIT:
            text = "A task has waited %.0f s for a database connection: all %d are in use, and %d more tasks wait"
            self._warn(text, waited, self._count, len(self._line))

    def _is_stalled(self, begin: float) -> bool:
        """Whether no place has changed hands for too long, for a task that has waited since ``begin``. Warns if so."""
        if time.monotonic() - max(begin, self._changed_at) < STALL_TIMEOUT:
            return False
        self._warn(
            "None of the %d database connections was released for %g s, and %d tasks wait for one. Up to %d more are "
            "opened, in case the tasks that have them wait for those that do not, as with a logging handler that "
            "writes to the database. Shorten transactions, or raise [worker] database_connections or the size of "
            "Django's pool",
            *(self._count, STALL_TIMEOUT, len(self._line), self._overflow and self._overflow + 1),
        )
        return True

    def _borrow(self, place: Place) -> bool:
        """Give ``place`` the one for logging handlers, unless the previous borrower is still using it."""
        self._logging_has_stalled = True
        with self._borrowing:
            if (previous := self.borrowed) is not None:
                self.release_if_idle(previous)
            if self.borrowed is None:
                self.borrowed = place
            return self.borrowed is place

    def _warn(self, text: str, *args: object) -> None:
        """Log from another thread: a handler may be locked by a task in line, or need a connection itself."""
        now = time.monotonic()
        if now >= self._warn_at.get(text, 0.0):
            self._warn_at[text] = now + WARNING_INTERVAL
            threading.Thread(target=logger.warning, args=(text, *args), name="database warning", daemon=True).start()

    def leave(self, place: Place) -> None:
        """Do so if nothing is open any more. Harmless if the place is not taken."""
        if any(connection.is_open for connection in place.connections):
            return
        if place is self.borrowed:
            self.borrowed = None
        elif place in self._taken:
            del self._taken[place]
            self._changed_at = time.monotonic()
            self._left.set()

    @contextmanager
    def _in_line(self) -> Iterator[threading.Event]:
        """Stand in line. The event is set when all who were before have gone."""
        first = threading.Event()
        with self._lock:
            self._line.append(first)
            self._line[0].set()
        try:
            yield first
        finally:
            with self._lock:
                self._line.remove(first)
                if self._line:
                    self._line[0].set()

    def _has_room(self) -> bool:
        self._left.clear()
        return len(self._taken) < self._count or any(self._take_back(place) for place in list(self._taken))

    def _take_back(self, place: Place) -> bool:
        """Release a place that was not used since the last try."""
        used, place.used = place.used, False
        return not used and self.release_if_idle(place)

    def release_if_idle(self, place: Place) -> bool:
        """Close the connections of a green thread that will not notice."""
        if not place.lock.acquire(blocking=False):
            return False
        try:
            if not all(connection.is_idle for connection in place.connections):
                return False
            for connection in place.connections:
                connection.drop()
            self.leave(place)
            return place not in self._taken
        finally:
            place.lock.release()

    def _error(self) -> Exception:
        error: type[Exception] = sys.modules["django.db"].OperationalError
        return error(
            f"expected a database connection within {self._timeout:g} s, but {self._count} other tasks kept theirs and "
            f"{len(self._line) - 1} more wait. Tasks keep connections in transactions and after SQL of their own: make "
            "those tasks shorter, or raise [worker] database_connections."
        )


class SharedConnection(DatabaseWrapper):  # type: ignore[misc]
    """What is added to the DatabaseWrapper of a Django backend: it connects only with a place.

    Everything that talks to the database outside a transaction, or without a cursor, does so under the place's lock.
    """

    places: Places

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.lent: WeakSet[Any] = WeakSet()  # cursors
        self.has_run_own_sql = False
        self.execute_wrappers.append(self._execute)
        self.place = self.places.own
        with self.place.lock:
            self.place.connections.add(self)

    @property
    def is_open(self) -> bool:
        """Django keeps what was closed in an atomic block until the block ends."""
        return self.connection is not None and not self.closed_in_transaction

    @property
    def is_idle(self) -> bool:
        """Whether nobody would notice if it were closed and opened again."""
        if not self.is_open:
            return True
        if not all(_is_closed(cursor) for cursor in self.lent):
            return False
        if self.place.owner() is None:  # a green thread that has ended without closing it
            return True
        return bool(self.autocommit and not self.in_atomic_block and not self.has_run_own_sql)

    def connect(self) -> None:
        with self.place.lock:
            self.places.take(self.place)
            try:
                super().connect()
            finally:
                self.places.leave(self.place)
            self.has_run_own_sql = False  # what was run until now is run at every connect

    def ensure_connection(self) -> None:
        if self.place is self.places.borrowed and not _in_logging_handler():
            self.places.release_if_idle(self.place)  # the task waits in line for its own queries
        super().ensure_connection()

    def close(self) -> None:
        with self.place.lock:
            try:
                super().close()
            finally:
                self.places.leave(self.place)

    def drop(self) -> None:
        """Close it from any green thread, whatever state it is in. Django connects again when it is needed."""
        self.inc_thread_sharing()  # else Django lets nobody but its own green thread close it
        try:
            # Some drivers complain if the connection was lost before. Django forgets it all the same.
            with suppress(sys.modules["django.db"].Error):
                self.close()
        finally:
            self.dec_thread_sharing()

    def cursor(self) -> Any:
        return self._lend(super().cursor, sys._getframe(1))

    def chunked_cursor(self) -> Any:
        return self._lend(super().chunked_cursor, sys._getframe(1))

    def _lend(self, make: Callable[[], Any], caller: FrameType) -> Any:
        with self.place.lock:
            cursor = make()
            self.lent.add(cursor)
            self.place.used = True
            if caller.f_globals.get("__name__") not in ORM and self.place is not self.places.borrowed:
                self.has_run_own_sql = True
            return cursor

    def _execute(self, execute: Callable[..., Any], *arguments: Any) -> Any:
        """Run a query. If a time limit ends it, the connection still waits for the answer, and cannot run another."""
        try:
            return execute(*arguments)
        except SoftTimeLimitExceeded:
            self.drop()
            raise

    def set_autocommit(self, *args: Any, **kwargs: Any) -> None:
        with self.place.lock:
            super().set_autocommit(*args, **kwargs)

    def is_usable(self) -> bool:
        with self.place.lock:
            return bool(super().is_usable())


def _in_logging_handler() -> bool:
    """Whether the caller was called, at any depth, by ``Logger.handle`` or ``Handler.handle``."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(frame.f_code.co_name == "handle" and frame.f_globals is vars(logging) for frame in frames)


def _is_closed(cursor: Any) -> bool:
    """psycopg's cursors tell; those of MySQL's drivers let go of their connection. Others count until they are gone."""
    return getattr(cursor, "closed", False) or getattr(cursor, "connection", cursor) is None
