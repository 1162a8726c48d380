"""A result store in a SQLite file: one row for each result document, and one transaction for each batch.

A single upsert writes a result. It replaces the task's previous state unless that is SUCCESS, which is final.
"""

from __future__ import annotations

import logging
import sqlite3
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from greenworker.broker.sqlite.database import Database, DatabaseOptions, LargeColumn, Schema
from greenworker.errors import ResultsError, StateFolderError
from greenworker.protocol.results import SUCCESS, ResultMeta
from greenworker.results.record import Record, RefusedRecordError
from greenworker.results.store import BufferedResults, ResultsOptions, is_final, require_final
from greenworker.settings.state_files import RESULTS_FILE

logger = logging.getLogger(__name__)

EXPIRY_INTERVAL, EXPIRY_CHUNK = 30.0, 500
MIN_POLL, MAX_POLL = 0.005, 0.1  # seconds between polls while waiting for a result

SCHEMA = Schema(
    application_id=0x67_77_6B_72,  # "gwkr"
    version=1,
    script=(
        """CREATE TABLE results (
            id INTEGER PRIMARY KEY,
            task_id TEXT NOT NULL UNIQUE,
            status TEXT NOT NULL,
            content_type TEXT NOT NULL,
            content_encoding TEXT NOT NULL,
            document NOT NULL,             -- TEXT where the encoding is utf-8, else BLOB
            expires_at REAL                -- Unix time
        )""",
        "CREATE INDEX results_expiring ON results (expires_at) WHERE expires_at IS NOT NULL",
    ),
)

DOCUMENTS = LargeColumn("results", "document")

_WRITE = f"""INSERT INTO results (task_id, status, content_type, content_encoding, document, expires_at)
    VALUES (?1, ?2, ?3, ?4, iif(?4 = 'utf-8', CAST(?5 AS TEXT), ?5), ?6) ON CONFLICT (task_id) DO UPDATE SET
    status = excluded.status, content_type = excluded.content_type, content_encoding = excluded.content_encoding,
    document = excluded.document, expires_at = excluded.expires_at
    WHERE status <> '{SUCCESS}' OR expires_at <= ?7"""
_READ = """SELECT content_type, content_encoding, document FROM results
    WHERE task_id = ? AND (expires_at IS NULL OR expires_at > ?)"""


class SqliteResults(BufferedResults):
    """Implements ResultStore (results/store.py)."""

    def __init__(self, path: Path, options: ResultsOptions | None = None) -> None:
        super().__init__(str(path), options or ResultsOptions())
        self._path = path
        self._database: Database | None = None
        self._expired_by: float | None = None  # Unix time at which the current expiry pass began

    def start(self) -> None:
        """Open the file, creating it if ``options.create``. Raise StateFolderError or ResultsError."""
        if self._database is None:
            self._database = Database(self._path, self._opening())
            self.writer.start()

    def stop(self) -> None:
        if self._database is not None:
            self.writer.stop()
            self._database.close()
            self._database = None

    def get(self, task_id: str) -> ResultMeta | None:
        rows = self._opened().read(_READ, (task_id, time.time()))
        if not rows:
            return None
        content_type, content_encoding, document = rows[0]
        accept = (content_type,)  # safe, since only greenworker writes this file; the setting may have changed
        return self.decode_document(task_id, document, content_type, content_encoding, accept)

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        deadline, poll = time.monotonic() + timeout, MIN_POLL
        while not is_final(meta := self.get(task_id)):
            left = deadline - time.monotonic()
            if left <= 0:
                break
            time.sleep(min(poll, left))
            poll = min(poll * 1.5, MAX_POLL)
        return require_final(meta, task_id, timeout)

    def forget(self, task_id: str) -> None:
        self._opened().delete_batch("results", "task_id = ?", (task_id,), DOCUMENTS, 1)

    def _opening(self) -> DatabaseOptions:
        return DatabaseOptions(
            purpose=RESULTS_FILE,
            schema=SCHEMA,
            unavailable=ResultsError,
            create=self.options.create,
            synchronous=self.options.synchronous,
            file_group=self.options.file_group,
        )

    def _opened(self) -> Database:
        database = self._database
        if database is None:
            raise ResultsError("results store: not started, or already stopped")
        if database.moved:
            logger.warning("%s was moved or deleted; reopening it", self._path)
            self._database = database = Database(self._path, self._opening())  # the old one stays open for its readers
        return database

    # --- called by the writer's thread --------------------------------------------------------------------------

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        now, expires = time.time(), self.options.expires
        expires_at = None if expires is None else now + expires
        rows = [
            (
                record.task_id,
                record.meta.status,
                record.content_type,
                record.content_encoding,
                record.body,
                expires_at,
                now,
            )
            for record in batch
        ]
        try:
            with self._opened().transaction() as tx:
                tx.executemany(_WRITE, rows)
        except ResultsError as exc:
            if len(batch) == 1 and isinstance(exc.__cause__, sqlite3.DataError):  # for example, too large
                return {batch[0]: RefusedRecordError(str(exc))}
            raise
        return {}

    def maintain(self) -> float:
        self._expired_by = self._expired_by or time.time()
        if self._expire(self._expired_by):
            return 0.0
        self._expired_by = None
        return EXPIRY_INTERVAL

    def _expire(self, cutoff: float) -> int:
        """Delete up to EXPIRY_CHUNK results that had expired by ``cutoff``, and return how many."""
        try:
            return self._opened().delete_batch("results", "expires_at <= ?", (cutoff,), DOCUMENTS, EXPIRY_CHUNK)
        except (ResultsError, StateFolderError) as exc:
            logger.warning("Cannot delete expired results; retrying in %g s: %s", EXPIRY_INTERVAL, exc)
            return 0
