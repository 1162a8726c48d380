"""Makes psycopg2 cooperative, by running its blocking calls in native threads.

Its wait callback takes 0.1 to 0.2 ms less CPU time per query. But it rules out COPY, large objects and
``connect_timeout``, and deadlocks the process if two greenlets share a connection. If the project sets one, as
psycogreen does, that is used in place of threads.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable
from functools import partial, wraps
from operator import attrgetter
from typing import Any

import psycopg2
from psycopg2 import extensions

from greenworker.integrations.drivers.subclasses import with_base
from greenworker.integrations.drivers.threads import DriverThreads, Session, in_session
from greenworker.integrations.drivers.transactions import is_open

COPY_ROWS = 100  # rows that COPY TO hands to the hub at a time


def install(threads: DriverThreads) -> None:
    """Make ``psycopg2.connect`` return cooperative connections."""
    original = psycopg2.connect
    Connection.threads = threads

    @wraps(original)
    def connect(dsn: Any = None, connection_factory: Any = None, *args: Any, **kwargs: Any) -> Any:
        if not kwargs.get("async") and not kwargs.get("async_"):
            connection_factory = with_base(connection_factory or Connection, Connection)
        return original(dsn, connection_factory, *args, **kwargs)

    psycopg2.connect = connect


class PostgresSession(Session):
    def call(self, connection: Any, function: Callable[[], Any], *, blocks: bool = True) -> Any:
        return super().call(connection, function, blocks=blocks and extensions.get_wait_callback() is None)

    def in_transaction(self, connection: Any) -> bool:
        return not connection.closed and is_open(connection.get_transaction_status())


def _cancel(connection: Any) -> None:
    """Like ``connection.cancel()``, which holds the GIL for as long as the server does not answer."""
    libpq = ctypes.CDLL(psycopg2._psycopg.__file__)
    if not hasattr(libpq, "PQcancel"):  # it is linked statically
        connection.cancel()
        return
    libpq.PQgetCancel.restype = ctypes.c_void_p
    request = ctypes.c_void_p(libpq.PQgetCancel(ctypes.c_void_p(connection.pgconn_ptr)))
    libpq.PQcancel(request, ctypes.create_string_buffer(256), 256)
    libpq.PQfreeCancel(request)


def _blocking(names: str) -> Callable[[type], type]:
    """Return a class decorator that moves these methods of the driver to threads."""

    def decorate(cls: type) -> type:
        connection_of = (lambda self: self) if issubclass(cls, extensions.connection) else attrgetter("connection")
        for name in names.split():
            setattr(cls, name, in_session(getattr(cls, name), connection_of))
        return cls

    return decorate


@_blocking("commit rollback reset set_client_encoding tpc_begin tpc_prepare tpc_commit tpc_rollback")
class Connection(extensions.connection):  # type: ignore[misc]
    threads: DriverThreads
    close = in_session(extensions.connection.close, blocks=False)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        connect = partial(super().__init__, *args, **kwargs)
        if extensions.get_wait_callback() is None:
            self.threads.connect(connect)
        else:
            connect()
        self.greenworker_session = PostgresSession(self.threads, _cancel, psycopg2.OperationalError)

    def __enter__(self) -> Any:
        self.greenworker_session.owner.enter()  # psycopg2 refuses to enter twice
        return super().__enter__()

    def cursor(self, name: Any = None, cursor_factory: Any = None, *args: Any, **kwargs: Any) -> Any:
        ours = Cursor if name is None else ServerCursor
        return super().cursor(name, with_base(cursor_factory or self.cursor_factory or ours, ours), *args, **kwargs)

    def lobject(
        self, oid: int = 0, mode: Any = None, new_oid: int = 0, new_file: Any = None, lobject_factory: Any = None
    ) -> Any:
        return super().lobject(oid, mode, new_oid, new_file, with_base(lobject_factory or LargeObject, LargeObject))


@_blocking("callproc")
class Cursor(extensions.cursor):  # type: ignore[misc]
    """Parameters and files may be the project's code, so they are used in the hub's thread."""

    def execute(self, query: Any, vars: Any = None) -> None:
        self._call(super().execute, query if vars is None else super().mogrify(query, vars))

    def executemany(self, query: Any, vars_list: Iterable[Any]) -> None:
        self._call(super().executemany, query, list(vars_list))

    def copy_expert(self, sql: Any, file: Any, *args: Any, **kwargs: Any) -> None:
        self._copy(partial(super().copy_expert, sql), file, *args, **kwargs)

    def copy_from(self, file: Any, *args: Any, **kwargs: Any) -> None:
        self._copy(super().copy_from, file, *args, **kwargs)

    def copy_to(self, file: Any, *args: Any, **kwargs: Any) -> None:
        self._copy(super().copy_to, file, *args, **kwargs)

    def _copy(self, method: Any, file: Any, /, *args: Any, **kwargs: Any) -> None:
        if not Connection.threads.can_wait():
            method(file, *args, **kwargs)
            return
        proxy = HubFile(file, Connection.threads.hub_calls.call)
        self._call(partial(method, proxy, *args, **kwargs))
        proxy.write_rows()

    def _call(self, method: Any, *args: Any) -> None:
        _in_thread(self, partial(method, *args))


_in_thread = in_session(lambda cursor, function: function(), attrgetter("connection"))


@_blocking("fetchone fetchmany fetchall scroll close")
class ServerCursor(Cursor):
    def __next__(self) -> Any:
        return super().__next__() if self.rownumber < self.rowcount else _in_thread(self, super().__next__)


@_blocking("__init__ read write seek tell truncate export unlink close")
class LargeObject(extensions.lobject):  # type: ignore[misc]
    def __new__(cls, connection: Any, *args: Any, **kwargs: Any) -> Any:
        self = super().__new__(cls)
        self.connection = connection
        return self


class HubFile:
    """The file of a COPY, as its thread sees it. The real one may use green sockets, as one in S3 does."""

    def __init__(self, file: Any, in_hub: Callable[[Callable[[], Any]], Any]) -> None:
        self._file = file
        self._in_hub = in_hub
        self._rows: list[Any] = []

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self._file.__class__  # psycopg2 asks whether it is a text file

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._file, name)
        return self._write if name == "write" else lambda *args: self._in_hub(partial(method, *args))

    def _write(self, row: Any) -> None:
        self._rows.append(row)
        if len(self._rows) >= COPY_ROWS:
            self._in_hub(self.write_rows)

    def write_rows(self) -> None:
        rows, self._rows = self._rows, []
        for row in rows:
            self._file.write(row)
