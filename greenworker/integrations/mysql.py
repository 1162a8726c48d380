"""Makes mysqlclient cooperative, by running its blocking calls in native threads."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from operator import attrgetter
from typing import Any

from MySQLdb import OperationalError
from MySQLdb.connections import Connection
from MySQLdb.cursors import BaseCursor, CursorUseResultMixIn

from greenworker.green.rollback import roll_back_on_stop
from greenworker.green.task_runs import note_connection
from greenworker.integrations.drivers.threads import DriverThreads, Session, in_session


class MySQLSession(Session):
    """From version 2.3 on, the driver answers nothing during a query, so this notes beforehand how to stop it."""

    thread_id = 0
    _fileno = -1

    def _call_blocking(self, connection: Any, function: Callable[[], Any]) -> Any:
        if connection.open:  # each time, because ``ping`` may have reconnected
            self.thread_id = connection.thread_id()
            self._fileno = connection.fileno()
        return super()._call_blocking(connection, function)

    def fileno(self, connection: Any) -> int:
        return self._fileno

    def in_transaction(self, connection: Any) -> bool:
        """The driver does not say, so this misses a BEGIN in autocommit mode."""
        has_queried = getattr(connection, "greenworker_has_queried", False)
        return bool(has_queried and connection.open and not connection.get_autocommit())


def _noting(method: Any, has_queried: bool) -> Any:
    @wraps(method)
    def noting(self: Any, /, *args: Any) -> Any:
        self.greenworker_has_queried = has_queried
        return method(self, *args)

    return noting


def install(threads: DriverThreads) -> None:
    """Patch the methods of mysqlclient's connections and cursors."""
    threads.block_as_in_celery()
    original = Connection.__init__

    @wraps(original)
    def connect(self: Any, /, *args: Any, **kwargs: Any) -> None:
        threads.connect(partial(original, self, *args, **kwargs), self.close)
        note_connection(self)
        self.greenworker_session = MySQLSession(
            threads, partial(_cancel, partial(Connection, *args, **kwargs)), OperationalError
        )
        roll_back_on_stop(self, self.greenworker_session.owner, Connection.rollback)

    Connection.__init__ = connect
    for name, is_open in ("query", True), ("commit", False), ("rollback", False):
        setattr(Connection, name, _noting(getattr(Connection, name), is_open))
    for name in "query", "store_result", "commit", "rollback", "ping", "autocommit", "select_db":
        setattr(Connection, name, in_session(getattr(Connection, name)))
    for name in "close", "affected_rows", "escape_string", "insert_id", "literal":
        setattr(Connection, name, in_session(getattr(Connection, name), blocks=False))
    # All of ``execute`` is one call, so that no other task gets between a query and its result on a shared connection.
    connection_of = attrgetter("connection")
    for name in "execute", "callproc", "nextset":
        setattr(BaseCursor, name, in_session(getattr(BaseCursor, name), connection_of))
    for name in "fetchmany", "fetchall":
        setattr(CursorUseResultMixIn, name, in_session(getattr(CursorUseResultMixIn, name), connection_of))
    BaseCursor.close = in_session(BaseCursor.close, connection_of, blocks=False)


def _cancel(connect: Callable[[], Any], connection: Any) -> None:
    with connect() as other:
        other.query(f"KILL QUERY {connection.greenworker_session.thread_id:d}")
