"""The SQLite implementations of the stores in broker/task_stores.py.

Revoked tasks are in a table of the queue file. The first write creates it, because the file's schema is older.

The starts of redelivered tasks are in a separate file, shared by all workers with the same state directory. Workers on
other brokers use it too unless they have Redis, so SQLite is imported only when one of these stores is used.
"""

from __future__ import annotations

import contextlib
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING

from greenworker.broker.task_stores import (
    MAX_REVOKES,
    REVOKED,
    START_RECORD_TTL,
    RevokedTasks,
    StartRecord,
)
from greenworker.errors import BrokerError

if TYPE_CHECKING:
    from greenworker.broker.sqlite.database import SqliteDatabase
    from greenworker.broker.sqlite.store import QueueStore

_TABLE = """CREATE TABLE IF NOT EXISTS revoked (
    position INTEGER PRIMARY KEY,
    kind TEXT NOT NULL,                -- id or stamp, or another topic
    name TEXT NOT NULL,
    UNIQUE (kind, name)
)"""
_TRIM = """DELETE FROM revoked WHERE position IN
    (SELECT position FROM revoked WHERE kind = ? ORDER BY position DESC LIMIT -1 OFFSET ?)"""


class SqliteRevokes:
    """Implements broker/task_stores.RevokeStore for a queue file, which must exist."""

    def __init__(self, path: Path, topic: str = REVOKED) -> None:
        self._path = path
        self._kinds = ("id", "stamp") if topic == REVOKED else (topic, f"{topic} stamp")

    def add(self, revokes: RevokedTasks, timeout: float) -> None:
        ids, stamps = self._kinds
        rows = [(ids, name) for name in revokes.ids] + [(stamps, name) for name in revokes.stamps]
        with _open_queues(self._path, timeout) as store, store.transaction() as tx:
            tx.execute(_TABLE)
            tx.executemany("INSERT OR REPLACE INTO revoked (kind, name) VALUES (?, ?)", rows)
            tx.executemany(_TRIM, [(kind, MAX_REVOKES) for kind in self._kinds])

    def read(self, timeout: float) -> RevokedTasks:
        with _open_queues(self._path, timeout) as store:
            if not store.read("SELECT 1 FROM sqlite_schema WHERE name = 'revoked'"):
                return RevokedTasks()
            rows = store.read("SELECT kind, name FROM revoked WHERE kind IN (?, ?) ORDER BY position", self._kinds)
        ids, stamps = (tuple(name for kind, name in rows if kind == wanted) for wanted in self._kinds)
        return RevokedTasks(ids, stamps)


def _open_queues(path: Path, timeout: float) -> contextlib.closing[QueueStore]:
    from greenworker.broker.sqlite.store import QueueStore

    return contextlib.closing(QueueStore(path, lock_timeout=timeout))


LOCK_TIMEOUT = 2.0  # maximum seconds that a task waits for its start to be recorded

STARTS_ID = 0x67_77_6B_64  # "gwkd"
STARTS_TABLE = """CREATE TABLE starts (
    key TEXT PRIMARY KEY,              -- the task's id and retries
    deaths INTEGER NOT NULL,
    alone INTEGER NOT NULL,
    process TEXT NOT NULL,
    at REAL NOT NULL                   -- Unix time
) WITHOUT ROWID"""


class SqliteStarts:
    """Implements broker/task_stores.StartLog. The file is created when the first task is redelivered."""

    def __init__(self, path: Path, file_group: str | None) -> None:
        self._path = path
        self._file_group = file_group
        self._lock = threading.Lock()
        self._opened: SqliteDatabase | None = None

    def find(self, key: str) -> StartRecord | None:
        rows = self._database().read("SELECT deaths, alone, process FROM starts WHERE key = ?", (key,))
        return StartRecord(rows[0][0], bool(rows[0][1]), rows[0][2]) if rows else None

    def write(self, key: str, start: StartRecord) -> None:
        with self._database().transaction() as tx:
            row = (key, start.deaths, start.alone, start.process, time.time())
            tx.execute("INSERT OR REPLACE INTO starts VALUES (?, ?, ?, ?, ?)", row)

    def delete(self, key: str) -> None:
        with self._database().transaction() as tx:
            tx.execute("DELETE FROM starts WHERE key = ?", (key,))

    def close(self) -> None:
        with self._lock:
            opened, self._opened = self._opened, None
        if opened is not None:
            opened.close()

    def _database(self) -> SqliteDatabase:
        with self._lock:
            if self._opened is None:
                self._opened = self._open()
                with self._opened.transaction() as tx:
                    tx.execute("DELETE FROM starts WHERE at < ?", (time.time() - START_RECORD_TTL,))
            return self._opened

    def _open(self) -> SqliteDatabase:
        from greenworker.broker.sqlite.database import DatabaseOptions, Schema, SqliteDatabase
        from greenworker.settings.state_files import Purpose

        options = DatabaseOptions(
            Purpose("record of tasks whose process died", "[worker] state_directory"),
            Schema(STARTS_ID, 1, (STARTS_TABLE,)),
            BrokerError,
            create=True,
            file_group=self._file_group,
            lock_timeout=LOCK_TIMEOUT,
        )
        return SqliteDatabase(self._path, options)
