"""Makes Django's database connections wait for a permit of the worker's pool before they connect.

That is all that ``share_database_connections = no`` leaves. ``connections`` adds the sharing of sessions.
A child process has no pool, and only waits if the server is full while the worker's pool has connections.
"""

from __future__ import annotations

import functools
import importlib
import logging
import re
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
    Database,
    DatabasePool,
    Permit,
    in_logging_handler,
    warn_from_thread,
)
from greenworker.integrations.django.database_servers import DjangoHeadroom, is_behind_pooler, usable_connections

if TYPE_CHECKING:
    DatabaseWrapper = Any
else:
    DatabaseWrapper = object

logger = logging.getLogger("greenworker.middleware.django_connections")  # the released name

CHILD_RETRY_DELAY = 0.5  # seconds; the server starts a process for each attempt
BY_SETTING = "share_database_connections = no"
POOL_OPTIONS = ("pool", "MAX_CONNS", "REUSE_CONNS")
TOO_MANY_CONNECTIONS = re.compile(  # drivers give no error code for a failure to connect
    "too many (clients|connections)|remaining connection slots|max_user_connections|no more connections allowed",
    re.IGNORECASE,
)


def retry_refused_connections(
    pause: Callable[[], AbstractContextManager[object]], pool_has_sessions: SharedFlag
) -> None:
    """In a child, wait for a full server while the worker's pool has connections: it may have filled the server.

    ``pause`` stops the time limits of the task in the main thread.
    """
    base = importlib.import_module("django.db.backends.base.base").BaseDatabaseWrapper
    original = base.connect

    def attempt(self: Any) -> bool:
        try:
            original(self)
        except Exception as exc:
            if not (_is_refused(self, exc) and pool_has_sessions.is_set()):
                raise
            return False
        return True

    @functools.wraps(original)
    def connect(self: Any) -> None:
        if attempt(self):
            return
        if not in_logging_handler():  # which would be called again
            warn_from_thread("Database %r has no free connection, so a task waits up to %g s", self.alias, WAIT_TIMEOUT)
        deadline = time.monotonic() + WAIT_TIMEOUT
        with pause() if threading.current_thread() is threading.main_thread() else nullcontext():
            while time.monotonic() < deadline:
                time.sleep(CHILD_RETRY_DELAY)
                if attempt(self):
                    return
        original(self)

    base.connect = connect


def _is_refused(connection: Any, error: BaseException) -> bool:
    return connection.connection is None and bool(TOO_MANY_CONNECTIONS.search(str(error)))


class LimitedConnection(DatabaseWrapper):  # type: ignore[misc]
    """The base of the mixins for a Django backend's DatabaseWrapper."""

    shared_pool: DatabasePool
    headroom: DjangoHeadroom
    celery_processes: int
    _database: Database | None = None  # set by ``connect``

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._permit: Permit = self.shared_pool.permit
        super().__init__(*args, **kwargs)

    def connect(self) -> None:
        pool, settings = self.shared_pool, self.settings_dict
        server = self.vendor, settings["HOST"], str(settings["PORT"])
        database = self._database = pool.database(self.alias)
        began = time.monotonic()
        deadline = began + pool.timeout
        while True:
            with TimedConnectionWait():
                pool.acquire(self._permit)
            if pool.must_wait(self._permit, database, began) and time.monotonic() < deadline:
                pool.wait_for(self._permit, database)
                continue
            self._permit.holders[self] = server
            try:
                self.headroom.on_borrowed()
                self._get_session(server)
                pool.note_served(database)
                return
            except BaseException as exc:
                is_refused = _is_refused(self, exc)
                self.discard_session()
                may_wait = is_refused and time.monotonic() < deadline
                if not (may_wait and pool.back_off(self._permit, server, database, began)):
                    raise

    def _get_session(self, server: Hashable) -> None:
        """Run Django's ``connect``. The permit has been acquired."""
        super().connect()

    def discard_session(self) -> None:
        """Close the session if there still is one, and release the permit. Any thread may call this."""
        raise NotImplementedError

    def _release_permit(self, *, has_closed: bool) -> None:
        server = self._permit.holders.pop(self, None)
        if has_closed:
            self.shared_pool.note_closed(server)
        self.shared_pool.release(self._permit)
        if self._database is not None and self._database.queue.waiters:
            self._database.queue.notify()

    def open_unshared(self, **options: Any) -> Any:
        """Return a new connection of the driver to the same database, outside the pool. Any thread may call this."""
        settings = self.settings_dict
        unpooled = {name: value for name, value in settings["OPTIONS"].items() if name not in POOL_OPTIONS}
        plain = self.__class__({**settings, "OPTIONS": unpooled}, self.alias)
        parameters = {**plain.get_connection_params(), **options}
        if has_gevent_pool(settings):  # its backend cannot do without the pool
            return plain.Database.connect(**parameters)
        return plain.get_new_connection(parameters)

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        if getattr(self, "pool", None):
            # Each permit needs one connection. A task's threads have permits too, and in prefork had its whole pool.
            in_celery = (own_pool_size(self.settings_dict) or 0) * self.celery_processes
            grow_own_pool(self, min(self.shared_pool.acquired_permits(), in_celery))
        return super().get_new_connection(conn_params)

    def _wait_for_server(self) -> None:
        """Send a new session's first query, unless it is known that no pooler can make it wait."""
        pool = self.shared_pool
        server = self._permit.holders[self]
        if not hasattr(self.connection, "info"):  # both psycopgs have it
            return
        is_old = getattr(self, "pool", None) and server in pool.is_pooler  # the backend's own pool has opened it
        if pool.is_pooler.get(server, True) and not is_old:
            with pool.connecting(server):
                pool.is_pooler[server] = is_behind_pooler(self.connection)
        database = pool.database(self.alias)
        if not (pool.is_pooler[server] or database.was_asked):
            pool.set_usable(database, usable_connections(self.connection) or sys.maxsize)
            database.was_asked = True


class UnsharedConnection(LimitedConnection):
    """Django's own connection, which holds the permit from ``connect`` until ``close``."""

    connection: Any  # the driver's; Django sets it
    kept_by = BY_SETTING
    _is_connecting = False

    def _get_session(self, server: Hashable) -> None:
        self._is_connecting = True
        try:
            super()._get_session(server)
        finally:
            self._is_connecting = False

    def init_connection_state(self) -> None:
        if self.vendor == "postgresql" and self._is_connecting:
            self._wait_for_server()
        super().init_connection_state()

    def close(self) -> None:
        self._permit.first_used_at = 0.0
        try:
            super().close()
        finally:
            if self.connection is None or self.closed_in_transaction:
                self._release_permit(has_closed=self in self._permit.holders)

    def discard_session(self) -> None:
        has_session = self.connection is not None
        try:
            if has_session:
                self._close()
        except sys.modules["django.db"].Error as exc:  # some drivers raise if it was already lost
            logger.debug("Cannot close the connection to database %r: %r", self.alias, exc)
        finally:
            self.connection = None
            self._release_permit(has_closed=has_session)

    # A logging handler that has skipped the queue must free its permit for the next one, or all tasks would wait.

    def cursor(self) -> Any:
        cursor = super().cursor()
        if self._permit.for_logging:
            cursor.close = functools.partial(self._close_cursor, cursor.close)
        return cursor

    def _close_cursor(self, close: Any) -> None:
        close()
        self._close_if_logging()

    def set_autocommit(self, *args: Any, **kwargs: Any) -> None:
        super().set_autocommit(*args, **kwargs)
        self._close_if_logging()

    def _close_if_logging(self) -> None:
        is_idle = self.autocommit and not (self.in_atomic_block or self._is_connecting)
        if self._permit.for_logging and is_idle and in_logging_handler():
            self.close()
