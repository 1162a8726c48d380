"""Makes Django's database connections wait for a permit of the worker's pool before they connect.

By default, nothing else changes. With ``share_database_connections``, ``pooled_connection`` also shares sessions.
A child process has no pool, and only waits if the server is full while the worker's pool has connections.
"""

from __future__ import annotations

import functools
import importlib
import logging
import sys
import threading
import time
from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from greenworker.base.shared_flag import SharedFlag
from greenworker.base.stopwatch import TimedConnectionWait
from greenworker.integrations.django.database_limits import grow_own_pool, has_gevent_pool, own_pool_size
from greenworker.integrations.django.database_pool import (
    WAIT_TIMEOUT,
    DatabasePool,
    SessionLimits,
    in_logging_handler,
    warn_from_thread,
)
from greenworker.integrations.django.database_servers import DjangoHeadroom, is_behind_pooler, usable_connections
from greenworker.integrations.django.permits import Permit
from greenworker.integrations.drivers.full_server import is_server_full
from greenworker.integrations.psycopg import ACTIVE, cancel_query

# The mixins get their real base class at run time. Any lets the type checker accept the attributes that Django adds.
if TYPE_CHECKING:
    DatabaseWrapper = Any
else:
    DatabaseWrapper = object

logger = logging.getLogger(__name__)

CHILD_RETRY_DELAY = 0.5  # seconds; the server starts a process for each attempt
SHARING_IS_OFF = "share_database_connections = no"  # why an UnsharedConnection keeps its session
POOL_OPTIONS = ("pool", "MAX_CONNS", "REUSE_CONNS")  # the OPTIONS that configure a project's own pool


def retry_refused_connections(
    pause_time_limits: Callable[[], AbstractContextManager[object]], pool_has_sessions: SharedFlag
) -> None:
    """In a child, wait for a full server while the worker's pool has connections: it may have filled the server.

    A child runs its task in the main thread. While only another thread waits, the task's time limits keep running.
    """
    base = importlib.import_module("django.db.backends.base.base").BaseDatabaseWrapper
    original_connect = base.connect

    def try_to_connect(connection: Any) -> bool:
        """Return False if the server is full, and the worker's pool may yet make room. Raise any other error."""
        try:
            original_connect(connection)
        except Exception as exc:
            if _is_server_full(connection, exc) and pool_has_sessions.is_set():
                return False
            raise
        return True

    @functools.wraps(original_connect)
    def connect(self: Any) -> None:
        if try_to_connect(self):
            return
        if not in_logging_handler():  # A handler that writes to the database would get this warning too, without end.
            warn_from_thread("Database %r has no free connection, so a task waits up to %g s", self.alias, WAIT_TIMEOUT)
        deadline = time.monotonic() + WAIT_TIMEOUT
        is_main_thread = threading.current_thread() is threading.main_thread()
        time_limits_paused = pause_time_limits() if is_main_thread else nullcontext()
        with time_limits_paused:
            while time.monotonic() < deadline:
                time.sleep(CHILD_RETRY_DELAY)
                if try_to_connect(self):
                    return
        original_connect(self)  # If this last attempt fails, the task gets the server's error.

    base.connect = connect


def _is_server_full(connection: Any, error: BaseException) -> bool:
    """Return whether a Django connection has got no session because the server is full."""
    has_no_session = connection.connection is None  # With a session, the error came from later code, as in a receiver.
    return has_no_session and is_server_full(error)


class LimitedConnection(DatabaseWrapper):  # type: ignore[misc]
    """The base of our mixins for a backend's DatabaseWrapper. ``super()`` leads to Django's own methods."""

    # ``share_connections`` sets these three on the class.
    shared_pool: DatabasePool
    headroom: DjangoHeadroom
    own_pools: int  # how many of the project's own pools there would be in Celery, which has one in each process

    _database: SessionLimits | None = None  # set by ``connect``

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._permit: Permit = self.shared_pool.current_thread_permit  # A connection belongs to one thread.
        super().__init__(*args, **kwargs)

    def connect(self) -> None:
        """Wait for a permit, and get a session. Try again while the server is full, unless that lasts too long."""
        pool = self.shared_pool
        server = (self.vendor, self.settings_dict["HOST"], str(self.settings_dict["PORT"]))
        database = pool.database(self.alias)
        self._database = database
        began = time.monotonic()
        while True:
            with TimedConnectionWait():  # This only measures the wait, for the task's statistics.
                pool.acquire(self._permit)
            deadline = max(began, database.served_at) + pool.timeout  # While others get sessions, our turn will come.
            # This database may have a lower limit than the pool as a whole. After the deadline, we connect anyway.
            if pool.must_wait_for_database(self._permit, database, began) and time.monotonic() < deadline:
                pool.wait_for_database(self._permit, database)
                continue  # Waiting has released the permit.
            self._permit.server_by_holder[self] = server
            try:
                # If the pool's permits are running out, start asking the server whether its limit may rise.
                self.headroom.watch_if_nearly_full()
                self._get_session(server)
                pool.note_served(database)
                return
            except BaseException as exc:  # Even a task that is killed here has to release its permit.
                was_refused = _is_server_full(self, exc)
                self.discard_session()
                if not was_refused or time.monotonic() >= deadline:
                    raise
                is_worth_retrying = pool.back_off(self._permit, server, database, began)
                if not is_worth_retrying:
                    raise

    def _get_session(self, server: Hashable) -> None:
        """Run Django's ``connect``. The permit has been acquired."""
        super().connect()

    def discard_session(self) -> None:
        """Close the session if there still is one, and release the permit. Any thread may call this."""
        raise NotImplementedError

    def _release_permit(self, *, has_closed: bool) -> None:
        """Tell the pool that this connection has no session now. ``has_closed`` says it was closed, and not kept."""
        server = self._permit.server_by_holder.pop(self, None)
        if has_closed:
            self.shared_pool.sessions.note_closed(server)
        self.shared_pool.release(self._permit)
        # Tasks that wait for this database's lower limit are not in the pool's queue, so we wake one separately.
        if self._database is not None and self._database.queue.waiters:
            self._database.queue.notify()

    def open_unshared(self, **options: Any) -> Any:
        """Return a new connection of the driver to the same database, outside the pool. Any thread may call this."""
        settings = self.settings_dict
        without_pool = {name: value for name, value in settings["OPTIONS"].items() if name not in POOL_OPTIONS}
        backend_class = self.__class__  # Unlike ``type(self)``, this is overridden to be the class without our mixin.
        plain_connection = backend_class({**settings, "OPTIONS": without_pool}, self.alias)
        parameters = {**plain_connection.get_connection_params(), **options}
        if has_gevent_pool(settings):  # That backend always uses its pool, so we call the driver directly.
            return plain_connection.Database.connect(**parameters)
        return plain_connection.get_new_connection(parameters)

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Get a session in Django's way, after making room for it in the project's own pool if there is one."""
        own_pool = getattr(self, "pool", None)
        if own_pool:
            # The project has sized its pool for one process. Let it grow to one session for each permit, but not
            # beyond what the pools of all of Celery's processes would hold together.
            size_per_process = own_pool_size(self.settings_dict) or 0
            size_in_celery = size_per_process * self.own_pools + self.shared_pool.extra_subtasks()
            grow_own_pool(self, min(self.shared_pool.acquired_permits(), size_in_celery))
        return super().get_new_connection(conn_params)

    def _probe_server(self) -> None:
        """Use a new PostgreSQL session to learn whether the server is a pooler, and how many connections it allows."""
        pool = self.shared_pool
        sessions = pool.sessions
        server = self._permit.server_by_holder[self]
        is_psycopg = hasattr(self.connection, "info")  # Versions 2 and 3 both have this attribute.
        if not is_psycopg:  # Detecting a pooler needs psycopg's ``info.backend_pid``.
            return

        # A full pooler accepts a new session, but makes its first query wait. So behind a pooler, each new session
        # sends this query, and the pool closes idle sessions if the answer is late.
        may_be_pooler = sessions.is_pooler.get(server, True)
        # A session from the project's own pool is usually not new, so there the server is only asked once.
        own_pool = getattr(self, "pool", None)
        is_probably_reused = own_pool and server in sessions.is_pooler
        if may_be_pooler and not is_probably_reused:
            with sessions.timing_first_query(server):
                sessions.is_pooler[server] = is_behind_pooler(self.connection)

        database = pool.database(self.alias)
        if not sessions.is_pooler[server] and not database.has_asked_server_limit:
            usable = usable_connections(self.connection)
            # A server that does not tell is taken to have no limit.
            pool.set_usable_connections(database, usable or sys.maxsize)
            database.has_asked_server_limit = True


class UnsharedConnection(LimitedConnection):
    """Django's own connection, which holds the permit from ``connect`` until ``close``."""

    connection: Any  # the driver's; Django sets it
    keeps_session_because = SHARING_IS_OFF
    # Django's ``connect`` is running. It calls the methods below, which must not close the session that it sets up.
    _is_connecting = False

    @functools.cached_property
    def wrap_database_errors(self) -> Any:
        """The context manager in which Django calls the driver. Ours also cancels a query that is interrupted."""
        return _cancelling_error_wrapper()(self)

    def cancel_interrupted_query(self) -> None:
        """Stop a query that psycopg 3 has left running, where it would commit later and keep the task from querying.

        In a transaction, the rollback stops it. Cancelling there would make a later commit discard the work silently.
        """
        pgconn = getattr(self.connection, "pgconn", None)  # With other drivers, the query has already ended.
        if pgconn is None or pgconn.transaction_status != ACTIVE or not self.autocommit:
            return
        try:
            cancel_query(self.connection)
        except self.Database.Error as exc:
            logger.warning("Cannot cancel an interrupted query on database %r: %s", self.alias, exc)

    def _get_session(self, server: Hashable) -> None:
        self._is_connecting = True
        try:
            super()._get_session(server)
        finally:
            self._is_connecting = False

    def init_connection_state(self) -> None:
        """Probe the server in a new session. If the project calls this later, the probe could end its transaction."""
        if self.vendor == "postgresql" and self._is_connecting:
            self._probe_server()
        super().init_connection_state()

    def close(self) -> None:
        # The pool serves older tasks first, and the thread's next task must not inherit this one's age.
        self._permit.task_first_query_at = 0.0
        try:
            super().close()
        finally:
            # Inside an atomic block, Django closes the driver's object, but keeps it in ``connection``.
            is_closed = self.connection is None or self.closed_in_transaction
            if is_closed:
                had_session = self in self._permit.server_by_holder
                self._release_permit(has_closed=had_session)

    def discard_session(self) -> None:
        has_session = self.connection is not None
        try:
            if has_session:
                self._close()  # Django's public ``close`` refuses calls from other threads.
        except sys.modules["django.db"].Error as exc:  # some drivers raise if it was already lost
            logger.debug("Cannot close the connection to database %r: %r", self.alias, exc)
        finally:
            self.connection = None
            self._release_permit(has_closed=has_session)

    def cursor(self) -> Any:
        """Return a cursor. Closing that of a logging handler also closes the connection, to release its permit."""
        cursor = super().cursor()
        if self._permit.is_for_log_handler:
            cursor.close = functools.partial(self._close_cursor, cursor.close)
        return cursor

    def _close_cursor(self, close: Any) -> None:
        close()
        self._close_if_logging()

    def set_autocommit(self, *args: Any, **kwargs: Any) -> None:
        """Notice the end of a transaction: Django turns autocommit on when the outermost ``atomic`` ends."""
        super().set_autocommit(*args, **kwargs)
        self._close_if_logging()

    def _close_if_logging(self) -> None:
        """Close the connection as soon as the query or transaction of a logging handler has ended.

        A handler that writes to the database gets its permit ahead of the queue, and above the limit. If its task kept
        that permit, the next log call would block all tasks.
        """
        is_idle = self.autocommit and not self.in_atomic_block and not self._is_connecting
        # The permit says who has asked for it, and the stack says whether that handler is still the one using it.
        if self._permit.is_for_log_handler and is_idle and in_logging_handler():
            self.close()


@functools.cache
def _cancelling_error_wrapper() -> type:
    """Return the class for ``UnsharedConnection.wrap_database_errors``, which needs Django to be imported."""
    base: Any = sys.modules["django.db"].utils.DatabaseErrorWrapper

    class CancellingErrorWrapper(base):  # type: ignore[misc]
        def __exit__(self, kind: type[BaseException] | None, *details: object) -> Any:
            is_interrupted = kind is not None and not issubclass(kind, self.wrapper.Database.Error)
            if is_interrupted:
                self.wrapper.cancel_interrupted_query()
            return super().__exit__(kind, *details)

    return CancellingErrorWrapper
