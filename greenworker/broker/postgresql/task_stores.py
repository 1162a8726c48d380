"""PostgreSQL's implementations of the stores in broker/task_stores.py."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing

from greenworker.broker.postgresql.connection import Row
from greenworker.broker.postgresql.long_names import index_key
from greenworker.broker.postgresql.server import PostgresDatabase
from greenworker.broker.postgresql.values import TextArray
from greenworker.broker.task_stores import MAX_REVOKES, START_RECORD_TTL, RevokedTasks, StartRecord
from greenworker.errors import BrokerError

START_TIMEOUT = 2.0  # seconds for a statement on start records
TURN_TIMEOUT = 10.0  # seconds that a task waits for the statements of other tasks

_WRITE_START = """
    WITH expired AS (DELETE FROM greenworker.starts WHERE expires_at < greenworker.unix_time() AND key <> $1)
    INSERT INTO greenworker.starts VALUES ($1, $2, $3, $4, greenworker.unix_time() + $5)
    ON CONFLICT (key) DO UPDATE SET deaths = $2, is_alone = $3, process = $4, expires_at = excluded.expires_at"""


class PostgresRevokes:
    """Implements RevokeStore."""

    def __init__(self, open_database: Callable[[], PostgresDatabase], topic: str) -> None:
        self._open_database = open_database
        self._topic = topic

    def add(self, revokes: RevokedTasks, timeout: float) -> None:
        add = "SELECT greenworker.add_revokes($1, $2, $3, $4)"
        with closing(self._open_database()) as database:
            for are_stamps, names in ((False, revokes.ids), (True, revokes.stamps)):
                if names:
                    database.call(add, self._topic, are_stamps, TextArray(names), MAX_REVOKES, timeout=timeout)

    def read(self, timeout: float) -> RevokedTasks:
        query = "SELECT is_stamp, name FROM greenworker.revokes WHERE topic = $1 ORDER BY id"
        with closing(self._open_database()) as database:
            rows = database.call(query, self._topic, timeout=timeout)
        return RevokedTasks(
            tuple(name for is_stamp, name in rows if not is_stamp), tuple(name for is_stamp, name in rows if is_stamp)
        )


class PostgresStarts:
    """Implements StartLog.

    After a crash, hundreds of tasks use it at once. They take turns at a lock, because in the connection pool they
    would keep the event loop busy with their timers, and leave no connection for anything else.
    """

    def __init__(self, database: PostgresDatabase) -> None:
        self._database = database
        self._lock = threading.Lock()

    def find(self, key: str) -> StartRecord | None:
        query = "SELECT deaths, is_alone, process FROM greenworker.starts WHERE key = $1"
        rows = self._call(query, index_key(key))
        return StartRecord(*rows[0]) if rows else None

    def write(self, key: str, start: StartRecord) -> None:
        row = index_key(key), start.deaths, start.alone, start.process, START_RECORD_TTL
        self._call(_WRITE_START, *row)

    def delete(self, key: str) -> None:
        self._call("DELETE FROM greenworker.starts WHERE key = $1", index_key(key))

    def close(self) -> None:
        self._database.close()

    def _call(self, statement: str, *parameters: object) -> list[Row]:
        if not self._lock.acquire(timeout=TURN_TIMEOUT):
            raise BrokerError(f"PostgreSQL is slow or away: other tasks' start records took over {TURN_TIMEOUT:g} s")
        try:
            return self._database.call(statement, *parameters, timeout=START_TIMEOUT)
        finally:
            self._lock.release()
