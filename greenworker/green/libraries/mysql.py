"""Makes mysqlclient cooperative, by running its blocking calls in native threads."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from operator import attrgetter
from typing import Any

from MySQLdb.connections import Connection
from MySQLdb.cursors import BaseCursor, CursorUseResultMixIn

from greenworker.green.libraries.threads import DriverThreads, Session, in_session


def install(threads: DriverThreads) -> None:
    """Patch the methods of mysqlclient's connections and cursors."""
    original = Connection.__init__

    @wraps(original)
    def connect(self: Any, /, *args: Any, **kwargs: Any) -> None:
        threads.connect(partial(original, self, *args, **kwargs))
        self.greenworker_session = Session(threads, partial(_cancel, partial(Connection, *args, **kwargs)))

    Connection.__init__ = connect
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
