"""A result store in a SQLite file: one row for each result document, and one transaction for each batch.

A single upsert writes a result. It replaces the task's previous state unless that is SUCCESS, which is final.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from greenworker.broker.results.record import Record
from greenworker.broker.results.store import Document, ResultsOptions
from greenworker.broker.sql.results import EXPIRY_INTERVAL, PolledResults
from greenworker.broker.sqlite.database import CHUNK, DatabaseOptions, Schema, SqliteDatabase
from greenworker.broker.sqlite.groups import SqliteGroups
from greenworker.errors import ResultsError, StateFolderError
from greenworker.protocol.results import SUCCESS, ResultMeta
from greenworker.settings.state_files import RESULTS_FILE

logger = logging.getLogger(__name__)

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

_WRITE = f"""INSERT INTO results (task_id, status, content_type, content_encoding, document, expires_at)
    VALUES (?1, ?2, ?3, ?4, iif(?4 = 'utf-8', CAST(?5 AS TEXT), ?5), ?6) ON CONFLICT (task_id) DO UPDATE SET
    status = excluded.status, content_type = excluded.content_type, content_encoding = excluded.content_encoding,
    document = excluded.document, expires_at = excluded.expires_at
    WHERE status <> '{SUCCESS}' OR expires_at <= ?7"""
_READ = """SELECT content_type, content_encoding, document FROM results
    WHERE task_id = ? AND (expires_at IS NULL OR expires_at > ?)"""
_READ_MANY = """SELECT task_id, document, content_type, content_encoding FROM results
    WHERE task_id IN ({}) AND (expires_at IS NULL OR expires_at > ?)"""


class SqliteResults(PolledResults):
    """Implements ResultStore (broker/results/store.py)."""

    groups: SqliteGroups

    def __init__(self, path: Path, options: ResultsOptions | None = None) -> None:
        super().__init__(str(path), options or ResultsOptions())
        self._path = path
        self._database: SqliteDatabase | None = None
        self.groups = SqliteGroups(self._opened, self.options.expires)

    def start(self) -> None:
        """Open the file, creating it if ``options.create``. Raise StateFolderError or ResultsError."""
        if self._database is None:
            self._database = SqliteDatabase(self._path, self._database_options())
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
        return self.decode(task_id, Document(document, content_type, content_encoding))

    def decode(self, task_id: str, document: Document) -> ResultMeta:
        accept = (document.content_type,)  # safe, since only greenworker writes this file; the setting may have changed
        return self.decode_document(task_id, *document, accept)

    def read_documents(self, task_ids: Sequence[str]) -> Mapping[str, Document | ResultsError]:
        query = _READ_MANY.format(",".join("?" * len(task_ids)))
        rows = self._opened().read(query, (*task_ids, time.time()))
        return {task_id: Document(*document) for task_id, *document in rows}

    def forget(self, task_id: str) -> None:
        self._opened().delete_batch("results", "task_id = ?", (task_id,))

    def _database_options(self) -> DatabaseOptions:
        options = self.options
        return DatabaseOptions(
            RESULTS_FILE, SCHEMA, ResultsError, options.create, options.synchronous, options.file_group
        )

    def _opened(self) -> SqliteDatabase:
        database = self._database
        if database is None:
            raise ResultsError("results store: not started, or already stopped")
        if database.moved:
            logger.warning("%s was moved or deleted; reopening it", self._path)
            # The old one stays open for its readers.
            self._database = database = SqliteDatabase(self._path, self._database_options())
        return database

    # --- called by the writer's thread --------------------------------------------------------------------------

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        now, expires = time.time(), self.options.expires
        rows = [
            (
                record.task_id,
                record.meta.status,
                record.content_type,
                record.content_encoding,
                record.body,
                None if expires is None else now + expires + record.meta.extra_ttl,
                now,
            )
            for record in batch
            if record.part is None
        ]
        if rows:
            with self._opened().transaction() as tx:
                tx.executemany(_WRITE, rows)
        return self.groups.count(batch) if len(rows) < len(batch) else {}

    def maintain(self) -> float:
        """Delete a batch of expired results. Return 0 if there may be more."""
        try:
            if (
                self._opened().delete_batch("results", "expires_at <= ?", (time.time(),)) == CHUNK
                or self.groups.expire()
            ):
                return 0.0
        except (ResultsError, StateFolderError) as exc:
            logger.warning("Cannot delete expired results; retrying in %g s: %s", EXPIRY_INTERVAL, exc)
        return EXPIRY_INTERVAL
