"""Makes Django's database connections borrow a session from the worker's pool, for one query or one transaction.

Django keeps a connection per thread, and therefore per green thread. A thousand tasks would open a thousand, while
PostgreSQL allows a hundred by default, and each new one costs it several milliseconds of CPU time.

Invariants:

* A session goes back only if its task cannot notice: not in a transaction, and not while a cursor is open.
* Raw SQL may leave a lock, a setting or a temporary table behind. It *pins* the session until the connection is closed,
  normally at the end of the task, and the session is then reset or closed.
* As with Django's own pool, ``connection_created`` is sent whenever a task gets another session. If the receivers' SQL
  fails there, or differs from what they ran for the previous task, the task gets a new session instead.
"""

from __future__ import annotations

import functools
import logging
import re
import sys
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from weakref import WeakSet, ref

from greenworker.green.base import Backend
from greenworker.middleware.database_pool import WAIT_TIMEOUT, DatabasePool, Permit, Session, in_logging_handler

if TYPE_CHECKING:
    DatabaseWrapper = Any
else:
    DatabaseWrapper = object

logger = logging.getLogger(__name__)

DEFAULT_POOL_SIZE = 4  # psycopg_pool's default size for Django's own pool
OVERFLOW_DIVISOR = 5  # a stall allows a fifth more permits, and at least one
PING_AFTER = 1.0  # seconds of idleness after which a session is tested before it is used
CANCEL_TIMEOUT = 2.0  # seconds

SERVERLESS_VENDORS = ("sqlite", "unknown")  # Django uses "unknown" if DATABASES is empty

# The modules whose cursors leave nothing behind in the session: the ORM, savepoints, quoting and the database cache.
ORM_MODULES = frozenset(
    {
        "django.db.models.sql.compiler",
        "django.db.backends.base.base",
        "django.db.backends.postgresql.psycopg_any",
        "django.core.cache.backends.db",
    }
)
# The packages that use the driver's connection without changing its session
TRUSTED_PACKAGES = ("django.db.", "django.contrib.", "celery.fixups.", "sentry_sdk.", "greenworker.")
# How an ORM expression can change the session
SESSION_FUNCTIONS = re.compile("advisory_lock|set_config|ADVISORY_LOCK|SET_CONFIG|GET_LOCK|get_lock")


def share_connections(
    backend: Backend, size: int, children: Callable[[], int] = int, timeout: float = WAIT_TIMEOUT
) -> None:
    """Let all other threads share ``size`` connections to each of Django's databases, less one for each child process.

    The calling thread keeps plain connections: it runs the consumer, and must never wait.
    """
    db = sys.modules["django.db"]
    own_sizes = [_own_pool_size(database["OPTIONS"]) for database in db.connections.settings.values()]
    count = min(each or size for each in own_sizes)
    if all(own_sizes):  # a child takes nothing from the worker's pools
        children = int
    overflow = 0 if any(own_sizes) else max(1, count // OVERFLOW_DIVISOR)  # Django's own pool cannot overflow
    pool = DatabasePool(backend, lambda: max(1, count - children()), overflow, timeout)
    main_thread = threading.get_ident()

    @functools.cache
    def pooled(plain: type) -> type:
        # Django sends connection_created with ``self.__class__``, and receivers may have subscribed to the plain class.
        members = {"__module__": plain.__module__, "__class__": property(lambda _: plain), "shared_pool": pool}
        return type(plain.__name__, (PooledConnection, plain), members)

    def create_connection(alias: str) -> Any:
        settings = db.connections.settings[alias]
        plain = db.utils.load_backend(settings["ENGINE"]).DatabaseWrapper
        is_plain = plain.vendor in SERVERLESS_VENDORS or threading.get_ident() == main_thread
        return (plain if is_plain else pooled(plain))(settings, alias)

    db.connections.create_connection = create_connection


def _own_pool_size(options: Mapping[str, Any]) -> int | None:
    """Return the maximum size of Django's own pool, if enabled. It would refuse any permit holders beyond that."""
    pool = options.get("pool")
    if not pool:
        return None
    sizes = {} if pool is True else pool
    return sizes.get("max_size") or sizes.get("min_size") or DEFAULT_POOL_SIZE


@dataclass(slots=True)
class Lease:
    """What a connection has borrowed, and what it has done with it."""

    connection: Any = None  # the driver's; Django keeps one that was closed in an atomic block until the block exits
    session: Session | None = None  # None with the backend's own pool
    setup: list[Any] | None = None  # while connecting, the SQL run so far
    is_busy: bool = False  # the backend's code is running, and may do as it likes with the driver's connection
    is_pinned: bool = False
    needs_reset: bool = False
    must_close: bool = False  # no reset would help


class PooledConnection(DatabaseWrapper):  # type: ignore[misc]
    """A mixin for a Django backend's DatabaseWrapper."""

    shared_pool: DatabasePool

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._lease = Lease()
        self._permit: Permit = self.shared_pool.permit
        self._open_cursors: WeakSet[Any] = WeakSet()
        self._user: object = None  # a token that lasts from the first query until ``close``
        self._is_initialized = self._is_making_cursor = False
        super().__init__(*args, **kwargs)
        self.execute_wrappers.append(self._execute)

    @property
    def connection(self) -> Any:
        """The driver's connection. If the project's code asks for it, the session is pinned."""
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if not caller.startswith(TRUSTED_PACKAGES) and self._user is not None and not self._lease.is_busy:
            self.ensure_connection()
            self._pin()
            # Other code than the backend may change the driver's object too: its notice handlers, for example.
            self._lease.must_close |= all(each.__module__ != caller for each in type(self).__mro__)
        return self._lease.connection

    @connection.setter
    def connection(self, value: Any) -> None:
        self._lease.connection = value

    # --- borrowing

    def connect(self) -> None:
        self.shared_pool.acquire(self._permit)
        self._permit.holders.add(self)
        self._user = self._user or object()
        try:
            while (session := self.shared_pool.take(self.alias)) is not None:
                if self._reuse(session):
                    return
                session.close()
            self._open(Lease(is_busy=True))
        except BaseException:
            self.discard_session()
            raise

    def _reuse(self, session: Session) -> bool:
        """Connect with an idle session. Return False if it is dead or does not suit this task."""
        self._lease = lease = Lease(session.connection, session, is_busy=True)
        fileno = getattr(session.connection, "fileno", None)
        try:
            if fileno is not None and self.shared_pool.has_input(fileno()):
                return False
            if (fileno is None or time.monotonic() - session.idle_since > PING_AFTER) and not super().is_usable():
                return False
            if session.last_user is self._user:
                lease.is_busy = False
                return True
            if session.address != _address(self.get_connection_params()):
                return False
            previous = session.setup
            self._open(lease)
        except (sys.modules["django.db"].Error, self.Database.Error) as exc:
            logger.debug("Cannot reuse a connection to database %r: %r", self.alias, exc)
            return False
        return previous is None or previous == session.setup

    def _open(self, lease: Lease) -> None:
        """Run Django's ``connect``, which opens a session unless ``lease`` has one."""
        self._lease, lease.setup = lease, []
        super().connect()
        if lease.session is not None:
            lease.session.setup, lease.session.last_user = lease.setup, self._user
        lease.setup, lease.is_busy = None, False

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        lease = self._lease
        if not lease.is_busy or getattr(self, "pool", None):  # the project wants an extra one, or the backend pools
            return super().get_new_connection(conn_params)
        if lease.session is None:
            address = _address(conn_params)  # first, because some backends remove what they use
            lease.session = Session(super().get_new_connection(conn_params), address)
        return lease.session.connection

    def init_connection_state(self) -> None:
        """Run once for each session, and once for each connection. With MySQL it costs a round trip."""
        lease = self._lease
        if lease.session is None or lease.session.setup is None or not self._is_initialized:
            setup, lease.setup = lease.setup, None
            super().init_connection_state()
            lease.setup, self._is_initialized = setup, True

    def get_autocommit(self) -> bool:
        if self._lease.connection is None and self.settings_dict["AUTOCOMMIT"]:
            return True  # Django would connect for this, and ``on_commit`` would keep the session
        return bool(super().get_autocommit())

    def is_usable(self) -> bool:
        if self._lease.connection is not None or self._user is None:
            return bool(super().is_usable())
        try:
            self.ensure_connection()
            return bool(super().is_usable())
        except sys.modules["django.db"].Error:
            return False
        finally:
            self._give_back()

    # --- using

    def cursor(self) -> Any:
        return self._track(super().cursor, sys._getframe(1).f_globals.get("__name__"))

    def chunked_cursor(self) -> Any:
        return self._track(super().chunked_cursor, sys._getframe(1).f_globals.get("__name__"))

    def _track(self, make: Callable[[], Any], caller: str | None) -> Any:
        was_making, self._is_making_cursor = self._is_making_cursor, True
        try:
            cursor = make()
        finally:
            self._is_making_cursor = was_making
        if not self._lease.is_busy and not was_making:
            if caller not in ORM_MODULES:
                self._pin()
            self._open_cursors.add(cursor)
            cursor.close = functools.partial(self._close_cursor, cursor.close, ref(cursor))
        return cursor

    def _close_cursor(self, close: Callable[[], None], cursor: ref[Any]) -> None:
        close()
        if cursor() not in self._open_cursors:
            return
        self._open_cursors.remove(cursor())
        if self.shared_pool.permit is self._permit:  # the garbage collector closes abandoned iterators anywhere
            self._give_back()

    def _pin(self) -> None:
        lease = self._lease
        lease.needs_reset = True
        # A logging handler must not keep its extra permit for the rest of the task.
        lease.is_pinned = lease.is_pinned or not in_logging_handler()

    def _execute(self, execute: Callable[..., Any], sql: Any, params: Any, *arguments: Any) -> Any:
        lease = self._lease
        if lease.setup is not None:
            lease.setup.append((sql, params))
        elif not lease.is_busy and (self._is_making_cursor or SESSION_FUNCTIONS.search(str(sql))):
            self._pin()  # django-tenants, for one, sets the search path while it makes a cursor
        try:
            return execute(sql, params, *arguments)
        except BaseException as exc:
            if not isinstance(exc, Exception) or type(exc).__name__ == "SoftTimeLimitExceeded":  # ours or Celery's
                self._cancel_query()
            raise

    def _cancel_query(self) -> None:
        """Stop an interrupted query, and close the session, because a reply is still pending."""
        lease = self._lease
        lease.must_close = True
        try:
            if hasattr(lease.connection, "cancel_safe"):  # psycopg 3; the threaded drivers have cancelled it already
                lease.connection.cancel_safe(timeout=CANCEL_TIMEOUT)
        except self.Database.Error as exc:
            logger.warning("Cannot cancel an interrupted query on database %r: %s", self.alias, exc)
        finally:
            if not lease.is_busy:
                self.close()

    # --- returning

    def set_autocommit(self, *args: Any, **kwargs: Any) -> None:
        super().set_autocommit(*args, **kwargs)
        self._give_back()

    def run_and_clear_commit_hooks(self) -> None:
        hooks, self.run_on_commit = self.run_on_commit, []  # type: ignore[has-type]
        self._give_back()  # hooks often make HTTP calls
        self.run_on_commit = hooks
        super().run_and_clear_commit_hooks()

    def _give_back(self) -> None:
        """Return the session, unless the task could notice."""
        lease = self._lease
        in_use = lease.is_busy or lease.is_pinned or self._open_cursors or self.in_atomic_block or not self.autocommit
        if lease.connection is not None and not in_use:
            self._close()

    def close(self) -> None:
        self._user, self._permit.first_used_at = None, 0.0
        super().close()

    def _close(self) -> None:
        lease = self._lease
        lease.is_busy = True
        try:
            if lease.session is None:
                if not (lease.needs_reset or lease.must_close) or self._clean():  # the backend's pool checks the rest
                    super()._close()
                    lease.connection = None
            elif self._clean():
                session, lease.session, lease.connection = lease.session, None, None
                self._permit.holders.discard(self)
                self.shared_pool.put(self.alias, session)
        finally:
            self.discard_session()

    def _clean(self) -> bool:
        """Make the session fit for another task. Return False if it must be closed instead."""
        lease = self._lease
        if lease.must_close or self.errors_occurred or self.in_atomic_block or not self.autocommit:
            return False
        is_postgresql = self.vendor == "postgresql"
        status = getattr(getattr(lease.connection, "info", None), "transaction_status", None)
        if lease.connection is None or (is_postgresql and status != 0):  # not idle, or a proxy from some other pool
            return False
        if not lease.needs_reset and not self._open_cursors:
            return True
        # Another backend may have set something up when it connected, which a reset would undo.
        is_stock = self.__class__.get_new_connection.__module__.startswith("django.")
        if not (is_postgresql and is_stock and (lease.session is not None or hasattr(self, "_configure_connection"))):
            return False
        try:
            for cursor in list(self._open_cursors):  # or they would still work, in another task's session
                cursor.close()
            with lease.connection.cursor() as cursor:
                cursor.execute("DISCARD ALL")
            if lease.session is None:
                self._configure_connection(lease.connection)  # Django's pool does this only for new connections
            else:
                lease.session.setup = lease.session.last_user = None
        except self.Database.Error as exc:
            logger.debug("Cannot reset a connection to database %r: %r", self.alias, exc)
            return False
        return True

    def discard_session(self) -> None:
        """Close the session if there still is one, and release the permit. Any thread may call this."""
        lease = self._lease
        connection, lease.is_busy = lease.connection, True
        try:
            if lease.session is not None:
                lease.session.close()
            elif connection is not None:
                connection.close()
                super()._close()  # the backend's pool replaces it
        finally:
            self._lease = Lease(connection if self.in_atomic_block else None)
            self._open_cursors.clear()
            self._permit.holders.discard(self)
            self.shared_pool.release(self._permit)


def _address(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parameters that say where a session leads. Passwords may be tokens, and classes made for each call."""
    return {name: value for name, value in parameters.items() if isinstance(value, str | int) and name != "password"}
