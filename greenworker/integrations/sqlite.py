"""Makes ``sqlite3`` wait for a lock in the hub, not in C, where it would keep the lock's holder from running.

SQLite's own timeout is set to 0, and a call that finds the database locked is repeated. Running every call in a thread
would be simpler, but then short transactions, which never yield now, would overlap and fail each other.
"""

from __future__ import annotations

import random
import re
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from itertools import chain, islice
from typing import Any

from greenworker.green.rollback import roll_back_on_stop
from greenworker.integrations.drivers.subclasses import with_base
from greenworker.integrations.drivers.threads import DriverThreads
from greenworker.integrations.drivers.transactions import TransactionOwner

MIN_DELAY, MAX_DELAY = 0.001, 0.2  # seconds between attempts
SPECIAL = re.compile(r"\b(returning|busy_timeout)\b", re.IGNORECASE)
LOCKED = {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_BUSY_RECOVERY}


def install(threads: DriverThreads) -> None:
    """Make ``sqlite3.connect`` return cooperative connections, unless they would not wait anyway."""
    original: Any = sqlite3.connect
    Connection.threads = threads
    threads.block_as_in_celery()

    @wraps(original)
    def connect(*args: Any, **kwargs: Any) -> Any:
        if threads.can_wait() and kwargs.get("timeout") != 0 and len(args) < 6:  # the sixth is the factory
            kwargs["factory"] = with_base(kwargs.get("factory", Connection), Connection)
        return original(*args, **kwargs)

    sqlite3.connect = sqlite3.dbapi2.connect = connect


class Connection(sqlite3.Connection):
    threads: DriverThreads
    _last_served = 0.0  # monotonic: when a call of any connection last succeeded after waiting
    _timeout = 0.0  # seconds

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # A transaction that writes locks the whole file, and children would fail where tasks now wait.
        self._owner = TransactionOwner(self.threads.can_wait, sqlite3.OperationalError)
        roll_back_on_stop(self, self._owner, _roll_back)
        self.take_over_timeout()

    def take_over_timeout(self) -> None:
        """Move the timeout that the project has given SQLite to this object."""
        cursor = sqlite3.Cursor(self)
        self._timeout = cursor.execute("PRAGMA busy_timeout").fetchone()[0] / 1000 or self._timeout
        cursor.execute("PRAGMA busy_timeout = 0")

    def when_unlocked(self, call: Callable[[], Any]) -> Any:
        """Return ``call()``, once no other task has a transaction on this connection and the database is not locked."""
        self._owner.enter()
        try:
            return self._retry(call)
        finally:
            with suppress(sqlite3.ProgrammingError):  # it is closed
                self._owner.leave(self.in_transaction)

    def _retry(self, call: Callable[[], Any]) -> Any:
        """Return ``call()``. The timeout starts again whenever another waiter is served, so a backlog does not fail."""
        try:
            return call()
        except sqlite3.OperationalError as exc:
            if not _is_locked(exc):
                raise
        delay, may_wait = MIN_DELAY, self.threads.can_wait()
        try:
            with self.blocking(MIN_DELAY if may_wait else self._timeout):
                began = time.monotonic()
                return call()
        except sqlite3.OperationalError as exc:
            # SQLite does not wait where that would deadlock: in a transaction that has read, and now wants to write.
            if not _is_locked(exc) or not may_wait or time.monotonic() - began < MIN_DELAY:
                raise
        while True:
            time.sleep(random.uniform(delay / 2, delay))
            delay = min(delay * 2, MAX_DELAY)
            try:
                result = call()
            except sqlite3.OperationalError as exc:
                if not _is_locked(exc) or time.monotonic() > max(began, Connection._last_served) + self._timeout:
                    raise
            else:
                Connection._last_served = time.monotonic()
                return result

    @contextmanager
    def blocking(self, timeout: float | None = None) -> Iterator[None]:
        """Let SQLite itself wait within the block."""
        sqlite3.Cursor(self).execute(f"PRAGMA busy_timeout = {round((timeout or self._timeout) * 1000)}")
        try:
            yield
        finally:
            sqlite3.Cursor(self).execute("PRAGMA busy_timeout = 0")

    def cursor(self, factory: Any = None) -> Any:
        return super().cursor(with_base(factory or Cursor, Cursor))

    def execute(self, *args: Any) -> Any:
        return Connection.cursor(self).execute(*args)

    def executemany(self, *args: Any) -> Any:
        return Connection.cursor(self).executemany(*args)

    def executescript(self, *args: Any) -> Any:
        return Connection.cursor(self).executescript(*args)

    def blobopen(self, *args: Any, **kwargs: Any) -> Any:
        return self.when_unlocked(partial(super().blobopen, *args, **kwargs))

    def commit(self) -> None:
        self.when_unlocked(super().commit)

    def rollback(self) -> None:
        self.when_unlocked(super().rollback)

    def __exit__(self, *exc_info: Any) -> Any:
        if exc_info[0] is None:
            try:
                Connection.commit(self)
            except BaseException:
                Connection.rollback(self)
                raise
            return False
        return self.when_unlocked(partial(super().__exit__, *exc_info))


class Cursor(sqlite3.Cursor):
    connection: Connection
    _rows: Iterator[Any] | None = None  # those of a statement with RETURNING

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        self._rows = None
        execute, fetchall = partial(super().execute, sql, parameters), super().fetchall
        special = SPECIAL.search(sql)
        if special is None:
            return self.connection.when_unlocked(execute)
        # Outside a transaction, RETURNING commits when its last row is fetched, which may find the database locked too.
        self._rows = iter(self.connection.when_unlocked(lambda: execute() and fetchall()))
        if special[0].lower() == "busy_timeout":
            self.connection.take_over_timeout()
        return self

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> Any:
        self._rows = None
        rows, executemany = iter(parameters), super().executemany
        current: list[Any] = []  # the row at which to resume

        def remaining() -> Iterator[Any]:
            for row in chain(current.copy(), rows):
                current[:] = [row]
                yield row

        return self.connection.when_unlocked(lambda: executemany(sql, remaining()))

    def executescript(self, script: str, /) -> Any:
        self._rows = None
        with self.connection.blocking():  # a script that has failed halfway cannot be repeated
            super().executescript(script)
            self.connection.take_over_timeout()
        return self

    def fetchone(self) -> Any:
        return super().fetchone() if self._rows is None else next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        size = self.arraysize if size is None else size
        return super().fetchmany(size) if self._rows is None else list(islice(self._rows, size))

    def fetchall(self) -> list[Any]:
        return super().fetchall() if self._rows is None else list(self._rows)

    def __next__(self) -> Any:
        return super().__next__() if self._rows is None else next(self._rows)


def _roll_back(connection: Connection) -> None:
    with suppress(sqlite3.ProgrammingError):  # it is closed
        connection.rollback()


def _is_locked(exc: sqlite3.Error) -> bool:
    return getattr(exc, "sqlite_errorcode", None) in LOCKED
