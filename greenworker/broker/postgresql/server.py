"""The connections that a process has to one database, which its source, publishers and stores all share.

Every connection is a process on the server, and competes with those of the project. So a worker has at most four: two
in a pool, one that listens, and one that renews leases while a task blocks the event loop.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import time
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.connection_pool import ConnectionPool
from greenworker.broker.postgresql import schema
from greenworker.broker.postgresql.address import Address
from greenworker.broker.postgresql.connection import (
    BlockingConnection,
    Connection,
    InterruptedCallError,
    Row,
    UnavailableError,
)
from greenworker.broker.postgresql.notifications import Listener, Throttle
from greenworker.broker.postgresql.values import from_column, to_parameter
from greenworker.errors import BrokerError

POOL_SIZE = 2
MIN_VERSION = 14
CALL_TIMEOUT = 10.0  # seconds, unless the caller has its own
BLOCKING_TIMEOUT = 2.0  # seconds; libpq's least connect_timeout
MIGRATION_TIMEOUT = 60.0

_GREETING = """SELECT pg_backend_pid(), current_setting('server_version_num')::integer / 10000,
    current_setting('default_transaction_isolation')"""

# By process id, URL and schema. A child neither uses nor closes those that it has inherited.
_servers: dict[tuple[int, str, str], Server] = {}


class Server:
    """Thread-safe. ``identity`` and ``has_pooler`` are known once it has connected."""

    def __init__(self, address: Address, connect_timeout: float) -> None:
        self.address = address
        self.identity = ""
        self.has_pooler = False
        self.listener = Listener(self._connect_listener, address.schema)
        self.throttle = Throttle()
        self._connect_timeout = connect_timeout
        self._pool = _new_pool()
        self._pooled: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._blocking: list[BlockingConnection] = []  # at most one; taken out while a native thread uses it
        self._users: weakref.WeakSet[Database] = weakref.WeakSet()
        self._lock = threading.Lock()  # guards the two sets

    def add_user(self, user: Database) -> None:
        with self._lock:
            self._users.add(user)

    def remove_user(self, user: Database) -> None:
        """After the last one, close the connections."""
        with self._lock:
            self._users.discard(user)
            if self._users:
                return
            pool, self._pool = self._pool, _new_pool()
        pool.close()
        self.close_blocking()

    @contextlib.contextmanager
    def connection(self, timeout: float) -> Iterator[Connection]:
        """Lend a connection of the pool."""
        pool, is_usable = self._pool, False
        connection = pool.acquire(time.monotonic() + timeout)
        try:
            if connection is None:
                connection = self._connect(timeout)
            yield connection
            is_usable = True
        except InterruptedCallError:
            with self._lock:
                for each in self._pooled:  # after a failover, each would cost another timeout
                    each.is_outdated = True
            raise
        finally:
            pool.release(connection, usable=is_usable)

    def call_blocking(self, statement: str, *parameters: Any) -> None:
        """Run a statement from a native thread. If that fails, the next call reconnects."""
        connection = None
        with contextlib.suppress(IndexError):
            connection = self._blocking.pop()
        try:
            connection = connection or BlockingConnection(self.address, BLOCKING_TIMEOUT)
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
        connection = Connection(self.address, min(timeout, self._connect_timeout))
        try:
            self._check_server(connection, max(timeout, self._connect_timeout))
            self.identity = self._ensure_schema(connection, max(timeout, self._connect_timeout))
        except BaseException as exc:
            connection.drop()
            if isinstance(exc, InterruptedCallError):
                raise UnavailableError(str(exc)) from exc  # the caller's statement was not sent
            raise
        with self._lock:
            self._pooled.add(connection)
        return connection

    def _check_server(self, connection: Connection, timeout: float) -> None:
        [(pid, version, isolation)] = connection.execute(_GREETING, (), timeout)
        name = self.address.name
        if version < MIN_VERSION:
            raise LoginRefusedError(f"{name}: expected PostgreSQL {MIN_VERSION} or later, got {version}")
        self.has_pooler = pid != connection.backend_pid
        if isolation == "read committed":
            return
        if self.has_pooler:  # a SET would reach other clients, and not last for us
            raise LoginRefusedError(
                f"{name}: expected the isolation level read committed, got {isolation}; connect without the pooler, "
                "or run: ALTER ROLE ... SET default_transaction_isolation = 'read committed'"
            )
        connection.execute("SET default_transaction_isolation = 'read committed'", (), timeout)

    def _ensure_schema(self, connection: Connection, timeout: float) -> str:
        version, identity = schema.read_version(lambda text: connection.execute(text, (), timeout), self.address)
        if version == schema.VERSION:
            return identity
        execute = functools.partial(connection.execute, parameters=(), timeout=MIGRATION_TIMEOUT)
        execute("BEGIN")
        identity = schema.migrate(execute, lambda text: connection.run_script(text, MIGRATION_TIMEOUT), self.address)
        execute("COMMIT")
        return identity

    def _connect_listener(self) -> Connection:
        return Connection(self.address, self._connect_timeout)


def _new_pool() -> ConnectionPool[Connection]:
    return ConnectionPool(POOL_SIZE, error=UnavailableError, error_prefix="PostgreSQL", setting="it is slow or away")


class Database:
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
        key = pid, self.address.url, self.address.schema
        server = _servers.get(key) or _servers.setdefault(key, Server(self.address, self._connect_timeout))
        server.add_user(self)
        self._opened = pid, server
        return server

    def connect(self) -> None:
        """Make sure that there is a connection, and so a schema. Raise BrokerError."""
        with self.server.connection(self._connect_timeout):
            pass

    def call(self, statement: str, *parameters: Any, timeout: float = CALL_TIMEOUT) -> list[Row]:
        """Run a statement in a transaction of its own, and return its rows. See values.py for the types."""
        return [tuple(map(from_column, row)) for row in self.call_raw(statement, parameters, timeout)]

    def call_raw(self, statement: str, parameters: Sequence[Any], timeout: float) -> list[Row]:
        """Like ``call``, for a result that has no stored text."""
        values = [to_parameter(each) for each in parameters]
        try:
            with self.server.connection(timeout) as connection:
                return connection.execute(schema.qualified(statement, self.address.schema), values, timeout)
        except BrokerError as exc:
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
