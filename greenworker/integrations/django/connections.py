"""Makes Django's database connections borrow a session from the worker's pool, for one query or one transaction.

Django keeps a connection per thread, and therefore per green thread. A thousand tasks would open a thousand, while
PostgreSQL allows a hundred by default, and each new one costs it several milliseconds of CPU time.

Rules:

* Only a session that nothing but the ORM has *touched* is shared, and only outside transactions and open cursors. Raw
  SQL, the driver's connection, an execute wrapper, a session function, a third-party backend that handles the driver's
  objects, and any SQL from a ``connection_created`` receiver all touch it. When in doubt, it is touched.
* Nothing is reset: ``DISCARD ALL`` does not restore a new session's state, and backends remember what they have set. A
  touched session stays with its task, leaves through the public ``close``, and is closed, as in Celery. Also as
  there, django-db-geventpool gets its sessions back.
* ``CELERY_DB_REUSE_MAX`` says that tasks may inherit each other's sessions. Then a PostgreSQL session that only SQL
  has touched returns to the pool when its task ends. Receivers run again for the next task, as with Django's own pool.
* A soft time limit never replaces a touched session or ends a transaction, unless the task gets an error for it.
* As with Django's own pool, ``connection_created`` is sent whenever a task gets another session.
* With ``share_database_connections = always``, the operator vouches for the project's SQL. Only a lock on the session,
  MySQL's switch for foreign keys and the driver's object touch it then. ``connection_created`` is sent once a session.
"""

from __future__ import annotations

import functools
import importlib
import logging
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType
from typing import Any
from weakref import WeakSet

from greenworker.base.shared_flag import SharedFlag
from greenworker.errors import SettingsError
from greenworker.green.base import Backend
from greenworker.integrations.django.database_limits import database_limits, has_gevent_pool
from greenworker.integrations.django.database_pool import (
    WAIT_TIMEOUT,
    DatabasePool,
    Session,
    in_logging_handler,
    warn_from_thread,
)
from greenworker.integrations.django.database_servers import DjangoHeadroom, kept_connections
from greenworker.integrations.django.limited_connections import BY_SETTING, LimitedConnection, UnsharedConnection
from greenworker.integrations.psycopg import cancel_query
from greenworker.settings.baseline import Baseline
from greenworker.settings.kinds import ALWAYS

logger = logging.getLogger("greenworker.middleware.django_connections")  # the released name

POLL_AFTER = 0.002  # seconds of idleness after which a session's socket is checked for the server's goodbye
PING_AFTER = 1.0  # seconds of idleness after which a session is tested before it is used
MIN_STREAK = 10  # sessions in a row that the same code must touch to be reported

SERVERLESS_VENDORS = ("sqlite", "unknown")  # Django uses "unknown" if DATABASES is empty
IDLE, ACTIVE, IN_TRANSACTION, IN_ERROR = 0, 1, 2, 3  # libpq's transaction statuses

# The modules whose cursors leave nothing behind in the session: the ORM, savepoints, quoting, type look-ups, the cache,
# and tasks that join a transaction.
ORM_MODULES = frozenset(
    {
        "django.db.models.sql.compiler",
        "django.db.backends.base.base",
        "django.db.backends.postgresql.psycopg_any",
        "django.contrib.postgres.signals",
        "django.core.cache.backends.db",
        "greenworker.broker.postgresql.transactions",
    }
)
# The modules that set up all sessions alike while connecting
SETUP_MODULES = ("django.db.backends.", "django.contrib.")
# The packages that use the driver's objects without changing the session
TRUSTED_PACKAGES = (
    *("django.db.", "django.contrib.", "django_prometheus.", "celery.fixups.", "sentry_sdk."),
    LimitedConnection.__module__,
)
# What an ``ensure_connection`` may use of the driver's connection to find out whether it is alive
STATUS_ATTRIBUTES = ("closed", "broken", "open", "status", "info", "get_transaction_status")
# A backend that overrides one of these gets the driver's connection or cursor, on which its SQL cannot be seen.
DRIVER_METHODS = (
    *("get_new_connection", "_configure_connection", "_configure_timezone", "_configure_role", "create_cursor"),
    *("cursor", "_cursor", "chunked_cursor", "_prepare_cursor", "make_cursor", "make_debug_cursor"),
)
# Parts of the names of SQL functions that change the session, or read what earlier statements have left in it
SESSION_FUNCTIONS = (
    *("advisory_lock", "set_config", "nextval", "currval", "lastval", "setval", "setseed", "set_limit", "dblink_"),
    *("get_lock", "last_insert_id", "found_rows", ":=", "dbms_session"),
)
# What ties a task to its session even with ``always``. Only PostgreSQL's drivers tell whether a transaction is open.
SESSION_LOCKS = ("advisory_lock", "get_lock", "lock tables", "foreign_key_checks")
BEGINS_TRANSACTION = re.compile(r"\s*(begin|start\s+transaction)\b")
# The packages whose backends keep each task's tenant in its session
STATEFUL_BACKENDS = ("django_tenants.", "tenant_schemas.", "django_pgschemas.")


class TouchLog:
    """Finds the code that touches every session of a database, and so caps how many tasks can use it at once."""

    def __init__(self, pool: DatabasePool) -> None:
        self._pool = pool
        self._streaks: dict[str, tuple[str | None, int]] = {}  # by alias: the latest sessions' toucher, and how many
        self._logged: set[str] = set()

    def add(self, alias: str, toucher: str | None) -> None:
        """Record a session that has left a task. ``toucher`` is None if it can be shared."""
        previous, count = self._streaks.get(alias, (None, 0))
        count = count + 1 if toucher == previous else 1
        self._streaks[alias] = toucher, count
        if count == MIN_STREAK and toucher and toucher not in self._logged:
            self._logged.add(toucher)
            warn_from_thread(
                "Connections to database %r are not shared, because of %s. Each task keeps its own until it ends, so "
                "only %d can use the database at once for now. If that is too few, %s",
                alias,
                toucher,
                self._pool.limit,
                advice_for(toucher),
            )

    def touchers(self) -> dict[str, str]:
        """Return by alias what has touched all of the latest sessions, or most of those that now fill the pool."""
        streaks = tuple(self._streaks.items())
        found = {alias: by for alias, (by, count) in streaks if by and count >= MIN_STREAK}
        if self._pool.free_permits() <= 0:
            kept = Counter((each.alias, each.kept_by) for each in kept_connections(self._pool))
            found.update(pair for pair, _ in kept.most_common(1))
        return {alias: by for alias, by in found.items() if by != BY_SETTING}


def advice_for(toucher: str) -> str:
    """Return what lets more tasks use a database whose sessions ``toucher`` touches."""
    advice = "raise [worker] database_connections"
    stays_touched = (*STATEFUL_BACKENDS, *SESSION_LOCKS, "the driver's connection")
    if any(each in toucher for each in stays_touched):
        return advice
    return f"{advice}, or set share_database_connections = always if no task leaves state in its session"


def session_touchers() -> dict[str, str]:
    """Return ``TouchLog.touchers`` for this process's pool, if it has one."""
    log = getattr(getattr(sys.modules.get("django.db"), "connections", None), "greenworker_touch_log", None)
    return {} if log is None else log.touchers()


def share_connections(
    backend: Backend,
    size: int,
    children: Callable[[], int] = lambda: 0,
    timeout: float = WAIT_TIMEOUT,
    *,
    share: bool | str = True,
    reuse_max: int = 0,
    baseline: Baseline | None = None,
    is_explicit: bool = False,
    processes: int = 1,
    has_sessions: SharedFlag | None = None,
) -> DatabasePool:
    """Let all other threads share ``size`` connections to each of Django's databases, less one for each child process.

    The calling thread keeps plain connections: it runs the consumer, and must never wait. Unless ``share`` is true,
    only the limit applies, and no session is shared. It may also be ALWAYS. ``reuse_max`` is
    CELERY_DB_REUSE_MAX. Unless ``size`` ``is_explicit``, the limit can grow to the ``baseline``, and shrinks to fit a
    small server, which the worker's ``processes`` share. ``has_sessions`` is set while the pool has connections.
    """
    db = sys.modules["django.db"]
    limits = database_limits(size, baseline, is_explicit=is_explicit)

    def limit(usable: int) -> int:
        # On a full server, the extra connections that end a deadlock would be refused.
        fitting = size if is_explicit else min(size, max(usable // processes, limits.ceiling))
        return limits.usual(fitting - children())

    has_sessions = has_sessions or SharedFlag()
    pool = DatabasePool(backend, limit, limits.overflow, timeout, children=children, has_sessions=has_sessions)
    log = db.connections.greenworker_touch_log = TouchLog(pool)
    headroom = DjangoHeadroom(pool, limits.ceiling)
    main_thread = threading.get_ident()
    if share == ALWAYS:
        _send_once_per_session()

    @functools.cache
    def pooled(plain: type) -> type:
        members = {
            "__module__": plain.__module__,
            # Django sends connection_created with ``self.__class__``, and receivers subscribe to the plain class.
            "__class__": property(lambda _: plain),
            "shared_pool": pool,
            "touch_log": log,
            "headroom": headroom,
            "celery_processes": 1 if baseline is None else baseline.processes,
            "reuse_max": reuse_max,
            "trusts_sql": share == ALWAYS,
            "always_touched_by": _always_touched_by(plain, share),
        }
        return type(plain.__name__, (PooledConnection if share else UnsharedConnection, plain), members)

    load_backend = functools.cache(db.utils.load_backend)

    def create_connection(alias: str) -> Any:
        settings = db.connections.settings[alias]
        plain = load_backend(settings["ENGINE"]).DatabaseWrapper
        is_plain = plain.vendor in SERVERLESS_VENDORS or threading.get_ident() == main_thread
        return (plain if is_plain else pooled(plain))(settings, alias)

    db.connections.create_connection = create_connection
    return pool


def check_sharing(share: bool | str) -> None:
    """Raise SettingsError if ``share`` is ALWAYS, and a database's backend is known to keep state in its sessions."""
    if share != ALWAYS:
        return
    db = sys.modules["django.db"]
    for alias, settings in db.connections.settings.items():
        for cls in db.utils.load_backend(settings["ENGINE"]).DatabaseWrapper.__mro__:
            if cls.__module__.startswith(STATEFUL_BACKENDS):
                problem = (
                    f"[worker] share_database_connections = always: expected backends that leave nothing in a session, "
                    f"but database {alias!r} uses {cls.__module__}, which keeps the tenant there. Tasks would use each "
                    "other's schemas: remove the setting"
                )
                raise SettingsError([problem])


@functools.cache
def session_reused() -> Any:
    """Return the Django signal that is sent in place of ``connection_created`` when that is left out."""
    return importlib.import_module("django.dispatch").Signal()


@functools.cache
def _send_once_per_session() -> None:
    """Leave out ``connection_created`` for sessions that its receivers have already set up."""
    signal = importlib.import_module("django.db.backends.signals").connection_created
    send = signal.send

    def send_once(sender: Any, **named: Any) -> Any:
        connection = named.get("connection")
        if isinstance(connection, PooledConnection) and connection.is_set_up:
            return session_reused().send(sender, **named)
        return send(sender, **named)

    signal.send = send_once


def _always_touched_by(plain: type, share: bool | str) -> str | None:
    """Describe what touches all sessions: third-party code that handles the driver's objects."""
    if share == ALWAYS:
        return None
    methods = (vars(cls)[name] for cls in plain.__mro__ for name in DRIVER_METHODS if name in vars(cls))
    modules = (str(getattr(method, "__module__", plain.__module__)) for method in methods)
    return next((f"the backend {each}" for each in modules if not each.startswith(TRUSTED_PACKAGES)), None)


@dataclass(slots=True)
class Lease:
    """What a connection has borrowed, and what it has done with it."""

    connection: Any = None  # the driver's; Django keeps one that was closed in an atomic block until the block exits
    session: Session | None = None  # None with the backend's own pool
    is_busy: bool = False  # it is being opened or closed
    touched_by: str | None = None  # the first cause, in words for the log
    is_pinned: bool = False  # it stays until ``close``
    was_interrupted: bool = False
    only_sql: bool = True  # nothing else has touched it, so a new Django connection could take it over
    is_passed_on: bool = False  # to the next task, although it is touched


class StatusView:
    """The driver's connection as a third-party ``ensure_connection`` sees it. Using more than its status touches it."""

    def __init__(self, owner: PooledConnection) -> None:
        vars(self)["_owner"] = owner

    def __getattr__(self, name: str) -> Any:
        if name in STATUS_ATTRIBUTES:
            return getattr(self._owner._lease.connection, name)
        return getattr(self._owner.hand_over(sys._getframe(1)), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._owner.hand_over(sys._getframe(1)), name, value)


class PooledConnection(LimitedConnection):
    """A mixin for a Django backend's DatabaseWrapper."""

    touch_log: TouchLog
    reuse_max: int
    trusts_sql: bool
    always_touched_by: str | None
    can_repeat_setup = True  # cleared, for a backend's class, once the receivers' SQL has failed in a used session

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._lease = Lease()
        self._open_cursors: WeakSet[Any] = WeakSet()
        self._user: object = None  # a token that lasts from the first query until ``close``
        self._is_initialized = False
        self._is_ensuring = False  # ``ensure_connection`` is running
        self._installed_wrappers: tuple[Any, ...] = ()  # by receivers; known only with ``trusts_sql``
        super().__init__(*args, **kwargs)

    @property
    def connection(self) -> Any:
        """The driver's connection. If the project's code asks for it, the session is touched."""
        caller = sys._getframe(1)
        lease = self._lease
        if caller.f_globals.get("__name__", "").startswith(TRUSTED_PACKAGES):
            return lease.connection
        if self._is_ensuring and not lease.is_pinned:
            return None if lease.connection is None else StatusView(self)
        return self.hand_over(caller)

    @connection.setter
    def connection(self, value: Any) -> None:
        lease = self._lease
        if lease.is_busy or value is lease.connection:
            lease.connection = value
            return
        if lease.touched_by:
            self._lease = Lease()  # as in Django, it stays open: the project may have kept it
        self.discard_session()
        self._lease = Lease(value)
        if value is not None:
            self._lease.session = Session(value, self.alias, {}, None)
            self._touch(f"the use of the driver's connection in {_describe(sys._getframe(1))}")

    def hand_over(self, caller: FrameType) -> Any:
        """Return the driver's connection for the project's code, or None if Django would have none."""
        if self._user is not None and not (self._lease.is_busy or self._is_ensuring):
            PooledConnection.ensure_connection(self)  # a patch of this object may be the caller
        is_trusted_setup = self.trusts_sql and self._lease.is_busy
        if self._lease.connection is not None and not is_trusted_setup:
            self._touch(f"the use of the driver's connection in {_describe(caller)}")
        return self._lease.connection

    @property
    def kept_by(self) -> str | None:
        """What makes the session stay with its task, if anything does."""
        return self._lease.touched_by

    @property
    def is_set_up(self) -> bool:
        """Whether the receivers of ``connection_created`` have seen the session, and need not see it again."""
        session = self._lease.session
        return self.trusts_sql and session is not None and session.last_user is not None

    def _touch(self, cause: str, *, by_sql: bool = False) -> None:
        lease = self._lease
        lease.only_sql = lease.only_sql and by_sql
        lease.touched_by = lease.touched_by or cause
        # A logging handler that has skipped the queue must free its permit for the next one, or all tasks would wait.
        lease.is_pinned = lease.is_pinned or not (self._permit.for_logging and in_logging_handler())

    # --- borrowing

    def ensure_connection(self) -> None:
        """Packages such as django-dbconn-retry replace Django's with one that reads ``connection``."""
        was_ensuring, self._is_ensuring = self._is_ensuring, True
        try:
            super().ensure_connection()
        finally:
            self._is_ensuring = was_ensuring

    def _get_session(self, server: Hashable) -> None:
        self._user = self._user or object()
        while (session := self.shared_pool.take(server, self.alias)) is not None:
            if self._reuse(session):
                return
            session.close()
        self._open(Lease(is_busy=True))

    def _reuse(self, session: Session) -> bool:
        """Connect with an idle session. Return False if it is dead or does not suit this task."""
        self._lease = lease = Lease(session.connection, session, is_busy=True)
        fileno = getattr(session.connection, "fileno", None)
        idle_for = time.monotonic() - session.idle_since
        try:
            if fileno is not None and idle_for > POLL_AFTER and self.shared_pool.has_input(fileno()):
                return False
            if (fileno is None or idle_for > PING_AFTER) and not super().is_usable():
                return False
            if session.last_user is self._user:
                lease.is_busy = False
                return True
            self._open(lease)
        except (sys.modules["django.db"].Error, self.Database.Error) as exc:
            if isinstance(exc, sys.modules["django.db"].ProgrammingError):  # PREPARE, say, or CREATE TEMP TABLE
                self._stop_repeating_setup(exc)
            logger.debug("Cannot reuse a connection to database %r: %r", self.alias, exc)
            return False
        return True

    def _stop_repeating_setup(self, exc: Exception) -> None:
        if self.can_repeat_setup:
            type(self).can_repeat_setup = False
            warn_from_thread(
                "The SQL that sets up a connection to database %r failed in a connection that another task had used: "
                "%s. Each task now opens a new one, despite CELERY_DB_REUSE_MAX. To avoid that cost, make the SQL of "
                "the connection_created receivers safe to repeat",
                self.alias,
                exc,
            )

    def _open(self, lease: Lease) -> None:
        """Run Django's ``connect``, which opens a session unless ``lease`` has one."""
        self._lease = lease
        if self.always_touched_by:
            self._touch(self.always_touched_by)
        elif not self.trusts_sql and any(option.endswith("_factory") for option in self.settings_dict["OPTIONS"]):
            self._touch("the cursor or connection factory in its OPTIONS")
        earlier_wrappers = tuple(self.execute_wrappers)
        was_ensuring, self._is_ensuring = self._is_ensuring, False  # receivers get the driver's own object
        try:
            super()._get_session(self._permit.holders[self])
        finally:
            self._is_ensuring = was_ensuring
        if lease.session is not None:
            if self.trusts_sql:
                self._carry_wrappers(lease.session, earlier_wrappers)
            lease.session.last_user = self._user
        lease.is_busy = False

    def _carry_wrappers(self, session: Session, earlier: tuple[Any, ...]) -> None:
        """Give this connection the execute wrappers that receivers installed when ``session`` was opened."""
        if session.last_user is None:
            installed = tuple(each for each in self.execute_wrappers if each not in earlier)
            self._installed_wrappers = installed or self._installed_wrappers  # a receiver may skip what is there
            session.execute_wrappers = self._installed_wrappers
        elif not self._installed_wrappers:
            self._installed_wrappers = session.execute_wrappers
            # In front, because the end of an ``execute_wrapper`` block removes the last one.
            self.execute_wrappers[:0] = [each for each in session.execute_wrappers if each not in earlier]

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        lease = self._lease
        if getattr(self, "pool", None) or not lease.is_busy:  # from the backend's pool, or an extra one for the project
            return super().get_new_connection(conn_params)
        if lease.session is None:
            address = _address(conn_params)  # first, because some backends remove what they use
            connection = super().get_new_connection(conn_params)
            lease.session = Session(connection, self.alias, address, getattr(self, "isolation_level", None))
        elif lease.session.address != _address(conn_params):
            raise sys.modules["django.db"].InterfaceError("the idle session leads elsewhere")  # ``_reuse`` catches it
        elif self.vendor == "postgresql":
            self.isolation_level = lease.session.isolation_level
        return lease.session.connection

    def init_connection_state(self) -> None:
        """Run once for each session, and once for each connection. With MySQL it costs a round trip."""
        session = self._lease.session
        if self.vendor == "postgresql" and self._lease.is_busy and (session is None or session.last_user is None):
            self._wait_for_server()
        if session is None or session.last_user is None or not self._is_initialized:
            super().init_connection_state()
            self._is_initialized = True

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
        return self._track(super().cursor(), sys._getframe(1))

    def chunked_cursor(self) -> Any:
        return self._track(super().chunked_cursor(), sys._getframe(1))

    @contextmanager
    def temporary_connection(self) -> Iterator[Any]:
        caller = sys._getframe(2)  # past contextlib
        if self._user is not None:
            self.ensure_connection()  # or Django would close it afterwards, as if the task had had none
        with super().temporary_connection() as cursor:
            if not (self.trusts_sql or caller.f_globals.get("__name__", "").startswith(SETUP_MODULES)):
                self._touch(f"raw SQL in {_describe(caller)}", by_sql=True)
            yield cursor

    def _track(self, cursor: Any, caller: FrameType) -> Any:
        module = caller.f_globals.get("__name__", "")
        if self._lease.is_busy:
            if not (self.trusts_sql or module.startswith(SETUP_MODULES)):
                self._touch(f"SQL while connecting, from {_describe(caller)}", by_sql=self.can_repeat_setup)
            return cursor
        if not (self.trusts_sql or module in ORM_MODULES):
            self._touch(f"raw SQL in {_describe(caller)}", by_sql=True)
        if cursor not in self._open_cursors:  # ``chunked_cursor`` may have called ``cursor``
            self._open_cursors.add(cursor)
            # Not an execute wrapper of our own: projects test, replace and pop that list.
            cursor.execute = functools.partial(self._execute, cursor.execute)
            cursor.executemany = functools.partial(self._execute, cursor.executemany)
            cursor.close = functools.partial(self._close_cursor, cursor)
            if self.trusts_sql:
                cursor.callproc = functools.partial(self._call_procedure, cursor.callproc)
        return cursor

    def _close_cursor(self, cursor: Any) -> None:
        del cursor.execute, cursor.executemany, cursor.close  # reference cycles, which would keep the rows in memory
        if self.trusts_sql:
            del cursor.callproc
        cursor.close()
        if cursor in self._open_cursors:
            self._open_cursors.remove(cursor)
            if self.shared_pool.permit is self._permit:  # the garbage collector closes abandoned iterators anywhere
                self._give_back()

    def _call_procedure(self, callproc: Callable[..., Any], procname: Any, *args: Any, **kwargs: Any) -> Any:
        return self._execute(callproc, procname, *args, **kwargs)

    def _execute(self, execute: Callable[..., Any], sql: Any, *args: Any, **kwargs: Any) -> Any:
        if self.execute_wrappers and not self.trusts_sql:
            wrapper = self.execute_wrappers[0]
            wrapper = wrapper if hasattr(wrapper, "__qualname__") else type(wrapper)
            self._touch(f"the execute wrapper {wrapper.__module__}.{wrapper.__qualname__}")
        elif not self._lease.is_pinned:
            self._check_sql(str(sql).lower())
        try:
            return execute(sql, *args, **kwargs)
        except BaseException as exc:
            if not isinstance(exc, Exception) or self._status() == ACTIVE:  # a time limit, for one
                self._cancel_query()
            raise

    def _check_sql(self, text: str) -> None:
        for name in SESSION_LOCKS if self.trusts_sql else SESSION_FUNCTIONS:
            if name in text:
                self._touch(f"a query with {name!r} in it, from {_describe(sys._getframe())}", by_sql=True)
        if self.trusts_sql and self.vendor != "postgresql" and BEGINS_TRANSACTION.match(text):
            self._touch(f"a transaction that SQL has begun in {_describe(sys._getframe())}", by_sql=True)

    def _status(self) -> int | None:
        """Return PostgreSQL's transaction status, if the driver has one."""
        return getattr(getattr(self._lease.connection, "info", None), "transaction_status", None)

    def _cancel_query(self) -> None:
        """Stop an interrupted query, and read its reply. If that fails, the session's next use raises an error."""
        connection, self._lease.was_interrupted = self._lease.connection, True
        if not hasattr(connection, "pgconn"):  # psycopg 3; with the other drivers, the call has ended
            return
        try:
            cancel_query(connection)
        except self.Database.Error as exc:
            logger.warning("Cannot cancel an interrupted query on database %r: %s", self.alias, exc)

    def commit(self) -> None:
        if self._lease.was_interrupted and self._status() == IN_ERROR:  # PostgreSQL would roll back without a word
            raise sys.modules["django.db"].OperationalError(
                "cannot commit: a time limit has interrupted a query, which aborts its transaction. To keep the "
                "earlier changes, put that query in an atomic block of its own, and catch the limit outside it."
            )
        super().commit()

    # --- returning

    def set_autocommit(self, *args: Any, **kwargs: Any) -> None:
        super().set_autocommit(*args, **kwargs)
        self._give_back()

    def _set_autocommit(self, autocommit: bool) -> None:
        lease = self._lease
        is_unchanged = lease.is_busy and self.vendor == "postgresql" and lease.connection.autocommit == autocommit
        if not is_unchanged:  # even then psycopg 3 would take 20 us
            super()._set_autocommit(autocommit)

    def run_and_clear_commit_hooks(self) -> None:
        hooks, self.run_on_commit = self.run_on_commit, []  # type: ignore[has-type]
        self._give_back()  # hooks often make HTTP calls
        self.run_on_commit = hooks
        super().run_and_clear_commit_hooks()

    def _give_back(self) -> None:
        """Return the session, unless the task could notice."""
        lease = self._lease
        in_use = lease.is_busy or lease.is_pinned or self._open_cursors or self.in_atomic_block or not self.autocommit
        if lease.connection is None or in_use:
            return
        if self.trusts_sql and self._status() in (IN_TRANSACTION, IN_ERROR):  # after a raw BEGIN
            return
        if lease.touched_by:
            self.close()
        else:
            self._close()

    def on_task_end(self) -> None:
        """Note that the next ``close`` is the worker's. The project's own always ends a touched session."""
        lease = self._lease
        if lease.touched_by and lease.only_sql and lease.session is not None and self.vendor == "postgresql":
            lease.session.raw_uses += 1
            lease.is_passed_on = lease.session.raw_uses < self.reuse_max

    def close(self) -> None:
        self._user, self._permit.first_used_at = None, 0.0
        super().close()

    def _close(self) -> None:
        lease = self._lease
        lease.is_busy = True
        self.touch_log.add(self.alias, lease.touched_by)
        try:
            if not self._can_share():
                if lease.session is not None:
                    super()._close()
                    lease.session = None
                elif has_gevent_pool(self.settings_dict) and self._status() == IDLE and not lease.was_interrupted:
                    super()._close()  # into its pool, as in Celery
            elif lease.session is None:
                super()._close()  # into the backend's pool
                lease.connection = None
            else:
                session, lease.session, lease.connection = lease.session, None, None
                self.shared_pool.put(self._permit.holders.pop(self), session)
        finally:
            self.discard_session()

    def _can_share(self) -> bool:
        lease = self._lease
        is_private = lease.touched_by and not lease.is_passed_on
        if is_private or lease.was_interrupted or self.errors_occurred or lease.connection is None:
            return False
        is_idle = self.vendor != "postgresql" or self._status() == IDLE
        return is_idle and self.autocommit and not self.in_atomic_block and not self._open_cursors

    def discard_session(self) -> None:
        lease = self._lease
        connection, lease.is_busy = lease.connection, True
        try:
            if lease.session is not None:
                lease.session.close()
            elif connection is not None and has_gevent_pool(self.settings_dict):
                connection.close()
                self.pool.put(connection)  # its backend would drop it, and never wake those that wait for one
            elif connection is not None and getattr(self, "pool", None):
                connection.close()
                super()._close()  # the backend's pool replaces it
        finally:
            self._lease = Lease(connection if self.in_atomic_block else None)
            self._open_cursors.clear()
            self._release_permit(has_closed=connection is not None)


def _describe(frame: FrameType) -> str:
    """Name the innermost line on the stack that is neither Django's nor ours, and so probably the project's."""
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(("django.", __name__)):
        frame = frame.f_back
    code = frame.f_code
    return f"{frame.f_globals.get('__name__')}.{code.co_qualname} ({code.co_filename}:{frame.f_lineno})"


def _address(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parameters that say where a session leads. Passwords may be tokens, and classes made for each call."""
    return {name: value for name, value in parameters.items() if isinstance(value, str | int) and name != "password"}
