"""A SQLite database in WAL mode: opening it, transactions, and errors that say what to do.

Waiting for a lock must not block the event loop. SQLite's busy handler would, because it sleeps in C, so its timeout is
0 and this module retries with ``time.sleep``, which yields in a patched process. Statements do block the loop, but only
briefly while transactions are small: callers limit them to CHUNK rows.

Before 3.51.3, SQLite could corrupt a database if one connection checkpointed the write-ahead log while another reset it
(https://sqlite.org/wal.html#walresetbug). Automatic checkpoints run after a commit, when others may be writing. They
are therefore disabled, and this module checkpoints over a second connection while the first holds the write lock.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

from greenworker.base.records import record
from greenworker.errors import GreenworkerError, StateFolderError
from greenworker.settings.state_files import Purpose, cannot_open, check_access, create_files

logger = logging.getLogger(__name__)


CHUNK = 100  # the maximum number of rows that one transaction changes
LOCK_TIMEOUT = 10.0  # seconds; far longer than any of our transactions, so the lock's holder must be stuck
MIN_BACKOFF, MAX_BACKOFF = 0.000_2, 0.01  # seconds between attempts to get the lock
# A commit writes whole pages. With half of SQLite's default of 4,096 it is a sixth cheaper; 1,024 gains nothing more.
PAGE_BYTES = 2048
SYNCHRONOUS = ("normal", "full")
# Checkpoint when the log has about this many pages, as SQLite does; the first time, after this many commits.
LOG_PAGES, FIRST_CHECKPOINT = 1_000, 100
LARGE_LOG_BYTES = 8 * 1024 * 1024  # a log larger than this is checkpointed when a connection closes
NO_CHECKPOINTS = "PRAGMA wal_autocheckpoint = 0"  # for each connection that writes

# SQLite caches file descriptors for the whole process, and cannot be told that they were closed.
FILES_CLOSED = (
    "{} can no longer be used in this process, which closed all its file descriptors after using it, as a daemon "
    "does: call app.close() before daemonizing, or send the first task afterwards"
)
_CONTENDED = {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}
_FORBIDDEN = {sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_AUTH}
DAMAGED = {sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT}


@record
class Schema:
    """The tables of one kind of file. ``application_id`` marks the file as ours (SQLite header, offset 68)."""

    application_id: int
    version: int
    script: Sequence[str]


@record
class DatabaseOptions:
    """How to open a database. ``unavailable`` is raised for transient errors: disk full, lock held, I/O error."""

    purpose: Purpose
    schema: Schema
    unavailable: type[GreenworkerError]
    create: bool = False
    synchronous: str = "normal"
    file_group: str | None = None
    lock_timeout: float = LOCK_TIMEOUT


class SqliteDatabase:
    """A connection to the database. It is thread-safe: concurrent reads and transactions are serialized."""

    def __init__(self, path: Path, options: DatabaseOptions) -> None:
        """Open the file, creating it if ``options.create``. Raise StateFolderError or ``options.unavailable``."""
        if options.synchronous not in SYNCHRONOUS:
            raise ValueError(f"synchronous must be one of {', '.join(SYNCHRONOUS)}, not {options.synchronous!r}")
        self.path = path
        self._options = options
        self._lock = threading.Lock()  # also guards the next two
        self._checkpoint_interval = self._commits_left = FIRST_CHECKPOINT
        if options.create:
            create_files(path, options.purpose, options.file_group)
        check_access(path, options.purpose)
        self._opened_identity = self._identity()
        try:
            self._uri = f"file:{quote(str(path))}?mode=rw"
            self._connection = sqlite3.connect(
                self._uri, uri=True, timeout=0, isolation_level=None, check_same_thread=False
            )
            try:
                self._prepare()
            except BaseException:
                self._connection.close()
                raise
        except sqlite3.DatabaseError as exc:
            raise self._translate_error(exc) from exc

    def read(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Run a query outside any transaction, and return all its rows."""
        deadline = time.monotonic() + self._options.lock_timeout
        self._acquire(deadline)
        try:
            return self._retry_locked(lambda: self._connection.execute(sql, parameters).fetchall(), deadline)
        except sqlite3.DatabaseError as exc:
            raise self._translate_error(exc) from exc
        finally:
            self._lock.release()

    def transaction(self, timeout: float | None = None) -> TransactionBlock:
        """Return a write transaction, which commits at the end of the ``with`` block or rolls back if it raises.

        ``timeout`` is the seconds to wait for the write lock. The block holds that lock, so it must not wait for
        anything.
        """
        return TransactionBlock(self, self._options.lock_timeout if timeout is None else timeout)

    def delete_batch(self, table: str, condition: str, parameters: Sequence[Any]) -> int:
        """Delete up to CHUNK rows that meet ``condition``, and return how many. Only take the write lock if any do."""
        chosen = f"SELECT id FROM {table} WHERE {condition} LIMIT ?"
        if not self.read(chosen, (*parameters, 1)):
            return 0
        with self.transaction() as tx:
            return tx.execute(f"DELETE FROM {table} WHERE id IN ({chosen})", (*parameters, CHUNK)).rowcount

    def begin(self, timeout: float) -> sqlite3.Connection:
        """Wait for the write lock and begin a transaction. Called by TransactionBlock."""
        deadline = time.monotonic() + timeout
        self._acquire(deadline)
        try:
            self._retry_locked(lambda: self._connection.execute("BEGIN IMMEDIATE"), deadline)
        except BaseException as exc:
            if self._connection.in_transaction:  # a time limit was raised right after BEGIN
                self._connection.execute("ROLLBACK")
            self._lock.release()
            if isinstance(exc, sqlite3.DatabaseError):
                raise self._translate_error(exc) from exc
            raise
        return self._connection

    def end(self, exc: BaseException | None) -> None:
        """Commit, or roll back if the block raised ``exc``, and release the lock. Called by TransactionBlock."""
        try:
            if exc is None:
                try:
                    self._connection.execute("COMMIT")
                    self._commits_left -= 1
                    if self._commits_left <= 0 and (failure := self._checkpoint()) is not None:
                        logger.debug("Cannot checkpoint %s: %s", self.path, failure)
                    return
                except sqlite3.DatabaseError as failed:
                    exc = failed
            if self._connection.in_transaction:  # if the disk is full, SQLite has already rolled back
                self._connection.execute("ROLLBACK")
        finally:
            self._lock.release()
        if isinstance(exc, sqlite3.DatabaseError):
            raise self._translate_error(exc) from exc

    def _checkpoint(self) -> Exception | None:
        """Checkpoint the write-ahead log, and return the error if that fails.

        After a failure, or if the write lock is taken, the next commit tries again.
        """
        self._commits_left = 1
        try:
            self._connection.execute("BEGIN IMMEDIATE")
        except sqlite3.DatabaseError:
            return None
        try:
            with closing(sqlite3.connect(self._uri, uri=True, timeout=0, isolation_level=None)) as other:
                _, pages, _ = other.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        except sqlite3.DatabaseError as exc:
            return exc
        else:
            wanted = self._checkpoint_interval * LOG_PAGES // max(1, pages)
            self._checkpoint_interval = self._commits_left = min(
                max(wanted, FIRST_CHECKPOINT // 10), 2 * self._checkpoint_interval
            )
            return None
        finally:
            self._connection.execute("ROLLBACK")

    @property
    def moved(self) -> bool:
        """Whether the path now names another file, or none, so that our writes would never be read."""
        try:
            return self._identity() != self._opened_identity
        except OSError:
            return True

    def close(self) -> None:
        """Close the connection. Idempotent. The last connection to close checkpoints the write-ahead log."""
        if self._lock.acquire(blocking=False):
            try:
                with suppress(OSError, sqlite3.Error):  # there is no log, or this is already closed
                    if self.path.with_name(f"{self.path.name}-wal").stat().st_size > LARGE_LOG_BYTES:
                        self._checkpoint()
            finally:
                self._lock.release()
        self._connection.close()

    def _identity(self) -> tuple[int, int]:
        status = self.path.stat()
        return status.st_dev, status.st_ino

    def _prepare(self) -> None:
        deadline = time.monotonic() + self._options.lock_timeout
        version = self._checked_version(deadline)
        if version == 0 and not self._options.create:
            raise StateFolderError(
                f"{self._options.purpose.name}: {self.path} has no tables yet, and only the worker creates them. "
                f"Start the worker first, or name its file in {self._options.purpose.setting}"
            )
        if version == 0:
            self._connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
            self._retry_locked(lambda: self._connection.execute("PRAGMA journal_mode = WAL"), deadline)
        for pragma in (
            f"synchronous = {self._options.synchronous}",
            NO_CHECKPOINTS.removeprefix("PRAGMA "),
            "journal_size_limit = 67108864",  # a checkpoint shrinks a larger write-ahead log to 64 MiB
            "cache_size = -500",  # 500 KiB for each connection; the kernel caches the file, too
            "temp_store = memory",
        ):
            self._connection.execute(f"PRAGMA {pragma}")
        if version == 0:
            self._create_tables()

    def _checked_version(self, deadline: float) -> int:
        schema, purpose = self._options.schema, self._options.purpose
        version = self._pragma("user_version", deadline)
        if version > schema.version:
            raise StateFolderError(
                f"{purpose.name}: {self.path} was written by a newer greenworker (schema {version}, expected "
                f"{schema.version}): upgrade greenworker, or name another file in {purpose.setting}"
            )
        tables = self._retry_locked(
            lambda: self._connection.execute("SELECT count(*) FROM sqlite_schema").fetchone()[0], deadline
        )
        if (version or tables) and self._pragma("application_id", deadline) != schema.application_id:
            raise StateFolderError(
                f"{purpose.name}: {self.path} is another application's SQLite database: "
                f"name another file in {purpose.setting}"
            )
        return version

    def _pragma(self, name: str, deadline: float) -> int:
        return int(self._retry_locked(lambda: self._connection.execute(f"PRAGMA {name}").fetchone()[0], deadline))

    def _create_tables(self) -> None:
        schema = self._options.schema
        with self.transaction() as connection:
            if connection.execute("PRAGMA user_version").fetchone()[0] != 0:
                return  # another worker that started at the same time has created them
            for statement in schema.script:
                connection.execute(statement)
            connection.execute(f"PRAGMA application_id = {schema.application_id}")
            connection.execute(f"PRAGMA user_version = {schema.version}")

    def _retry_locked[Result](self, call: Callable[[], Result], deadline: float) -> Result:
        """Return ``call()``, retrying until ``deadline`` while another process holds the lock that it needs."""
        backoff = MIN_BACKOFF
        while True:
            try:
                return call()
            except sqlite3.OperationalError as exc:
                if primary_code(exc) not in _CONTENDED or time.monotonic() >= deadline:
                    raise
            time.sleep(backoff)
            backoff = min(backoff * 2, MAX_BACKOFF)

    def _acquire(self, deadline: float) -> None:
        """Acquire the connection for this caller. Raise ``unavailable`` at ``deadline``."""
        if not self._lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
            raise self._options.unavailable(f"{self._options.purpose.name}: {self.path} is busy in this process")

    def _translate_error(self, exc: sqlite3.DatabaseError) -> Exception:
        """Return the error to raise for ``exc``: one that says what to do, or ``exc`` itself if it is our bug."""
        code, name, path = primary_code(exc), self._options.purpose.name, self.path
        unavailable = self._options.unavailable
        if code in _FORBIDDEN:
            return StateFolderError(cannot_open(path, self._options.purpose, str(exc)))
        if code in DAMAGED:
            return StateFolderError(
                f"{name}: {path} is damaged or is not SQLite ({exc}). Stop all workers, move it away together "
                f"with {path.name}-wal and {path.name}-shm, salvage its data with "
                f"'sqlite3 {path.name} .recover', and start again"
            )
        no_space_for_shm = getattr(exc, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_SHMSIZE
        if code == sqlite3.SQLITE_FULL or no_space_for_shm:
            return unavailable(f"{name}: no space left for {path}: free up disk space")
        if code == sqlite3.SQLITE_IOERR:
            return unavailable(f"{name}: reading or writing {path} failed: {exc}")
        if code == sqlite3.SQLITE_PROTOCOL or code in _CONTENDED:
            reason = f"another process holds the lock on {path}" if code in _CONTENDED else FILES_CLOSED.format(path)
            return unavailable(f"{name}: {reason} ({exc})")
        return exc


class TransactionBlock:
    """The context manager of one transaction. Every message needs one, and a class is faster than a generator."""

    __slots__ = ("_database", "_timeout")

    def __init__(self, database: SqliteDatabase, timeout: float) -> None:
        self._database = database
        self._timeout = timeout

    def __enter__(self) -> sqlite3.Connection:
        return self._database.begin(self._timeout)

    def __exit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        self._database.end(exc)


def primary_code(exc: sqlite3.Error) -> int:
    """Return an error's primary SQLite result code, or 0 for errors of the sqlite3 module itself."""
    return int(getattr(exc, "sqlite_errorcode", 0) or 0) & 0xFF
