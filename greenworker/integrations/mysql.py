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
    Connection.close = in_session(Connection.close, blocks=False)
    # All of ``execute`` is one call, so that no other task gets between a query and its result on a shared connection.
    connection_of = attrgetter("connection")
    for name in "execute", "callproc", "nextset":
        setattr(BaseCursor, name, in_session(getattr(BaseCursor, name), connection_of))
    for name in "fetchmany", "fetchall":
        setattr(CursorUseResultMixIn, name, in_session(getattr(CursorUseResultMixIn, name), connection_of))
    BaseCursor.close = in_session(BaseCursor.close, connection_of, blocks=False)


def _cancel(connect: Callable[[], Any], connection: Any) -> None:
    with connect() as other:
        other.query(f"KILL QUERY {connection.thread_id():d}")
