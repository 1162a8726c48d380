"""Keeps the task history in a SQLite file of its own, so that writing it never makes a queue wait for the lock."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from greenworker.broker.history import Chunk
from greenworker.broker.limits.store import LimitStoreOptions
from greenworker.broker.sqlite.database import CHUNK, DatabaseOptions, Schema, SqliteDatabase
from greenworker.errors import BrokerError
from greenworker.settings.state_files import Purpose

PURPOSE = Purpose("history", "[worker] state_directory")
PAGE_SIZE = 2_000  # chunks whose terms one query checks
ROUNDING = 1.2  # for partly filled pages
OVERHEAD_BYTES = 150  # the row's other columns, and its entries in the indexes

SCHEMA = Schema(
    application_id=0x67_77_6B_68,  # "gwkh"
    version=1,
    script=(
        """CREATE TABLE chunks (
            id INTEGER PRIMARY KEY,
            series TEXT NOT NULL,
            stored_at REAL NOT NULL,       -- Unix time, like the next
            expires_at REAL NOT NULL,
            cost INTEGER NOT NULL,         -- about the bytes that it takes
            terms BLOB NOT NULL,
            data BLOB NOT NULL             -- last, so that a search does not read it
        )""",
        "CREATE INDEX chunks_series ON chunks (series)",
        "CREATE INDEX chunks_expiry ON chunks (expires_at)",
        "CREATE TABLE sizes (series TEXT PRIMARY KEY, cost INTEGER NOT NULL, count INTEGER NOT NULL)",
        """CREATE TRIGGER chunk_added AFTER INSERT ON chunks BEGIN
            INSERT INTO sizes VALUES (new.series, new.cost, 1)
            ON CONFLICT (series) DO UPDATE SET cost = cost + new.cost, count = count + 1;
        END""",
        """CREATE TRIGGER chunk_deleted AFTER DELETE ON chunks BEGIN
            UPDATE sizes SET cost = cost - old.cost, count = count - 1 WHERE series = old.series;
        END""",
    ),
)
_DELETE_EXPIRED = "DELETE FROM chunks WHERE id IN (SELECT id FROM chunks WHERE expires_at <= ? LIMIT ?)"
_DELETE_OLDEST_IF_FULL = """
    DELETE FROM chunks WHERE id = (SELECT min(id) FROM chunks WHERE series = :series)
    AND EXISTS (SELECT 1 FROM sizes WHERE series = :series AND cost > :cost)"""
# After a long stop, more than a page of expired chunks may come first. The next to expire then counts as the oldest.
_OLDEST = f"""
    WITH page AS (SELECT stored_at, expires_at FROM chunks WHERE series = ? ORDER BY id LIMIT {PAGE_SIZE})
    SELECT coalesce(
        (SELECT min(stored_at) FROM page WHERE expires_at > ?),
        (SELECT stored_at FROM chunks WHERE +series = ? AND expires_at > ? ORDER BY expires_at LIMIT 1)
    )"""


class SqliteHistory:
    """Implements broker/history.HistoryStore."""

    def __init__(self, path: Path, options: LimitStoreOptions) -> None:
        self._path = path
        self._options = DatabaseOptions(
            PURPOSE, SCHEMA, BrokerError, create=options.create, file_group=options.file_group
        )
        self._database: SqliteDatabase | None = None

    def add(self, series: str, chunk: Chunk, max_bytes: int, share: float) -> None:
        now = time.time()
        cost = int((len(chunk.terms) + len(chunk.data)) * ROUNDING) + OVERHEAD_BYTES
        row = series, now, now + chunk.lifetime, cost, chunk.terms, chunk.data
        bounds = {"series": series, "cost": max_bytes * share}
        with self._opened().transaction() as tx:
            tx.execute("INSERT INTO chunks VALUES (NULL, ?, ?, ?, ?, ?, ?)", row)
            tx.execute(_DELETE_EXPIRED, (now, CHUNK))
            for _ in range(CHUNK):  # after the size was lowered, later calls delete the rest
                if not tx.execute(_DELETE_OLDEST_IF_FULL, bounds).rowcount:
                    break

    def read(
        self, series: str, terms: Sequence[bytes], since: float, until: float = math.inf
    ) -> Iterator[tuple[float, bytes | None]]:
        if not self._path.exists():
            return
        database = self._opened()
        is_wanted = " AND ".join(["expires_at > ?", *["instr(terms, ?)"] * len(terms)])
        page = f"SELECT id, stored_at, {is_wanted} FROM chunks WHERE series = ? AND id < ? ORDER BY id DESC LIMIT ?"
        before = math.inf
        while rows := database.read(page, (time.time(), *terms, series, before, PAGE_SIZE)):
            for number, stored_at, wanted in rows:
                if stored_at < since:
                    return
                if wanted and stored_at <= until:
                    for (data,) in database.read("SELECT data FROM chunks WHERE id = ?", (number,)):
                        yield stored_at, data
            before, stored_at, _ = rows[-1]
            yield stored_at, None

    def oldest(self, series: str) -> float | None:
        if not self._path.exists():
            return None
        stored_at: float | None = self._opened().read(_OLDEST, (series, time.time()) * 2)[0][0]
        return stored_at

    def close(self) -> None:
        database, self._database = self._database, None
        if database is not None:
            database.close()

    def _opened(self) -> SqliteDatabase:
        if self._database is not None and self._database.moved:  # an operator has deleted the history
            self.close()
        if self._database is None:
            self._database = SqliteDatabase(self._path, self._options)
        return self._database
