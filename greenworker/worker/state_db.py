"""The StateDB step, which persists the node's remote-control state so that it survives restarts and SIGKILL.

There is one SQLite file per own name (worker/process/node_name.py), in the state directory. Rules:

* Each owner (worker/state_owner.py) has its own tables in the file, whose names start with its prefix. The first
  owner's prefix is empty, so it inherits the tables of releases up to 0.11.0, and those can still read its state.
* A change is on disk by the time the call that makes it returns. It is written in the caller's greenlet, because a row
  takes 50 us, less than handing it to another thread. Writes of thousands of rows yield between chunks.
* A file error never stops a task. It is logged once, the worker continues in memory, and the file catches up as soon as
  it is writable again.
"""

from __future__ import annotations

import itertools
import json
import logging
import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar
from urllib.parse import quote
from uuid import uuid4

from kombu.clocks import LamportClock

from greenworker.base.clock import Ticker
from greenworker.base.threads import yield_to_hub
from greenworker.bootsteps import Step
from greenworker.broker.sqlite.database import DAMAGED, DatabaseOptions, Schema, SqliteDatabase, primary_code
from greenworker.errors import StateFolderError
from greenworker.execution.revocations import Revocations
from greenworker.execution.state_table import StateTable
from greenworker.settings.state import state_directory
from greenworker.settings.state_files import Purpose
from greenworker.worker.state_owner import StateOwner

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

STATE_FILE = Purpose("state of this node", "[worker] state_directory")
LOCK_TIMEOUT = 1.0  # seconds; short, since only another worker with the same name holds the lock
CHUNK = 200  # rows per transaction
OWNERS = "owners"  # the table of all owners, by prefix
MAX_OWNERS = 100  # a further one replaces the owner whose worker has not started for longest
SAVE_INTERVAL = 10.0  # seconds between saves of the logical clock
# Added to the clock when it is saved. It exceeds any advance between saves, so a crash never sets the clock back.
CLOCK_AHEAD = 1_000_000

FILE_ERRORS = (StateFolderError, sqlite3.Error, OSError, ValueError)

SCHEMA = Schema(
    application_id=0x67_77_6B_73,  # "gwks"
    version=1,
    script=(
        """CREATE TABLE kept (
            position INTEGER PRIMARY KEY,  -- the order in which the keys were put
            name TEXT NOT NULL,            -- of the table (execution/state_table.py)
            key TEXT NOT NULL,
            value TEXT NOT NULL,           -- JSON
            UNIQUE (name, key)
        )""",
    ),
)
_SELECT = "SELECT key, value FROM kept WHERE name = ? ORDER BY position"
_PUT = "INSERT OR REPLACE INTO kept (name, key, value) VALUES (?, ?, ?)"


def state_file(directory: Path, hostname: str) -> Path:
    """Return the path of the state file for the node ``hostname``."""
    return directory / f"{quote(hostname, safe='@')}.state.db"


class StateFile:
    """The state file and the StateTables stored in it. Any greenlet or thread may change the tables."""

    def __init__(self, path: Path, owner: StateOwner) -> None:
        self.path = path
        self._owner = owner
        self._prefix = ""  # set by ``open``
        self._tables: dict[str, StateTable] = {}
        self._database: SqliteDatabase | None = None  # None if it is closed or cannot be opened
        self._stale = False  # the file is missing some changes

    def table(self, name: str) -> StateTable:
        """Create the table called ``name``. ``open`` restores its entries."""
        self._tables[name] = StateTable(name, self._write)
        return self._tables[name]

    def open(self) -> None:
        """Open the file, creating it if necessary, and restore the tables.

        A corrupt file is renamed and replaced with a new one. If no file can be used, the tables exist only in memory.
        """
        try:
            self._load()
        except FILE_ERRORS as exc:
            if not _is_corruption(exc):
                self._fall_back_to_memory(exc)
                return
            self._move_aside(exc)
            try:
                self._load()
            except FILE_ERRORS as again:
                self._fall_back_to_memory(again)

    def close(self) -> None:
        """Close the file. Idempotent."""
        database, self._database = self._database, None
        if database is not None:
            database.close()

    def _load(self) -> None:
        options = DatabaseOptions(STATE_FILE, SCHEMA, StateFolderError, create=True, lock_timeout=LOCK_TIMEOUT)
        database = SqliteDatabase(self.path, options)
        try:
            (result,) = database.read("PRAGMA quick_check(1)")[0]
            if result != "ok":
                raise ValueError(result)
            self._prefix = _register(database, self._owner)
            entries: dict[str, dict[str, Any]] = {}
            for name in self._tables:
                rows = database.read(_SELECT, (self._prefix + name,))
                entries[name] = {key: json.loads(value) for key, value in rows}
        except BaseException:
            database.close()
            raise
        for name, table in self._tables.items():
            table.restore(entries[name])
        self._database = database

    def _move_aside(self, exc: Exception) -> None:
        aside = self.path.with_name(f"{self.path.stem}.damaged.db")
        for suffix in ("", "-wal", "-shm"):
            file = self.path.with_name(self.path.name + suffix)
            if file.exists():
                file.replace(aside.with_name(aside.name + suffix))
        logger.error(
            "This node's state file %s is damaged (%s). It was moved to %s and replaced with an empty one: revokes, "
            "paused queues and limits set by remote control are lost",
            self.path,
            " ".join(str(exc.__cause__ or exc).split()),
            aside,
        )

    def _fall_back_to_memory(self, exc: Exception) -> None:
        logger.error("Revokes, pauses and limits set by remote control will be lost when this worker exits: %s", exc)

    def _write(self, name: str, put: Mapping[str, Any], removed: Iterable[str]) -> None:
        if self._database is None:
            return
        try:
            if self._stale:
                self._write_all(self._database)
            else:
                full_name = self._prefix + name
                _change(self._database, [(full_name, key) for key in removed], _rows(full_name, put))
        except FILE_ERRORS as exc:
            if not self._stale:
                logger.error(
                    "A remote-control change was applied but not saved; it is lost if this worker exits: %s", exc
                )
            self._stale = True
        else:
            if self._stale:
                logger.warning("This node's state file is writable again and up to date: %s", self.path)
            self._stale = False

    def _write_all(self, database: SqliteDatabase) -> None:
        """Rewrite all entries, and only then delete the old rows, so that a kill in between loses nothing."""
        (before,) = database.read("SELECT coalesce(max(position), 0) FROM kept")[0]
        for name, table in self._tables.items():
            _change(database, (), _rows(self._prefix + name, dict(table.entries)))
        old_rows = [(self._prefix + name, before) for name in self._tables]
        with database.transaction() as connection:
            connection.executemany("DELETE FROM kept WHERE name = ? AND position <= ?", old_rows)


def _register(database: SqliteDatabase, owner: StateOwner) -> str:
    """Store the owner's current addresses, and return its prefix."""
    with database.transaction() as connection:
        rows = connection.execute(_SELECT, (OWNERS,)).fetchall()
        owners = {prefix: StateOwner(**json.loads(value)) for prefix, value in rows}
        prefix = next((prefix for prefix, known in owners.items() if known.matches(owner)), None)
        if prefix is None:
            prefix = f"{uuid4().hex[:12]}/" if owners else ""
            if len(owners) >= MAX_OWNERS:
                _forget(connection, next(iter(owners)))
        connection.execute(_PUT, (OWNERS, prefix, json.dumps(asdict(owner))))
    return prefix


def _forget(connection: sqlite3.Connection, prefix: str) -> None:
    """Delete an owner and its tables."""
    connection.execute("DELETE FROM kept WHERE name = ? AND key = ?", (OWNERS, prefix))
    connection.execute("DELETE FROM kept WHERE substr(name, 1, instr(name, '/')) = ? AND name <> ?", (prefix, OWNERS))


def _is_corruption(exc: Exception) -> bool:
    """Return True if the error means corrupt content, rather than a directory, disk or version problem."""
    error = exc if isinstance(exc, sqlite3.Error) else exc.__cause__
    # 0 is not an SQLite code: the sqlite3 module reports it for text that is not UTF-8.
    return isinstance(exc, ValueError) or (isinstance(error, sqlite3.Error) and primary_code(error) in {0, *DAMAGED})


def _rows(name: str, entries: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    return ((name, key, json.dumps(value)) for key, value in entries.items())


def _change(database: SqliteDatabase, removed: Sequence[tuple[str, str]], put: Iterator[tuple[str, str, str]]) -> None:
    """Write the changes in transactions of CHUNK rows, yielding after each."""
    if removed:
        with database.transaction() as connection:
            connection.executemany("DELETE FROM kept WHERE name = ? AND key = ?", removed)
    while chunk := list(itertools.islice(put, CHUNK)):
        with database.transaction() as connection:
            connection.executemany(_PUT, chunk)
        if len(chunk) == CHUNK:
            yield_to_hub()


class StateDB(Step["WorkController"]):
    """Persists the node's control state: revokes, paused queues, changed limits and the logical clock."""

    name: ClassVar[str] = "state_db"
    requires: ClassVar[tuple[str, ...]] = ("timer",)

    def create(self, parent: WorkController) -> None:
        path = state_file(state_directory(parent.settings), parent.app.own_node_name or parent.hostname)
        self._file = StateFile(path, StateOwner.of(parent.app, parent.settings))
        self.revocations = Revocations(
            self._file.table("revoked"),
            self._file.table("revoked_stamps"),
            expires=parent.settings.cluster.revoke_expires,
        )
        self.paused_queues = self._file.table("paused_queues")
        self.changed_at = self._file.table("told")  # see ControlState in consumer/consumer
        self.changed_limits = self._file.table("changed_limits")
        self.changed_tasks = self._file.table("changed_tasks")
        self.changed_queues = self._file.table("changed_queues")
        self.logical_clock = LamportClock()
        self._last_start = self._file.table("last_start")
        self._saved_clock = self._file.table("logical_clock")
        self._ticker: Ticker | None = None

    def start(self, parent: WorkController) -> None:
        self._file.open()
        self.revocations.inherit()
        if parent.app.engine is not None:
            self._forget_as_celery_does(parent)
        self.revocations.merge(parent.app.saved_revokes())
        self.logical_clock.adjust(self._saved_clock.entries.get("value", 0))
        self._save_clock()
        self._ticker = Ticker(parent.timer, SAVE_INTERVAL, self._save_clock)

    def stop(self, parent: WorkController) -> None:
        ticker, self._ticker = self._ticker, None
        if ticker is not None:
            ticker.stop()
            self._saved_clock.put({"value": self.logical_clock.value})
        self._file.close()

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        return {"file": str(self._file.path), "revoked": len(self.revocations.listing())}

    def _forget_as_celery_does(self, parent: WorkController) -> None:
        """End the limits and the revoked stamps of earlier starts, since a restart is how Celery's users undo those.

        A reload counts as a start. Replacing a process that has crashed or is recycled does not.
        """
        is_supervised = parent.family != parent.hostname
        start = f"{parent.family} {parent.handover.generation}" if is_supervised else uuid4().hex
        known = self._last_start.entries
        is_upgrade = not known and bool(self._saved_clock.entries)  # releases up to 0.12.0 promised to keep them
        if is_upgrade:
            self._last_start.put({"name": start, "at": 0.0})
        elif known.get("name") != start:
            self.changed_limits.remove(*self.changed_limits.entries)
            self._last_start.put({"name": start, "at": time.time()})
        if parent.settings.origin("cluster", "revoke_expires").is_default:
            self.revocations.stamps_end_at = self._last_start.entries["at"]

    def _save_clock(self) -> None:
        self._saved_clock.put({"value": self.logical_clock.value + CLOCK_AHEAD})
