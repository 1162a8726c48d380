"""The connections that a process has to one database, which its source, publishers and stores all share.

Every connection is a process on the server, and competes with those of the project. So a worker has at most four: two
in a pool, one that listens, and one that renews leases while a task blocks the event loop. If the server
accepts no further login, one is enough.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import re
import threading
import time
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.connection_pool import ConnectionPool
from greenworker.broker.postgresql import pooler, schema
from greenworker.broker.postgresql.address import Address
from greenworker.broker.postgresql.connection import (
    BlockingConnection,
    CancelledCallError,
    Connection,
    InterruptedCallError,
    Row,
    UnavailableError,
)
from greenworker.broker.postgresql.login import ANY_SERVER, Login, QueuedError
from greenworker.broker.postgresql.notifications import Listener, Throttle
from greenworker.broker.postgresql.values import from_column, to_parameter
from greenworker.broker.schema_changes import NoSchemaError, SchemaChanges
from greenworker.errors import AppError, BrokerError
from greenworker.green.aio.hub_calls import in_calling_thread

logger = logging.getLogger(__name__)

POOL_SIZE = 2
MIN_VERSION = 14
CALL_TIMEOUT = 10.0  # seconds, unless the caller has its own
BLOCKING_TIMEOUT = 2.0  # seconds; libpq's least connect_timeout
MIGRATION_TIMEOUT = 60.0
PROBE_TIMEOUT = 1.0
POOLER_TIMEOUT = 5.0  # seconds that a transaction waits for a pooler, once for its call and once to find the cause
STANDBY_TIMEOUT = 5.0  # seconds that a commit has waited when its standby counts as away
LOGIN_INTERVAL = 10.0  # seconds between attempts to open a second connection
REFRESH_INTERVAL = 60.0  # seconds; far less than a temporary password lasts

# Tells this database from others, until its server restarts. A dump or a snapshot would copy anything that is stored.
IDENTITY = "concat(current_database(), ' ', (date_part('epoch', pg_postmaster_start_time()) * 1e6)::bigint)"
_GREETING = """SELECT pg_backend_pid(), current_setting('server_version_num')::integer / 10000,
    current_setting('default_transaction_isolation'),
    current_setting('synchronous_standby_names') <> ''
        AND current_setting('synchronous_commit') NOT IN ('local', 'off')"""
# An assumed role cannot see what the sessions of its login wait for. CASE makes sure that it is given up first.
_COMMITS_WAIT = """SELECT CASE WHEN set_config('role', 'none', true) IS NOT NULL THEN EXISTS (
    SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND date_part('epoch', now() - query_start) > $1
) END"""
_READS_TABLE = re.compile(r"\s*SELECT\b.*\bFROM greenworker\.\w+\b(?!\()", re.DOTALL)

# By process id and address. A child neither uses nor closes those that it has inherited.
_servers: dict[tuple[object, ...], Server] = {}


class Server:
    """Thread-safe. ``revision``, which is 0 without a schema, and ``has_pooler`` are known once it has connected."""

    def __init__(self, address: Address, connect_timeout: float) -> None:
        self.address = address
        self.identity = ""  # the last value of IDENTITY that a joined transaction has read
        self.revision = schema.REVISION
        self.has_pooler: bool | None = None
        self.result_times: dict[str, float] = {}  # by IDENTITY: its Unix time before our latest result was committed
        self._login = Login(address)
        self.listener = Listener(functools.partial(self._login.connect, connect_timeout, CALL_TIMEOUT), address.schema)
        self.throttle = Throttle()
        self._connect_timeout = connect_timeout
        self._refresh_at = time.monotonic() + REFRESH_INTERVAL
        self._pool = _new_pool()
        self._withheld_until: float | None = None  # monotonic; set while we hold one of the pool's permits back
        self._pooled: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._users: weakref.WeakSet[PostgresDatabase] = weakref.WeakSet()
        self._lock = threading.Lock()  # guards the four above
        self._blocking: list[BlockingConnection] = []  # at most one; taken out while a native thread uses it

    @property
    def can_listen(self) -> bool:
        return not self.has_pooler and self._login.test_database() is None

    def may_share_pooler(self, connection: Any) -> bool:
        """Return whether one of the caller's connections has our address, unless that is known to be the server's."""
        if self.has_pooler is False or self._login.test_database():
            return False
        return in_calling_thread(pooler.has_address, connection, self._login.latest or self.address.parameters)

    def pooled_transaction(self) -> Any:
        """Return the connection with which the caller may keep us from the server, or None. See pooler.py."""
        if self.has_pooler is False:
            return None
        return next(filter(self.may_share_pooler, in_calling_thread(pooler.callers_connections)), None)

    def check_deadlock(self, error: BrokerError) -> None:
        """After a failed call, raise AppError if the server answers the caller's transaction, but no new client."""
        if not isinstance(error, UnavailableError) or isinstance(error, CancelledCallError):
            return  # the server has answered
        held = self.pooled_transaction()
        if held is None or not in_calling_thread(pooler.holds_server, held):
            return
        try:
            self._login.connect(self._connect_timeout, POOLER_TIMEOUT).drop()
        except QueuedError:
            raise AppError(
                f"{self.address.name}: expected a free connection of the pooler, but all are taken, one of them by the "
                "transaction around this call, so waiting could block all its clients. Give greenworker a direct URL "
                "to PostgreSQL, or make this call after the commit. With ?join_transaction=default in the URL, most "
                "tasks are sent without a second connection"
            ) from error
        except BrokerError as exc:  # an outage, which the caller's own error reports
            logger.debug("Cannot tell whether the pooler is full: %s", exc)

    def add_user(self, user: PostgresDatabase) -> None:
        self._login.alias = self._login.alias or user.address.joined_alias
        with self._lock:
            self._users.add(user)

    def remove_user(self, user: PostgresDatabase) -> None:
        """After the last one, close the connections."""
        with self._lock:
            self._users.discard(user)
            if self._users:
                return
            self._return_permit()
            pool, self._pool = self._pool, _new_pool()
        pool.close()
        self.close_blocking()
        if spare := self.listener.take_spare():
            spare.drop()

    @contextlib.contextmanager
    def connection(self, timeout: float) -> Iterator[Connection]:
        """Lend a connection of the pool."""
        pool = self._pool
        is_kept = self._login.test_database() is None  # Django cannot drop a database that we keep open
        connection = self._acquire(pool, timeout, must_be_new=not is_kept)
        try:
            yield connection
        except InterruptedCallError:
            with self._lock:
                for each in self._pooled:  # after a failover, each would cost another timeout
                    each.is_suspect = True
            raise
        finally:
            is_kept = is_kept and not connection.awaits_standby  # the next connection asks again
            pool.release(connection, usable=is_kept and connection.is_usable and self.revision > 0)

    def _acquire(self, pool: ConnectionPool[Connection], timeout: float, *, must_be_new: bool) -> Connection:
        deadline = time.monotonic() + timeout
        if (until := self._withheld_until) is not None and time.monotonic() >= until:
            with self._lock:
                self._return_permit()
        while True:
            connection = pool.acquire(deadline)
            try:
                if connection is not None:
                    if not must_be_new and (not connection.is_suspect or connection.can_write(PROBE_TIMEOUT)):
                        connection.is_suspect = False
                        return connection
                    connection.drop()
                return self._connect(timeout)
            except BaseException as exc:
                if not isinstance(exc, BrokerError) or not self._withhold_permit(pool):
                    pool.release(connection, usable=False)
                    raise
                if time.monotonic() >= deadline:
                    raise
                logger.debug("Cannot open a second connection, so calls share the first: %s", exc)

    def _withhold_permit(self, pool: ConnectionPool[Connection]) -> bool:
        """After a failed login, make callers wait for the pool's other connection. Return False if there is none."""
        with self._lock:
            if not any(each.is_open for each in self._pooled):
                self.listener.ask_for_connection()
                return False
            if self._withheld_until is not None or pool is not self._pool:
                return False
            self._withheld_until = time.monotonic() + LOGIN_INTERVAL
            return True

    def _return_permit(self) -> None:
        if self._withheld_until is not None:
            self._withheld_until = None
            self._pool.release(None, usable=False)

    def refresh(self) -> None:
        """If that is due, renew the native thread's password."""
        if time.monotonic() < self._refresh_at:
            return
        self._refresh_at = time.monotonic() + REFRESH_INTERVAL
        try:
            self._login.renew()
        except BrokerError as exc:
            logger.warning("Cannot get a password for new connections: %s", exc)

    def call_blocking(self, statement: str, *parameters: Any) -> None:
        """Run a statement from a native thread. If that fails, the next call reconnects."""
        connection = None
        with contextlib.suppress(IndexError):
            connection = self._blocking.pop()
        login = self._login.latest
        if self.has_pooler:  # its greeting may be outdated
            login = {**login, **ANY_SERVER}
        try:
            connection = connection or BlockingConnection(self.address.name, login, BLOCKING_TIMEOUT)
            values = [to_parameter(each) for each in parameters]
            connection.execute(schema.qualified(statement, self.address.schema), values, BLOCKING_TIMEOUT)
            self._blocking.append(connection)
        except BrokerError:
            if connection is not None:
                connection.drop()

    def close_blocking(self) -> None:
        """Close the native thread's connection, unless it is in use."""
        with contextlib.suppress(IndexError):
            self._blocking.pop().drop()

    def _connect(self, timeout: float) -> Connection:
        login_timeout = min(timeout, self._connect_timeout)
        reply_timeout = max(timeout, self._connect_timeout)
        connection = self.listener.take_spare() or self._login.connect(login_timeout, reply_timeout)
        try:
            with self._lock:
                self._pooled.add(connection)
            has_standby = self._check_server(connection, reply_timeout)
            self._ensure_schema(connection, reply_timeout)
            if has_standby:
                connection.awaits_standby = _commits_wait(connection, min(timeout, STANDBY_TIMEOUT), reply_timeout)
        except BaseException as exc:
            connection.drop()
            if isinstance(exc, InterruptedCallError):
                raise UnavailableError(str(exc)) from exc  # the caller's statement was not sent
            raise
        self.identity = ""
        return connection

    def _check_server(self, connection: Connection, timeout: float) -> bool:
        """Return whether commits need a synchronous standby. Raise LoginRefusedError if the server is unsuitable."""
        [(pid, version, isolation, has_standby)] = connection.execute(_GREETING, (), timeout)
        name = self.address.name
        if version < MIN_VERSION:
            raise LoginRefusedError(f"{name}: expected PostgreSQL {MIN_VERSION} or later, got {version}")
        self.has_pooler = pid != connection.backend_pid
        if isolation == "read committed":
            return bool(has_standby)
        if self.has_pooler:  # a SET would reach other clients, and not last for us
            raise LoginRefusedError(
                f"{name}: expected the isolation level read committed, got {isolation}; connect without the pooler, "
                "or run: ALTER ROLE ... SET default_transaction_isolation = 'read committed'"
            )
        connection.execute("SET default_transaction_isolation = 'read committed'", (), timeout)
        return bool(has_standby)

    def _ensure_schema(self, connection: Connection, timeout: float) -> None:
        address = self.address
        state = schema.read_state(lambda text: connection.execute(text, (), timeout), address)
        if state.is_current or not SchemaChanges.are_allowed:
            if 0 < state.revision < schema.REVISION:
                raise schema.outdated(address, state.revision, "this command changes no schema")
            self.revision = state.revision
            return
        try:
            _migrate(connection, address)
        except BrokerError as exc:
            if not state.revision or not connection.is_usable:
                raise
            if state.revision < schema.REVISION:
                reason = str(exc).removeprefix(f"{address.name}: ").partition(";")[0]
                raise schema.outdated(address, state.revision, reason) from exc
            connection.run_script("ROLLBACK", timeout)  # it only lacks the row of its version
        else:
            logger.info("%s: the schema %s now has revision %d", address.name, address.schema, schema.REVISION)
        self.revision = schema.REVISION


def _commits_wait(connection: Connection, seconds: float, timeout: float) -> bool:
    """Return whether a commit of our login, from any process, has waited this long for a synchronous standby."""
    try:
        return connection.execute(_COMMITS_WAIT, [str(seconds)], timeout) == [(True,)]
    except LoginRefusedError as exc:  # the view may be revoked, and nothing else needs it for sending
        logger.debug("Cannot tell whether commits wait for a standby: %s", exc)
        return False


def _migrate(connection: Connection, address: Address) -> None:
    """Bring the schema up to date in one transaction. Others wait for its end, which a stalled process cannot delay."""
    execute = functools.partial(connection.execute, parameters=(), timeout=MIGRATION_TIMEOUT)
    connection.run_script("BEGIN; SET LOCAL idle_in_transaction_session_timeout = '30s'", MIGRATION_TIMEOUT)
    execute(schema.LOCK)
    script = schema.script_from(schema.read_state(execute, address).revision, address.schema)
    connection.run_script(f"{script}COMMIT", MIGRATION_TIMEOUT)


def _new_pool() -> ConnectionPool[Connection]:
    return ConnectionPool(POOL_SIZE, error=UnavailableError, error_prefix="PostgreSQL", setting="it is slow or away")


class PostgresDatabase:
    """One user's handle on the shared connections. Thread-safe, and usable after ``close`` and after a fork."""

    def __init__(self, address: Address, connect_timeout: float, error: type[Exception] | None = None) -> None:
        """Calls raise ``error``, if that is set, from the BrokerError."""
        self.address = address
        self._connect_timeout = connect_timeout
        self._error = error
        self._opened: tuple[int, Server] | None = None

    @property
    def server(self) -> Server:
        opened, pid = self._opened, os.getpid()
        if opened is not None and opened[0] == pid:
            return opened[1]
        server = self.shared
        server.add_user(self)
        self._opened = pid, server
        return server

    @property
    def shared(self) -> Server:
        """Like ``server``, without keeping its connections open."""
        address = self.address
        key = os.getpid(), address.url, address.schema, address.django_alias, address.password_provider
        return _servers.get(key) or _servers.setdefault(key, Server(address, self._connect_timeout))

    def copy(self) -> PostgresDatabase:
        """Return another handle, for the caller to close."""
        return PostgresDatabase(self.address, self._connect_timeout, self._error)

    def connect(self) -> None:
        """Make sure that there is a connection, and so a schema. Raise BrokerError."""
        try:
            with self.server.connection(self._connect_timeout):
                self._require_schema()
        except BrokerError as exc:
            self.server.check_deadlock(exc)
            raise

    def _require_schema(self) -> None:
        if not self.server.revision:
            raise NoSchemaError(
                f"{self.address.name}: the schema {self.address.schema} does not exist, so no worker has run here; "
                "start one, or check the URL"
            )

    def call(self, statement: str, *parameters: Any, timeout: float = CALL_TIMEOUT) -> list[Row]:
        """Run a statement in a transaction of its own, and return its rows. See values.py for the types."""
        return [tuple(map(from_column, row)) for row in self.call_raw(statement, parameters, timeout)]

    def call_raw(self, statement: str, parameters: Sequence[Any], timeout: float) -> list[Row]:
        """Like ``call``, for a result that has no stored text."""
        values = [to_parameter(each) for each in parameters]
        server = self.server
        if server.pooled_transaction() is not None:
            timeout = min(timeout, POOLER_TIMEOUT)
        try:
            with server.connection(timeout) as connection:
                if not server.revision and "greenworker." in statement:
                    if _READS_TABLE.match(statement):
                        return []  # to a command that only looks, a missing schema is an empty one
                    self._require_schema()
                return connection.execute(schema.qualified(statement, self.address.schema), values, timeout)
        except BrokerError as exc:
            if timeout >= POOLER_TIMEOUT:  # a shorter call, such as a notification, is given up anyway
                server.check_deadlock(exc)
            if self._error is None:
                raise
            raise self._error(str(exc)) from exc

    def value(self, statement: str, *parameters: Any, timeout: float = CALL_TIMEOUT) -> Any:
        """Return the first column of the first row, or None if there is none."""
        rows = self.call(statement, *parameters, timeout=timeout)
        return rows[0][0] if rows else None

    def close(self) -> None:
        opened, self._opened = self._opened, None
        if opened is not None and opened[0] == os.getpid():
            opened[1].remove_user(self)
