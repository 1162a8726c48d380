"""Makes psycopg2 cooperative, by running its blocking calls in native threads.

With gevent, short queries and their transactions need no thread (``drivers/async_query``). Nor would they with a wait
callback. But it applies to the whole process, rules out COPY, large objects and ``connect_timeout``, and deadlocks if
two greenlets share a connection. If the project sets one, as psycogreen does, that is used in place of both.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial, wraps
from operator import attrgetter
from typing import Any

import psycopg2
from psycopg2 import extensions

from greenworker.green.rollback import roll_back_on_stop
from greenworker.green.task_runs import note_connection
from greenworker.green.waits import Waits
from greenworker.integrations.drivers.async_query import MAX_QUERY_SIZE, AsyncQuery, ConnectionFields, fields_of
from greenworker.integrations.drivers.libpq import prepare_cancel
from greenworker.integrations.drivers.subclasses import with_base
from greenworker.integrations.drivers.threads import DriverThreads, Session, in_session
from greenworker.integrations.drivers.transactions import is_open

COPY_ROWS = 100  # rows that COPY TO hands to the hub at a time


def install(threads: DriverThreads) -> None:
    """Make ``psycopg2.connect`` return cooperative connections."""
    original = psycopg2.connect
    Connection.threads = threads
    if threads.backend.name == "gevent":  # Celery's eventlet pool sets a wait callback
        threads.block_as_in_celery(lambda: extensions.get_wait_callback() is None)

    @wraps(original)
    def connect(dsn: Any = None, connection_factory: Any = None, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("async") or kwargs.get("async_"):
            return original(dsn, connection_factory, *args, **kwargs)
        if threads.is_enabled:
            return original(dsn, with_base(connection_factory or Connection, Connection), *args, **kwargs)
        # It waits as in Celery's pool and tasks take no turns with it, so our classes would only slow it down.
        connection = original(dsn, connection_factory, *args, **kwargs)
        note_connection(connection)
        return connection

    psycopg2.connect = connect


class ShortQuery(partial[None]):
    """A call of ``execute`` that may be sent without a thread."""


class EndTransaction(partial[None]):
    """A call of ``commit`` or ``rollback``, whose name is also its SQL."""


class PostgresSession(Session):
    def __init__(self, threads: DriverThreads, connection: Any) -> None:
        super().__init__(threads, _cancel, psycopg2.OperationalError)
        self.is_entered = False  # in a ``with`` block, which has a transaction even with autocommit
        self._waits = Waits(threads.backend)
        self._fields = fields_of(connection) if threads.backend.name == "gevent" else None
        # Whether the open transaction has had only short queries. Otherwise psycopg2 ends it itself, because it may
        # have server-side cursors or large objects to invalidate, or be one of two phases.
        self._is_simple = False
        # Keeps the project's native threads and an AsyncQuery apart. All greenlets of the hub count as one owner.
        self._thread_lock = threads.backend.original("_thread", "RLock")()

    def _call_directly(self, function: Callable[[], Any]) -> Any:
        with self._thread_lock:
            self._is_simple = False
            return function()

    def _call_blocking(self, connection: Any, function: Callable[[], Any]) -> Any:
        if extensions.get_wait_callback() is not None:
            return function()
        if self._thread_lock.acquire(blocking=False):
            try:
                if self._call_in_hub(connection, function):
                    return None
            finally:
                self._thread_lock.release()
        self._is_simple = False
        return super()._call_blocking(connection, function)

    def _call_in_hub(self, connection: Any, function: Callable[[], Any]) -> bool:
        """Make the call if it needs no thread, and return whether that was so."""
        is_outside_transaction = connection.status == extensions.STATUS_READY
        if isinstance(function, EndTransaction) and is_outside_transaction:
            function()  # it sends nothing
            return True
        # After ``execute`` has refused a COPY, the server is still in it. Only a synchronous query ends that.
        is_unready = connection.closed or connection.get_transaction_status() == extensions.TRANSACTION_STATUS_ACTIVE
        if is_unready or self._fields is None:
            return False
        if isinstance(function, EndTransaction) and self._is_simple:
            self._begin_or_end(connection, self._fields, function.func.__name__.upper())
            return True
        if not isinstance(function, ShortQuery):
            return False
        if is_outside_transaction and (self.is_entered or not connection.autocommit):
            if (connection.isolation_level, connection.readonly, connection.deferrable) != (None, None, None):
                return False
            self._begin_or_end(connection, self._fields, "BEGIN")
        self._finish(connection, AsyncQuery(connection, self._fields, self._waits, function))
        return True

    def _begin_or_end(self, connection: Any, fields: ConnectionFields, statement: str) -> None:
        """Begin or end a transaction, which psycopg2 itself does only synchronously."""
        cursor = extensions.cursor(connection)  # the connection has only a weak reference to it
        try:
            self._finish(connection, AsyncQuery(connection, fields, self._waits, partial(cursor.execute, statement)))
        finally:
            self._is_simple = self.in_transaction(connection)
            fields.status.value = extensions.STATUS_BEGIN if self._is_simple else extensions.STATUS_READY

    def in_transaction(self, connection: Any) -> bool:
        return not connection.closed and is_open(connection.get_transaction_status())


def _roll_back(connection: Any) -> None:
    if connection.status == extensions.STATUS_READY:  # the task has sent its own BEGIN, in autocommit mode
        connection.cursor().execute("ROLLBACK")
    connection.rollback()


def _cancel(connection: Any) -> None:
    send = prepare_cancel(psycopg2._psycopg.__file__, connection.pgconn_ptr) or connection.cancel
    send()


def _blocking(names: str) -> Callable[[type], type]:
    """Return a class decorator that moves these methods of the driver to threads."""

    def decorate(cls: type) -> type:
        connection_of = (lambda self: self) if issubclass(cls, extensions.connection) else attrgetter("connection")
        for name in names.split():
            setattr(cls, name, in_session(getattr(cls, name), connection_of))
        return cls

    return decorate


@_blocking("reset set_client_encoding tpc_begin tpc_prepare tpc_commit tpc_rollback")
class Connection(extensions.connection):  # type: ignore[misc]
    threads: DriverThreads
    close = in_session(extensions.connection.close, blocks=False)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        connect = partial(super().__init__, *args, **kwargs)
        if extensions.get_wait_callback() is None:
            self.threads.connect(connect, super().close)
        else:
            connect()
        note_connection(self)
        self.greenworker_session = PostgresSession(self.threads, self)
        roll_back_on_stop(self, self.greenworker_session.owner, _roll_back)

    def commit(self) -> None:
        self.greenworker_session.call(self, EndTransaction(super().commit))

    def rollback(self) -> None:
        self.greenworker_session.call(self, EndTransaction(super().rollback))

    def __enter__(self) -> Any:
        self.greenworker_session.owner.enter()  # psycopg2 refuses to enter twice
        entered = super().__enter__()
        self.greenworker_session.is_entered = True
        return entered

    def __exit__(self, *exc_info: object) -> Any:
        self.greenworker_session.is_entered = False
        return super().__exit__(*exc_info)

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
        if vars is not None:
            query = super().mogrify(query, vars)
        is_short = self.name is None and isinstance(query, str | bytes) and len(query) <= MAX_QUERY_SIZE
        session = getattr(self.connection, "greenworker_session", None)
        if self.closed or not query:
            super().execute(query)  # it raises before it begins a transaction
        elif is_short and session is not None:
            session.call(self.connection, ShortQuery(super().execute, query))
        else:
            self._call(super().execute, query)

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
