"""A SQLite file in WAL mode: opens it, runs transactions, and turns SQLite's errors into ones that say what to do.

Waiting for a lock must not stop the other green threads. SQLite's own busy handler would, since it sleeps in C, so its
timeout is 0, and this file waits with ``time.sleep``, which lets them run in a patched process. Statements do block all
green threads, but only for microseconds as long as transactions are small: callers keep them to about a hundred rows.
One with a large message takes seconds. A native thread does all of it, up to its end, so that a task that blocks the
green threads meanwhile does not keep the file locked.

Before 3.51.3, SQLite could damage a file if one connection moved the write-ahead log into it while another one began
the log anew (https://sqlite.org/wal.html#walresetbug). SQLite does the former by itself after a commit, when others may
write. So that is off, and it is done here, over a second connection, while the first one has the lock of writers.
"""

from __future__ import annotations

import contextlib
import json
import logging
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

from greenworker.base.records import record
from greenworker.errors import GreenworkerError, StateFolderError
from greenworker.green.backends import in_native_thread
from greenworker.settings.state_files import Purpose, cannot_open, check_access, create_files

logger = logging.getLogger(__name__)

Result = TypeVar("Result")

LOCK_TIMEOUT = 10.0  # seconds: far longer than any transaction of ours, so a process that has the lock then is stuck
FIRST_NAP, LONGEST_NAP = 0.000_2, 0.01  # seconds between tries for the lock
# A commit writes whole pages. With half of SQLite's default of 4,096 it is a sixth cheaper; 1,024 gains nothing more.
PAGE_BYTES = 2048
LARGE_BYTES = 8 * 1024 * 1024  # of messages: to write or delete so many takes a tenth of a second
SYNCHRONOUS = ("normal", "full")
# The log is moved into the file when it has so many pages, as SQLite does; the first time, after so many commits.
LOG_PAGES, FIRST_LOOK = 1_000, 100
LARGE_LOG_BYTES = 8 * 1024 * 1024  # what a connection that is closed does not leave to others
NO_CHECKPOINTS = "PRAGMA wal_autocheckpoint = 0"  # for each connection that writes

# SQLite keeps its files' numbers for the whole process, and cannot be told that they are gone.
FILES_CLOSED = (
    "{} cannot be used in this process any more, for it has closed all open files after it had used this one, as it "
    "does to become a daemon: call app.close() before it forks, or send the first task after all that"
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
class Column:
    """The column of a table whose values may be large."""

    table: str
    name: str


@record
class Opening:
    """How to open a file. ``unavailable`` is the class of errors that can pass (disk full, lock held, I/O error)."""

    purpose: Purpose
    schema: Schema
    unavailable: type[GreenworkerError]
    create: bool = False
    synchronous: str = "normal"
    file_group: str | None = None
    lock_timeout: float = LOCK_TIMEOUT


class Database:
    """A connection to the file. Any greenlet or thread may call ``read`` and ``transaction``; others wait meanwhile."""

    def __init__(self, path: Path, opening: Opening) -> None:
        """Open the file; create it if ``opening.create``. Raises StateFolderError or ``opening.unavailable``."""
        if opening.synchronous not in SYNCHRONOUS:
            raise ValueError(f"synchronous must be one of {', '.join(SYNCHRONOUS)}, not {opening.synchronous!r}")
        self.path = path
        self._opening = opening
        self._lock = threading.Lock()  # also guards the next four
        self._look_after = self._commits_left = FIRST_LOOK
        self._in_thread = False  # whether a native thread uses the connection
        self._committed = False  # whether it has ended the present transaction
        if opening.create:
            create_files(path, opening.purpose, opening.file_group)
        check_access(path, opening.purpose)
        self._opened_identity = self._identity()
        try:
            self._uri = f"file:{quote(str(path))}?mode=rw"
            self._connection = sqlite3.connect(
                self._uri,
                uri=True,
                timeout=0,
                isolation_level=None,
                check_same_thread=False,
            )
            try:
                self._prepare()
            except BaseException:
                self._connection.close()
                raise
        except sqlite3.DatabaseError as exc:
            raise self._explained(exc) from exc

    def read(self, sql: str, parameters: Sequence[Any] = (), size: int = 0) -> list[Any]:
        """Run a query outside of transactions and return all its rows. ``size``: their bytes, if they may be many."""

        def query() -> list[Any]:
            return self._connection.execute(sql, parameters).fetchall()

        deadline = time.monotonic() + self._opening.lock_timeout
        self._reserve(deadline)
        try:
            return self._patiently(partial(self._aside, query) if size > LARGE_BYTES else query, deadline)
        except sqlite3.DatabaseError as exc:
            raise self._explained(exc) from exc
        finally:
            self._lock.release()

    def transaction(self, timeout: float | None = None) -> TransactionBlock:
        """A write transaction, committed at the end of the ``with`` block, rolled back if the block raises.

        ``timeout``: seconds to wait for the file's lock. The block must not wait for anything, since others wait for
        it.
        """
        return TransactionBlock(self, self._opening.lock_timeout if timeout is None else timeout)

    def write(self, work: Callable[[sqlite3.Connection], Result], size: int, timeout: float | None = None) -> Result:
        """Call ``work`` in a ``transaction``, in which it writes or deletes ``size`` bytes of messages.

        It may run in a native thread, so it must neither log nor take locks.
        """
        with self.transaction(timeout) as tx:
            return work(tx) if size <= LARGE_BYTES else self._aside(partial(self._write_to_end, work))

    def read_any_size(self, sql: str, parameters: Sequence[Any]) -> list[Any]:
        """As ``read``, for a row whose size is not known."""
        rows = self._unless_large(lambda: self._connection.execute(sql, parameters).fetchall())
        return self.read(sql, parameters, LARGE_BYTES + 1) if rows is None else rows

    def first_batch(self, column: Column, ids: Sequence[int]) -> tuple[int, int]:
        """How many of these rows, from the first, are a batch, and about their bytes in ``column``: either some that
        are not large together, or one that is.
        """
        sql = f"SELECT ifnull(length(t.{column.name}), 0) FROM json_each(?) LEFT JOIN {column.table} t ON t.id = value"
        count = total = 0

        def measure() -> bool:
            nonlocal count, total
            with closing(self._connection.execute(sql, (json.dumps(list(ids)),))) as rows:
                for (size,) in rows:
                    if count and total + size > LARGE_BYTES:
                        break
                    count, total = count + 1, total + size
            return True

        if ids and self._unless_large(measure) is None and not count:
            return 1, LARGE_BYTES + 1
        return count, total

    def _unless_large(self, query: Callable[[], Result]) -> Result | None:
        """Call ``query``; None, at once, if it comes to a large value that it would have to read.

        Before 3.43, SQLite has no other way to tell the size of a text without reading it. (``blobopen`` would, but
        Python keeps something of each until the connection is closed.)
        """
        deadline = time.monotonic() + self._opening.lock_timeout
        self._reserve(deadline)
        try:
            before = self._connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, LARGE_BYTES)
            try:
                return self._patiently(query, deadline)
            finally:
                self._connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, before)
        except sqlite3.DatabaseError as exc:
            if primary_code(exc) == sqlite3.SQLITE_TOOBIG:
                return None
            raise self._explained(exc) from exc
        finally:
            self._lock.release()

    def delete_batch(self, table: str, condition: str, parameters: Sequence[Any], column: Column, most: int) -> int:
        """Delete up to ``most`` rows that meet ``condition``, or fewer if they are large; returns how many.

        ``column``: what is deleted with them, in rows of the same ids.
        """
        chosen = f"SELECT id FROM {table} WHERE {condition} LIMIT ?"
        count, size = self.first_batch(column, [row for (row,) in self.read(chosen, (*parameters, most))])
        statement = f"DELETE FROM {table} WHERE id IN ({chosen})"
        return count and self.write(lambda tx: tx.execute(statement, (*parameters, count)).rowcount, size)

    def _aside(self, call: Callable[[], Result]) -> Result:
        self._in_thread = True
        try:
            return in_native_thread(call)
        finally:
            self._in_thread = False

    def _write_to_end(self, work: Callable[[sqlite3.Connection], Result]) -> Result:
        with self._connection:  # commits, or rolls back
            result = work(self._connection)
        self._committed = True
        self._shorten_log()  # now, for it would take as long in a later transaction
        return result

    def begin(self, timeout: float) -> sqlite3.Connection:
        """For TransactionBlock: wait for the lock, and begin a transaction."""
        deadline = time.monotonic() + timeout
        self._reserve(deadline)
        self._committed = False
        try:
            self._patiently(lambda: self._connection.execute("BEGIN IMMEDIATE"), deadline)
        except BaseException as exc:
            if self._connection.in_transaction:  # a time limit was raised right after BEGIN
                self._connection.execute("ROLLBACK")
            self._lock.release()
            if isinstance(exc, sqlite3.DatabaseError):
                raise self._explained(exc) from exc
            raise
        return self._connection

    def end(self, exc: BaseException | None) -> None:
        """For TransactionBlock: commit, or roll back if the block raised ``exc``, and release the lock."""
        try:
            if exc is None:
                try:
                    if not self._committed:
                        self._connection.execute("COMMIT")
                        self._commits_left -= 1
                    if self._commits_left <= 0 and (failure := self._shorten_log()) is not None:
                        logger.debug("The write-ahead log of %s is not moved into the file: %s", self.path, failure)
                    return
                except sqlite3.DatabaseError as failed:
                    exc = failed
            if self._connection.in_transaction:  # if the disk is full, SQLite has already rolled back
                self._connection.execute("ROLLBACK")
        finally:
            self._lock.release()
        if isinstance(exc, sqlite3.DatabaseError):
            raise self._explained(exc) from exc

    def _shorten_log(self) -> Exception | None:
        """Move the write-ahead log into the file. That is tried again later if the lock is taken, or if it fails; then
        the error is returned.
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
            wanted = self._look_after * LOG_PAGES // max(1, pages)
            self._look_after = self._commits_left = min(max(wanted, FIRST_LOOK // 10), 2 * self._look_after)
            return None
        finally:
            self._connection.execute("ROLLBACK")

    @property
    def moved(self) -> bool:
        """Whether our path leads to another file by now, or to none, so that nobody will read what we write."""
        try:
            return self._identity() != self._opened_identity
        except OSError:
            return True

    def close(self) -> None:
        """Close the connection. Harmless twice. The last one to close merges the write-ahead log into the file.

        A native thread must not lose the connection that it uses: this waits for one, or leaves the connection open.
        """
        if self._lock.acquire(timeout=self._opening.lock_timeout if self._in_thread else 0):
            try:
                with contextlib.suppress(OSError, sqlite3.Error):  # there is no log, or we are closed already
                    if self.path.with_name(f"{self.path.name}-wal").stat().st_size > LARGE_LOG_BYTES:
                        self._shorten_log()
            finally:
                self._lock.release()
        if self._in_thread:
            logger.warning("%s is left open: a large message is still being written or read", self.path)
        else:
            self._connection.close()

    def _identity(self) -> tuple[int, int]:
        status = self.path.stat()
        return status.st_dev, status.st_ino

    def _prepare(self) -> None:
        deadline = time.monotonic() + self._opening.lock_timeout
        version = self._checked_version(deadline)
        if version == 0 and not self._opening.create:
            raise StateFolderError(
                f"{self._opening.purpose.name}: {self.path} has no tables yet, and only the worker makes them. "
                f"Start the worker first, or name its file in {self._opening.purpose.setting}"
            )
        if version == 0:
            self._connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
            self._patiently(lambda: self._connection.execute("PRAGMA journal_mode = WAL"), deadline)
        for pragma in (
            f"synchronous = {self._opening.synchronous}",
            NO_CHECKPOINTS.removeprefix("PRAGMA "),
            "journal_size_limit = 67108864",  # a checkpoint shrinks a larger write-ahead log to 64 MiB
            "cache_size = -500",  # 500 KiB for each connection; the kernel caches the file, too
            "temp_store = memory",
        ):
            self._connection.execute(f"PRAGMA {pragma}")
        if version == 0:
            self._create_tables()

    def _checked_version(self, deadline: float) -> int:
        schema, purpose = self._opening.schema, self._opening.purpose
        version = self._pragma("user_version", deadline)
        if version > schema.version:
            raise StateFolderError(
                f"{purpose.name}: {self.path} was written by a newer greenworker (schema {version}, this one knows "
                f"{schema.version}): upgrade this one, or name another file in {purpose.setting}"
            )
        tables = self._patiently(
            lambda: self._connection.execute("SELECT count(*) FROM sqlite_schema").fetchone()[0], deadline
        )
        if (version or tables) and self._pragma("application_id", deadline) != schema.application_id:
            raise StateFolderError(
                f"{purpose.name}: {self.path} is an SQLite file of something else: "
                f"name another file in {purpose.setting}"
            )
        return version

    def _pragma(self, name: str, deadline: float) -> int:
        return int(self._patiently(lambda: self._connection.execute(f"PRAGMA {name}").fetchone()[0], deadline))

    def _create_tables(self) -> None:
        schema = self._opening.schema
        with self.transaction() as connection:
            if connection.execute("PRAGMA user_version").fetchone()[0] != 0:
                return  # another worker, starting at the same moment, was first
            for statement in schema.script:
                connection.execute(statement)
            connection.execute(f"PRAGMA application_id = {schema.application_id}")
            connection.execute(f"PRAGMA user_version = {schema.version}")

    def _patiently(self, call: Callable[[], Result], deadline: float) -> Result:
        """Return ``call()``, tried again until ``deadline`` while another process holds the lock that it needs."""
        nap = FIRST_NAP
        while True:
            try:
                return call()
            except sqlite3.OperationalError as exc:
                if primary_code(exc) not in _CONTENDED or time.monotonic() >= deadline:
                    raise
            time.sleep(nap)
            nap = min(nap * 2, LONGEST_NAP)

    def _reserve(self, deadline: float) -> None:
        """Reserve the connection for this caller. Raises ``unavailable`` if that takes until ``deadline``."""
        if not self._lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
            raise self._opening.unavailable(f"{self._opening.purpose.name}: {self.path} is busy in this process")

    def _explained(self, exc: sqlite3.DatabaseError) -> Exception:
        """The error to raise for ``exc``: one that says what to do, or ``exc`` itself if it is a bug of ours."""
        code, name, path = primary_code(exc), self._opening.purpose.name, self.path
        unavailable = self._opening.unavailable
        if code in _FORBIDDEN:
            return StateFolderError(cannot_open(path, self._opening.purpose, str(exc)))
        if code in DAMAGED:
            return StateFolderError(
                f"{name}: {path} is damaged, or no SQLite file ({exc}). Stop all workers, move it away together "
                f"with {path.name}-wal and {path.name}-shm, save what can be saved with "
                f"'sqlite3 {path.name} .recover', and start again"
            )
        no_room_for_shm = getattr(exc, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_SHMSIZE
        if code == sqlite3.SQLITE_FULL or no_room_for_shm:
            return unavailable(f"{name}: no space left for {path}: free some on its disk")
        if code == sqlite3.SQLITE_IOERR:
            return unavailable(f"{name}: reading or writing {path} failed: {exc}")
        if code == sqlite3.SQLITE_PROTOCOL or code in _CONTENDED:
            known = code in _CONTENDED
            reason = f"another process keeps {path} locked" if known else FILES_CLOSED.format(path)
            return unavailable(f"{name}: {reason} ({exc})")
        return exc


class TransactionBlock:
    """The ``with`` block of one transaction. A class is faster than a generator, and every message needs one."""

    __slots__ = ("_database", "_timeout")

    def __init__(self, database: Database, timeout: float) -> None:
        self._database = database
        self._timeout = timeout

    def __enter__(self) -> sqlite3.Connection:
        return self._database.begin(self._timeout)

    def __exit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        self._database.end(exc)


def primary_code(exc: sqlite3.Error) -> int:
    """SQLite's primary result code of an error, or 0 for errors of the module sqlite3 itself, which have none."""
    return int(getattr(exc, "sqlite_errorcode", 0) or 0) & 0xFF
