"""Makes Django's database connections borrow a session from the worker's pool, for one query or one transaction.

Rules:

* A session is only shared while it is untouched, and only outside transactions and open cursors. The ORM's queries do
  not touch it. Raw SQL, the driver's connection, an execute wrapper, a session function, a third-party backend that
  handles the driver's objects, and any SQL from a ``connection_created`` receiver all do. When in doubt, it is touched.
* Nothing is reset: ``DISCARD ALL`` does not restore a new session's state, and backends remember what they have set. A
  touched session stays with its task until Django's public ``close``. As under Celery, it is then closed, or goes back
  to django-db-geventpool.
* ``CELERY_DB_REUSE_MAX`` says that tasks may inherit each other's sessions. Then a PostgreSQL session that only SQL
  has touched returns to the pool when its task ends. Receivers run again for the next task, as with Django's own pool.
* A soft time limit never replaces a touched session or ends a transaction, unless the task gets an error for it.
* A query that would read another task's ``lastval()`` or the like is refused (``session_values``).
* As with Django's own pool, ``connection_created`` is sent whenever a task gets another session.
* With ``share_database_connections = always``, the operator vouches for the project's SQL. Only a lock on the session,
  MySQL's switch for foreign keys and the driver's object touch it then. ``connection_created`` is sent once a session.
  The code calls this mode ``trusts_sql``.

A task *looks connected* from its first query until ``close``, although it has no session between queries. For that time
its connection has a unique *token*. A session remembers the token for which it was last set up, or None if it is new.
"""

from __future__ import annotations

import functools
import logging
import re
import sys
import time
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType
from typing import Any
from weakref import WeakSet

from greenworker.integrations.django.database_limits import has_gevent_pool
from greenworker.integrations.django.database_pool import in_logging_handler, warn_from_thread
from greenworker.integrations.django.limited_connections import SHARING_IS_OFF, LimitedConnection
from greenworker.integrations.django.session_values import Trail, ValueReaders
from greenworker.integrations.django.sessions import Session
from greenworker.integrations.django.touches import (
    ALWAYS_TOUCHING_SQL,
    DJANGO_SETUP_MODULES,
    NON_TOUCHING_PACKAGES,
    ORM_MODULES,
    STATUS_ATTRIBUTES,
    TOUCHING_SQL,
    TouchLog,
)
from greenworker.integrations.psycopg import cancel_query

logger = logging.getLogger(__name__)

POLL_AFTER = 0.002  # seconds of idleness after which we check whether the server has closed a session's socket
PING_AFTER = 1.0  # seconds of idleness after which a session is tested with a query before it is used

# These are the transaction statuses of libpq, PostgreSQL's client library.
STATUS_IDLE = 0  # There is no query and no transaction.
STATUS_QUERY_RUNNING = 1
STATUS_IN_TRANSACTION = 2
STATUS_TRANSACTION_FAILED = 3  # It can only be rolled back.

BEGINS_TRANSACTION = re.compile(r"\s*(begin|start\s+transaction)\b")


@dataclass(slots=True)
class Lease:
    """The session that a connection has borrowed, and what the task has done with it. It is empty between queries."""

    driver_connection: Any = None
    session: Session | None = None  # This is None if the driver's connection comes from the project's own pool.
    is_opening_or_closing: bool = False  # Calls now come from Django's set-up or clean-up, not from the task's queries.
    touched_by: str | None = None  # the first cause, in words for the log
    is_pinned: bool = False  # The session stays with the task until ``close``.
    was_interrupted: bool = False  # A time limit or a kill has interrupted a query.
    # These two serve CELERY_DB_REUSE_MAX, with which the next task may inherit a session that only SQL has touched.
    is_touched_only_by_sql: bool = True
    next_task_may_inherit: bool = False


class StatusView:
    """Stands in for the driver's connection while a third-party ``ensure_connection`` runs.

    Such code reads ``self.connection.closed`` before each query, which must not touch the session. Any use beyond the
    status is passed on to the real object, and does touch it.
    """

    def __init__(self, owner: PooledConnection) -> None:
        vars(self)["_owner"] = owner  # A normal assignment would go through ``__setattr__`` below.

    def __getattr__(self, name: str) -> Any:
        if name in STATUS_ATTRIBUTES:
            driver_connection = self._owner._lease.driver_connection
        else:
            driver_connection = self._owner.touch_and_hand_over(caller=sys._getframe(1))
        return getattr(driver_connection, name)

    def __setattr__(self, name: str, value: Any) -> None:
        driver_connection = self._owner.touch_and_hand_over(caller=sys._getframe(1))
        setattr(driver_connection, name, value)


class PooledConnection(LimitedConnection):
    """A mixin for a backend's DatabaseWrapper. To the task, it looks connected from its first query until ``close``.

    In fact it gives its session back after each query or transaction. Django then finds that ``connection`` is None,
    and calls ``connect`` for the next query, which borrows a session again.
    """

    # ``share_connections`` sets these five on the class.
    touch_log: TouchLog
    value_readers: ValueReaders
    reuse_max: int  # CELERY_DB_REUSE_MAX
    trusts_sql: bool  # The operator has set ``share_database_connections = always``.
    always_touched_by: str | None  # names a third-party backend whose SQL we cannot see

    # This becomes False for the whole class once a receiver's SQL has failed in a session that was already set up.
    receivers_can_run_twice = True

    run_on_commit: list[Any]  # Django keeps the ``on_commit`` hooks here.

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._lease = Lease()
        self._open_cursors: WeakSet[Any] = WeakSet()
        # This is a unique object while the task believes that it is connected, and otherwise None. A session remembers
        # the token of its last user, so a task that gets the same session again can skip the set-up.
        self._connected_token: object = None
        self._trail = Trail()
        self._needs_own_session = False  # An idle session will do only if this task has had it last.
        self._has_run_django_setup = False  # Django's ``init_connection_state`` has run for this connection.
        self._in_ensure_connection = False
        self._receiver_wrappers: tuple[Any, ...] = ()  # the execute wrappers that receivers have installed
        super().__init__(*args, **kwargs)

    @property
    def connection(self) -> Any:
        """The driver's connection. If the project's code asks for it, the session is touched."""
        caller = sys._getframe(1)
        caller_module = caller.f_globals.get("__name__", "")
        lease = self._lease
        if caller_module.startswith(NON_TOUCHING_PACKAGES):
            return lease.driver_connection
        if self._in_ensure_connection and not lease.is_pinned:
            # The caller is a third-party ``ensure_connection``, which usually only checks that the session is alive.
            if lease.driver_connection is None:
                return None
            return StatusView(self)
        return self.touch_and_hand_over(caller)

    @connection.setter
    def connection(self, value: Any) -> None:
        lease = self._lease
        if lease.is_opening_or_closing or value is lease.driver_connection:  # This is Django's ordinary work.
            lease.driver_connection = value
            return
        # Other code replaces the session, as with ``connection.connection = None`` to force a reconnect.
        if lease.touched_by:
            # The project may still hold the old session, and Django would leave it open. So we forget it here, and
            # ``discard_session`` only releases the permit.
            self._lease = Lease()
        self.discard_session()
        self._lease = Lease(driver_connection=value)
        if value is not None:  # The project has opened this session itself, so it is never shared.
            # Only reuse needs the address and the isolation level.
            self._lease.session = Session(value, self.alias, address={}, isolation_level=None)
            self._touch(f"the use of the driver's connection in {_project_line(sys._getframe(1))}")

    def touch_and_hand_over(self, caller: FrameType) -> Any:
        """Give the driver's connection to the project's code, and touch it. Return None if Django would have none."""
        looks_connected = self._connected_token is not None  # The task has connected, and has not closed since.
        is_connecting = self._lease.is_opening_or_closing or self._in_ensure_connection
        if looks_connected and not is_connecting:
            # The session may have been given back, so borrow one. We call the method through the class, because the
            # caller may be a patched ``self.ensure_connection``, which would recurse.
            # We cannot see the SQL that follows, which may ask for the id of a row that the task has inserted.
            self._needs_own_session = self._trail.has_inserted
            try:
                PooledConnection.ensure_connection(self)
            finally:
                self._needs_own_session = False
        lease = self._lease
        # While a session opens, the project's code runs only as a receiver of ``connection_created``. If the project
        # trusts its SQL, such a receiver sets up each session alike, so other tasks may still have this one.
        is_trusted_receiver = self.trusts_sql and lease.is_opening_or_closing
        if lease.driver_connection is not None and not is_trusted_receiver:
            self._touch(f"the use of the driver's connection in {_project_line(caller)}")
        return lease.driver_connection

    @property
    def keeps_session_because(self) -> str | None:
        """What makes the session stay with its task, if anything does."""
        return self._lease.touched_by

    @property
    def can_skip_receivers(self) -> bool:
        """Whether the receivers need not run. With ``trusts_sql``, they run only for a session's first task."""
        session = self._lease.session
        return self.trusts_sql and session is not None and session.set_up_for_token is not None

    def _touch(self, cause: str, *, by_sql: bool = False) -> None:
        """Note that the session may now hold state of this task, so that other tasks must not get it.

        ``by_sql`` marks the only kind of cause after which CELERY_DB_REUSE_MAX still lets the next task inherit it.
        """
        lease = self._lease
        if not by_sql:
            lease.is_touched_only_by_sql = False
        if not lease.touched_by:
            lease.touched_by = cause
        if not lease.is_pinned:
            # A logging handler gets its permit above the limit. If its task kept that permit, the next log call would
            # block all tasks. So a handler's session is not pinned, but closed after the query.
            is_for_log_handler = self._permit.is_for_log_handler and in_logging_handler()
            lease.is_pinned = not is_for_log_handler

    # --- borrowing

    def ensure_connection(self) -> None:
        """Run Django's method, and let the ``connection`` property know that it is running.

        Some packages replace Django's method with one that reads ``connection``, which would touch every session.
        One is https://github.com/jdelic/django-dbconn-retry, in ``django_dbconn_retry/apps.py``.
        """
        was_in_ensure_connection = self._in_ensure_connection
        self._in_ensure_connection = True
        try:
            super().ensure_connection()
        finally:
            self._in_ensure_connection = was_in_ensure_connection

    def _get_session(self, server: Hashable) -> None:
        """Borrow an idle session that works, or else open a new one. The permit has been acquired."""
        if self._connected_token is None:  # This is the first query, or the first since ``close``.
            self._connected_token = object()
            self._trail = Trail()
        reader = self.value_readers.cause_for_current_task() if self.value_readers.causes else None
        while True:
            session = self.shared_pool.sessions.take(server, self.alias)
            if session is None:
                break
            if (reader or self._needs_own_session) and not self._has_had_last(session):
                session.close()  # to make room for a new one
                session = None
                break
            if self._try_to_reuse(session):
                break
            session.close()
        if session is None:
            self._run_django_connect(Lease(is_opening_or_closing=True))
        self._trail.session = self._lease.session
        if reader:
            self._touch(reader)

    def _has_had_last(self, session: Session) -> bool:
        """Return whether the task's latest query ran in this session, and no other task has had it since."""
        return session.set_up_for_token is self._connected_token and session is self._trail.session

    def _try_to_reuse(self, session: Session) -> bool:
        """Connect with an idle session. Return False if it is dead or does not suit this task."""
        lease = Lease(session.driver_connection, session, is_opening_or_closing=True)
        self._lease = lease
        get_socket = getattr(session.driver_connection, "fileno", None)  # Not every driver shows its socket.
        idle_for = time.monotonic() - session.idle_since
        try:
            # Polling the socket is cheap: an idle session only has input if the server has closed it.
            if get_socket is not None and idle_for > POLL_AFTER:
                is_closed_by_server = self.shared_pool.sessions.has_input(get_socket())
                if is_closed_by_server:
                    return False
            # A ping costs a round trip, but also finds a connection that was lost without notice.
            needs_ping = get_socket is None or idle_for > PING_AFTER
            if needs_ping and not super().is_usable():
                return False
            # If this task had the session last, it is still set up.
            if session.set_up_for_token is self._connected_token:
                lease.is_opening_or_closing = False
                if session is not self._trail.session:  # The task has used another one meanwhile.
                    self._trail.change_session(is_used=True)
                return True
            self._run_django_connect(lease)
        except (sys.modules["django.db"].Error, self.Database.Error) as exc:  # ``Database`` is the driver's module.
            if isinstance(exc, sys.modules["django.db"].ProgrammingError):
                # A receiver's SQL cannot run twice in one session, as with PREPARE or CREATE TEMP TABLE.
                self._stop_repeating_setup(exc)
            logger.debug("Cannot reuse a connection to database %r: %r", self.alias, exc)
            return False
        return True

    def _stop_repeating_setup(self, exc: Exception) -> None:
        """Stop passing sessions on to other tasks if a receiver has run SQL in them, and log that once."""
        if self.receivers_can_run_twice:
            type(self).receivers_can_run_twice = False
            warn_from_thread(
                "The SQL that sets up a connection to database %r failed in a connection that another task had used: "
                "%s. Each task now opens a new one, despite CELERY_DB_REUSE_MAX or CONN_MAX_AGE. To avoid that cost, "
                "make the SQL of the connection_created receivers safe to repeat",
                self.alias,
                exc,
            )

    def _run_django_connect(self, lease: Lease) -> None:
        """Run Django's ``connect``. It calls our ``get_new_connection``, sets the session up, and calls receivers."""
        self._lease = lease
        # Each connection from the project's own pool may have served another task. Reading ``pool`` creates Django's,
        # which must wait until ``connect`` has checked the option.
        has_own_pool = self.settings_dict["OPTIONS"].get("pool") or getattr(self, "pool", None)
        self._trail.change_session(is_used=lease.session is not None or bool(has_own_pool))
        if self.always_touched_by:
            self._touch(self.always_touched_by)
        elif not self.trusts_sql:
            # A custom ``cursor_factory`` or ``connection_factory`` can run SQL that we do not see.
            has_factory = any(option.endswith("_factory") for option in self.settings_dict["OPTIONS"])
            if has_factory:
                self._touch("the cursor or connection factory in its OPTIONS")

        wrappers_before = tuple(self.execute_wrappers)
        server = self._permit.server_by_holder[self]
        was_in_ensure_connection = self._in_ensure_connection
        self._in_ensure_connection = False  # Receivers must get the driver's real connection, and not a StatusView.
        try:
            super()._get_session(server)  # This calls Django's ``connect``, which sends ``connection_created``.
        finally:
            self._in_ensure_connection = was_in_ensure_connection

        if lease.session is not None:
            if self.trusts_sql:
                self._carry_wrappers(lease.session, wrappers_before)
            lease.session.set_up_for_token = self._connected_token
        lease.is_opening_or_closing = False

    def _carry_wrappers(self, session: Session, wrappers_before: tuple[Any, ...]) -> None:
        """Pass the execute wrappers that receivers have installed on to each connection that borrows the session.

        A receiver may call ``connection.execute_wrappers.append(log_query)``, which changes only one task's connection.
        With ``trusts_sql``, receivers run only once for each session, so later tasks would lack that wrapper.
        """
        receivers_have_just_run = session.set_up_for_token is None
        if receivers_have_just_run:
            added = tuple(wrapper for wrapper in self.execute_wrappers if wrapper not in wrappers_before)
            if added:  # A receiver may add nothing if this connection has its wrapper from an earlier session.
                self._receiver_wrappers = added
            session.execute_wrappers = self._receiver_wrappers
        elif not self._receiver_wrappers:  # Another task has set the session up, and we have no such wrappers yet.
            self._receiver_wrappers = session.execute_wrappers
            missing = [wrapper for wrapper in session.execute_wrappers if wrapper not in wrappers_before]
            # Insert them at the front. The task may be inside ``with connection.execute_wrapper(...)``, which removes
            # the last entry when it ends.
            self.execute_wrappers[:0] = missing

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Give Django's ``connect`` the session that has been borrowed, or open one if there was none to borrow."""
        lease = self._lease
        own_pool = getattr(self, "pool", None)
        is_called_by_project = not lease.is_opening_or_closing  # It wants an extra session, which we do not manage.
        if own_pool or is_called_by_project:
            return super().get_new_connection(conn_params)

        address = _address(conn_params)  # This comes first, because some backends remove the parameters that they use.
        if lease.session is None:
            driver_connection = super().get_new_connection(conn_params)
            isolation_level = getattr(self, "isolation_level", None)
            lease.session = Session(driver_connection, self.alias, address, isolation_level)
        elif lease.session.address != address:
            # The project has changed the settings, perhaps to another tenant's database. ``_try_to_reuse`` catches this
            # error, and the next idle session is tried.
            raise sys.modules["django.db"].InterfaceError("the idle session leads elsewhere")
        elif self.vendor == "postgresql":
            # The backend's own ``get_new_connection``, which we skip, would have set this attribute.
            self.isolation_level = lease.session.isolation_level
        return lease.session.driver_connection

    def init_connection_state(self) -> None:
        """Run Django's set-up only if the session or this connection is new. With MySQL it costs a round trip."""
        session = self._lease.session
        # We keep no record of the sessions in a project's own pool, so any of those may be new.
        may_be_new_session = session is None or session.set_up_for_token is None
        # The probe commits, so it must not run if the project calls this method later, perhaps in a transaction.
        if may_be_new_session and self.vendor == "postgresql" and self._lease.is_opening_or_closing:
            self._probe_server()
        if may_be_new_session or not self._has_run_django_setup:
            super().init_connection_state()
            self._has_run_django_setup = True

    def get_autocommit(self) -> bool:
        if self._lease.driver_connection is None and self.settings_dict["AUTOCOMMIT"]:
            # Django would borrow a session just to answer. ``transaction.on_commit`` asks without running a query, so
            # nothing would give that session back.
            return True
        return bool(super().get_autocommit())

    def is_usable(self) -> bool:
        """Test the session. If the task looks connected but has given its session back, borrow one for the test."""
        has_given_back = self._connected_token is not None and self._lease.driver_connection is None
        if not has_given_back:
            return bool(super().is_usable())
        try:
            self.ensure_connection()
            return bool(super().is_usable())
        except sys.modules["django.db"].Error:  # Django's method never raises either.
            return False
        finally:
            self._give_back_if_idle()

    # --- using

    def cursor(self) -> Any:
        return self._track_cursor(super().cursor(), caller=sys._getframe(1))

    def chunked_cursor(self) -> Any:
        return self._track_cursor(super().chunked_cursor(), caller=sys._getframe(1))

    @contextmanager
    def temporary_connection(self) -> Iterator[Any]:
        """Yield a cursor, and touch the session if it is for the project's raw SQL.

        ``cursor`` usually tells that from its caller, but here its caller is always Django's ``temporary_connection``.
        """
        caller = sys._getframe(2)  # Frame 1 is contextlib's ``__enter__``.
        caller_module = caller.f_globals.get("__name__", "")
        looks_connected = self._connected_token is not None
        if looks_connected:
            # If Django finds no session, it closes the connection afterwards, which the task does not expect.
            self.ensure_connection()
        with super().temporary_connection() as cursor:
            is_called_by_django = caller_module.startswith(DJANGO_SETUP_MODULES)  # as to read the server's version
            if not self.trusts_sql and not is_called_by_django:
                self._touch(f"raw SQL in {_project_line(caller)}", by_sql=True)
            yield cursor

    def _track_cursor(self, cursor: Any, caller: FrameType) -> Any:
        """Touch the session if a new cursor is for raw SQL. Hook into the cursor to see its queries and its close."""
        caller_module = caller.f_globals.get("__name__", "")
        if self._lease.is_opening_or_closing:  # The caller is Django's own set-up, or a receiver.
            if not self.trusts_sql and not caller_module.startswith(DJANGO_SETUP_MODULES):
                # With ``by_sql``, the next task may inherit the session, and the receiver runs in it again. We allow
                # that until a receiver has failed on such a second run.
                self._touch(f"SQL while connecting, from {_project_line(caller)}", by_sql=self.receivers_can_run_twice)
            return cursor  # It needs no hooks, because a session is never given back during its set-up.
        if not self.trusts_sql and caller_module not in ORM_MODULES:
            self._touch(f"raw SQL in {_project_line(caller)}", by_sql=True)
        if cursor in self._open_cursors:  # Django's ``chunked_cursor`` has called ``cursor``, which has tracked it.
            return cursor
        self._open_cursors.add(cursor)
        # Django's ``execute_wrappers`` would be the obvious hook, but projects test, replace and pop that list.
        cursor.execute = functools.partial(self._execute, cursor.execute)
        cursor.executemany = functools.partial(self._execute, cursor.executemany)
        cursor.close = functools.partial(self._close_cursor, cursor)
        if self.trusts_sql:  # Otherwise this needs no check: only raw cursors call procedures, and they touch anyway.
            cursor.callproc = functools.partial(self._call_procedure, cursor.callproc)
        return cursor

    def _close_cursor(self, cursor: Any) -> None:
        """Close a cursor that has our hooks, and give the session back if nothing else needs it."""
        # Removing our hooks uncovers the cursor's own methods. It also breaks the reference cycles that they form,
        # which would keep the rows in memory.
        del cursor.execute, cursor.executemany, cursor.close
        if self.trusts_sql:
            del cursor.callproc
        cursor.close()
        if cursor in self._open_cursors:  # If not, its lease has ended already.
            self._open_cursors.remove(cursor)
            # The garbage collector may close the cursor of an abandoned ``QuerySet.iterator()`` in any thread.
            is_own_thread = self.shared_pool.current_thread_permit is self._permit
            if is_own_thread:
                self._give_back_if_idle()

    def _call_procedure(self, callproc: Callable[..., Any], procname: Any, *args: Any, **kwargs: Any) -> Any:
        """Check a procedure's name like a query. This signature lets callers pass ``procname`` as a keyword."""
        return self._execute(callproc, procname, *args, **kwargs)

    def _execute(self, execute: Callable[..., Any], sql: Any, *args: Any, **kwargs: Any) -> Any:
        """Run a query with the cursor's original method, after checking whether it touches the session."""
        text = str(sql).lower()
        if self._trail.add(text):
            self._check_session_value(text)
        if self.execute_wrappers and not self.trusts_sql:
            # A wrapper can change the SQL after we have checked it.
            wrapper = self.execute_wrappers[0]  # One is enough to name in the log.
            if not hasattr(wrapper, "__qualname__"):  # It is a callable object, so the log names its class.
                wrapper = type(wrapper)
            self._touch(f"the execute wrapper {wrapper.__module__}.{wrapper.__qualname__}")
        elif not self._lease.is_pinned:
            self._touch_if_stateful(text)
        try:
            return execute(sql, *args, **kwargs)
        except BaseException as exc:
            # A kill raises a BaseException. A soft time limit raises an ordinary Exception, as a failed query does, but
            # leaves the query running on the server.
            is_killed = not isinstance(exc, Exception)
            if is_killed or self._transaction_status() == STATUS_QUERY_RUNNING:
                self._cancel_query()
            raise

    def _check_session_value(self, text: str) -> None:
        """Raise if a query would read another task's value. Let later runs of this task keep a session of their own."""
        place = _project_line(sys._getframe())
        self.value_readers.add_current_task(place)
        self._trail.check(text, place)

    def _touch_if_stateful(self, text: str) -> None:
        """Touch the session if a query, given in lower case, leaves state in it, as ``pg_advisory_lock(1)`` does."""
        touching_names = ALWAYS_TOUCHING_SQL if self.trusts_sql else TOUCHING_SQL
        for name in touching_names:
            if name in text:
                self._touch(f"a query with {name!r} in it, from {_project_line(sys._getframe())}", by_sql=True)
        # Django does not know of a raw BEGIN. PostgreSQL's drivers report it, but for the others we must read the SQL.
        # Without ``trusts_sql``, any raw SQL has touched the session already.
        if self.trusts_sql and self.vendor != "postgresql" and BEGINS_TRANSACTION.match(text):
            self._touch(f"a transaction that SQL has begun in {_project_line(sys._getframe())}", by_sql=True)

    def _transaction_status(self) -> int | None:
        """Return PostgreSQL's transaction status, or None with another driver or without a session."""
        info = getattr(self._lease.driver_connection, "info", None)
        return getattr(info, "transaction_status", None)

    def _cancel_query(self) -> None:
        """Stop an interrupted query, and read its reply. If that fails, the session's next use raises an error."""
        self._lease.was_interrupted = True
        driver_connection = self._lease.driver_connection
        is_psycopg3 = hasattr(driver_connection, "pgconn")
        if not is_psycopg3:  # With the other drivers, the query has already ended when the exception gets here.
            return
        try:
            cancel_query(driver_connection)
        except self.Database.Error as exc:
            logger.warning("Cannot cancel an interrupted query on database %r: %s", self.alias, exc)

    def commit(self) -> None:
        # PostgreSQL turns the COMMIT of a failed transaction into a rollback, and reports no error.
        if self._lease.was_interrupted and self._transaction_status() == STATUS_TRANSACTION_FAILED:
            raise sys.modules["django.db"].OperationalError(
                "cannot commit: a time limit has interrupted a query, which aborts its transaction. To keep the "
                "earlier changes, put that query in an atomic block of its own, and catch the limit outside it."
            )
        super().commit()

    # --- returning

    def set_autocommit(self, *args: Any, **kwargs: Any) -> None:
        """Give the session back after a transaction. Django turns autocommit on when the outermost ``atomic`` ends."""
        super().set_autocommit(*args, **kwargs)
        self._give_back_if_idle()

    def _set_autocommit(self, autocommit: bool) -> None:
        """Skip the driver's call if a borrowed session has the right mode. psycopg 3 would take 20 microseconds."""
        lease = self._lease
        is_connecting_to_postgresql = lease.is_opening_or_closing and self.vendor == "postgresql"
        if is_connecting_to_postgresql and lease.driver_connection.autocommit == autocommit:
            return
        super()._set_autocommit(autocommit)

    def run_and_clear_commit_hooks(self) -> None:
        """Give the session back before the ``on_commit`` hooks run, because they often make slow HTTP calls."""
        # The hooks are set aside meanwhile: giving back may call Django's ``close``, which would drop them.
        hooks = self.run_on_commit
        self.run_on_commit = []
        self._give_back_if_idle()
        self.run_on_commit = hooks
        super().run_and_clear_commit_hooks()

    def _give_back_if_idle(self) -> None:
        """Return the session to the pool, unless the task could notice that."""
        lease = self._lease
        if lease.driver_connection is None or lease.is_opening_or_closing or lease.is_pinned:
            return
        is_in_transaction = self.in_atomic_block or not self.autocommit
        if self._open_cursors or is_in_transaction:
            return
        # Trusted raw SQL may have sent a BEGIN that Django does not know of.
        if self.trusts_sql and self._transaction_status() in (STATUS_IN_TRANSACTION, STATUS_TRANSACTION_FAILED):
            return
        if lease.touched_by:
            # Touched but not pinned means that a logging handler has used it. We call the public ``close``, which a
            # backend may override to forget what it has set in the session, such as a tenant's schema.
            self.close()
        else:
            self._close()  # Unlike after ``close``, the task still looks connected.

    def on_task_end(self) -> None:
        """Decide whether the next task may inherit a touched session, as CELERY_DB_REUSE_MAX allows.

        The worker calls this just before it calls ``close``. A touched session that the project itself closes is
        never inherited.
        """
        lease = self._lease
        if lease.session is None:
            return
        if self.vendor != "postgresql":  # Only there can we see whether raw SQL has left a transaction open.
            return
        if lease.touched_by and lease.is_touched_only_by_sql:
            lease.session.tasks_with_raw_sql += 1
            lease.next_task_may_inherit = self._may_outlast_task(lease.session)

    def _may_outlast_task(self, session: Session) -> bool:
        return session.tasks_with_raw_sql < self.reuse_max

    def close(self) -> None:
        """Stop looking connected, so that the next query sets its session up afresh. Django then calls ``_close``."""
        self._connected_token = None
        # The pool serves older tasks first, and the thread's next task must not inherit this one's age.
        self._permit.task_first_query_at = 0.0
        super().close()

    def _close(self) -> None:
        """End the lease: keep the session for other tasks if that is safe, and otherwise close it.

        Django's ``close`` calls this too. Django's own ``_close`` puts the session into the project's own pool if there
        is one, and closes it if not.
        """
        lease = self._lease
        lease.is_opening_or_closing = True
        self.touch_log.note_lease_ended(self.alias, lease.touched_by)
        pool = self.shared_pool
        try:
            # Each branch takes out of the lease what it has dealt with. ``discard_session`` closes whatever is left.
            can_share = self._can_share()
            session = lease.session  # This is None if the driver's connection belongs to the project's own pool.
            if can_share and session is not None:  # The session returns to our pool.
                lease.session = None
                lease.driver_connection = None
                server = self._permit.server_by_holder.pop(self)
                pool.sessions.put(server, session, max_idle_sessions=pool.limit)
            elif can_share:
                super()._close()  # The session returns to the project's own pool.
                lease.driver_connection = None
            elif session is not None:
                super()._close()  # The session is really closed.
                lease.session = None  # ``driver_connection`` stays, so that the pool is told of a closed session.
            elif has_gevent_pool(self.settings_dict):
                # As under Celery, django-db-geventpool gets even a touched session back, provided that it is healthy.
                is_healthy = self._transaction_status() == STATUS_IDLE and not lease.was_interrupted
                if is_healthy:
                    super()._close()
        finally:
            self.discard_session()

    def _can_share(self) -> bool:
        """Return whether another task may get the session in its present state."""
        lease = self._lease
        if lease.driver_connection is None:
            return False
        if lease.touched_by and not lease.next_task_may_inherit:
            return False
        may_be_broken = lease.was_interrupted or self.errors_occurred  # Django sets the latter after a driver's error.
        if may_be_broken:
            return False
        if self.vendor == "postgresql" and self._transaction_status() != STATUS_IDLE:  # as after a raw BEGIN
            return False
        is_in_transaction = self.in_atomic_block or not self.autocommit
        return not is_in_transaction and not self._open_cursors

    def discard_session(self) -> None:
        """Close the session if there still is one, and release the permit. Any thread may call this."""
        lease = self._lease
        lease.is_opening_or_closing = True
        driver_connection = lease.driver_connection
        try:
            if lease.session is not None:
                lease.session.close()
            elif driver_connection is not None:
                self._discard_from_own_pool(driver_connection)
        finally:
            self._lease = Lease()
            if self.in_atomic_block:
                # Django keeps the closed object until the block ends, so that further queries in it fail.
                self._lease.driver_connection = driver_connection
            self._open_cursors.clear()
            self._release_permit(has_closed=driver_connection is not None)

    def _discard_from_own_pool(self, driver_connection: Any) -> None:
        """Close a session of the project's own pool, and then return it there, so that the pool replaces it."""
        if has_gevent_pool(self.settings_dict):
            driver_connection.close()
            # This backend's ``_close`` does not put a closed session back, so tasks that wait for one would never wake.
            # See ``django_db_geventpool/backends/base.py`` in https://github.com/jneight/django-db-geventpool.
            self.pool.put(driver_connection)
        elif getattr(self, "pool", None):
            driver_connection.close()
            super()._close()  # Django puts it back into psycopg's pool.


class InheritedConnection(PooledConnection):
    """Keeps one session for a whole run, and leaves it to a later run as far as CELERY_DB_REUSE_MAX allows.

    The project's own worker would keep the whole connection in its thread, but a green thread's ends with its task.
    """

    def _run_django_connect(self, lease: Lease) -> None:
        self._lease = lease
        self._touch(SHARING_IS_OFF, by_sql=True)
        super()._run_django_connect(lease)

    def _check_session_value(self, text: str) -> None:
        """Allow the query, because no other task has had the session since this one's first query."""


class PersistentConnection(InheritedConnection):
    """Leaves its session to a later run as far as CONN_MAX_AGE allows. That is Django's rule, which Celery ignores."""

    def _may_outlast_task(self, session: Session) -> bool:
        max_age = self.settings_dict["CONN_MAX_AGE"]
        return max_age is None or time.monotonic() - session.opened_at < max_age


def _project_line(frame: FrameType) -> str:
    """Name the innermost line on the stack that is neither Django's nor this module's, so probably the project's."""
    skipped_modules = ("django.", __name__)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(skipped_modules):
        frame = frame.f_back
    module = frame.f_globals.get("__name__")
    code = frame.f_code
    return f"{module}.{code.co_qualname} ({code.co_filename}:{frame.f_lineno})"


def _address(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the connection parameters that say where a session leads, such as the host, the database and the user.

    The others may differ for the same address: a password may be a short-lived token, and objects may be new each time.
    """
    return {name: value for name, value in parameters.items() if isinstance(value, str | int) and name != "password"}
