"""The limit store in a SQLite file beside the queue file. Each call is one short transaction.

Like consumers' leases (maintenance.py), these use the monotonic clock, which does not jump with the wall clock. It
restarts at each boot, but a queued task's lock must survive a reboot, as its message does. Each lease's expiry is
therefore also stored as wall-clock time, from which the remainder is computed after a reboot.
"""

from __future__ import annotations

import json
import sqlite3
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from greenworker.base.clock import boot_id
from greenworker.broker.limits.store import (
    IN_USE_AFTER,
    MAX_BREAKERS,
    MAX_REMEMBERED,
    NO_MARK,
    SIDE_QUEUE_PAGE_SIZE,
    BurstSwap,
    ClaimResult,
    LimitStoreOptions,
    PermitClaim,
    SideQueue,
    Starts,
    StartsClaim,
    TaskLocation,
    next_starts,
)
from greenworker.broker.sqlite.database import DatabaseOptions, Schema, SqliteDatabase
from greenworker.errors import LimitStoreError
from greenworker.settings.state_files import Purpose

PURPOSE = Purpose("limits", "[broker] url")

SCHEMA = Schema(
    application_id=0x67_77_6B_6C,  # "gwkl"
    version=1,
    script=(
        "CREATE TABLE rates (name TEXT PRIMARY KEY, free_at REAL NOT NULL) WITHOUT ROWID",
        "CREATE TABLE side_queues (entry TEXT PRIMARY KEY, mark INTEGER NOT NULL) WITHOUT ROWID",  # microseconds
    ),
)

# Created whenever the file is opened rather than with the schema, so that older files get them too.
LEASES = (
    """CREATE TABLE IF NOT EXISTS leases (
        name TEXT NOT NULL,
        holder TEXT NOT NULL,
        boot TEXT NOT NULL,
        lease_until REAL NOT NULL,         -- CLOCK_MONOTONIC seconds
        ends_at REAL NOT NULL,             -- the same in Unix time, for after the next boot
        PRIMARY KEY (name, holder)
    ) WITHOUT ROWID""",
    "CREATE INDEX IF NOT EXISTS leases_end ON leases (lease_until)",
    """CREATE TABLE IF NOT EXISTS work (       -- a limits/store.TaskLocation; deleted with its lease
        name TEXT PRIMARY KEY,
        holder TEXT NOT NULL,
        state TEXT NOT NULL,
        queue TEXT NOT NULL,
        told_at REAL NOT NULL,             -- Unix time
        true_from REAL NOT NULL            -- Unix time since which the task has been in this state
    ) WITHOUT ROWID""",
    """CREATE TRIGGER IF NOT EXISTS work_goes AFTER DELETE ON leases
        BEGIN DELETE FROM work WHERE name = old.name AND holder = old.holder; END""",
    "CREATE TABLE IF NOT EXISTS emptied (name TEXT PRIMARY KEY, told_at REAL NOT NULL)",
    "CREATE TABLE IF NOT EXISTS given_up (name TEXT PRIMARY KEY, told_at REAL NOT NULL)",  # ids of revoked tasks
    "CREATE INDEX IF NOT EXISTS rates_free ON rates (free_at)",
    """CREATE TABLE IF NOT EXISTS breakers (
        name TEXT PRIMARY KEY,
        state TEXT NOT NULL,
        is_open INTEGER NOT NULL,
        ends_at REAL NOT NULL              -- Unix time
    )""",
    "CREATE INDEX IF NOT EXISTS breakers_end ON breakers (ends_at)",
    "CREATE TABLE IF NOT EXISTS bursts (name TEXT PRIMARY KEY, state TEXT NOT NULL, ends_at REAL NOT NULL)",
    "CREATE INDEX IF NOT EXISTS bursts_end ON bursts (ends_at)",
)


class SqliteLimits:
    """Implements LimitStore (broker/limits/store.py). The file is opened on first use."""

    def __init__(self, path: Path, options: LimitStoreOptions) -> None:
        self._path = path
        self._options = options
        self._opening = threading.Lock()
        self._database: SqliteDatabase | None = None

    def start(self) -> None:
        self._opened()

    def acquire(self, claims: Sequence[PermitClaim]) -> list[ClaimResult]:
        with self._opened().transaction() as tx:
            _expire_leases(tx)
            return [self._acquire(tx, claim) for claim in claims]

    def _acquire(self, tx: sqlite3.Connection, claim: PermitClaim) -> ClaimResult:
        holders = [holder for (holder,) in tx.execute("SELECT holder FROM leases WHERE name = ?", (claim.name,))]
        is_group_full = claim.group and sum(each.startswith(claim.group) for each in holders) >= claim.group_permits
        if claim.holder not in holders and (len(holders) >= claim.permits or is_group_full):
            if claim.will_defer:
                _mark(tx, claim.side)
            return _denied(tx, claim, holders[0] if holders else "")
        expiry = time.monotonic() + claim.lease, time.time() + claim.lease
        tx.execute(
            "INSERT OR REPLACE INTO leases VALUES (?, ?, ?, ?, ?)", (claim.name, claim.holder, boot_id(), *expiry)
        )
        if claim.location is not None:
            now, location = time.time(), claim.location
            row = claim.name, claim.holder, location.state, location.queue, now, now - location.age
            tx.execute("INSERT OR REPLACE INTO work VALUES (?, ?, ?, ?, ?, ?)", row)
        return ClaimResult(claim.holder, _mark_of(tx, claim.side))

    def renew(self, claims: Sequence[PermitClaim]) -> list[bool]:
        now = time.time()
        with self._opened().transaction() as tx:
            tx.executemany(
                "UPDATE side_queues SET mark = ? WHERE entry = ? AND mark < ?",
                [(int(now * 1e6), claim.side, int((now - IN_USE_AFTER) * 1e6)) for claim in claims],
            )
            return [self._renew(tx, claim) for claim in claims]

    def _renew(self, tx: sqlite3.Connection, claim: PermitClaim) -> bool:
        update = "UPDATE leases SET lease_until = ?, ends_at = ? WHERE name = ? AND holder = ?"
        expiry = time.monotonic() + claim.lease, time.time() + claim.lease
        if tx.execute(update, (*expiry, claim.name, claim.holder)).rowcount:
            return True
        if claim.side:
            _mark(tx, claim.side)
        _expire_leases(tx)
        return self._acquire(tx, replace(claim, will_defer=False)).holder == claim.holder

    def release(self, permits: Sequence[tuple[PermitClaim, str]]) -> list[str | None]:
        with self._opened().transaction() as tx:
            return [_release(tx, claim, mark) for claim, mark in permits]

    def record_purged(self, queues: Sequence[str]) -> None:
        self._record("emptied", queues)

    def record_revoked(self, ids: Sequence[str]) -> None:
        self._record("given_up", ids)

    def _record(self, table: str, names: Sequence[str]) -> None:
        now = time.time()
        with self._opened().transaction() as tx:
            tx.executemany(
                f"INSERT OR REPLACE INTO {table} SELECT ?1, max(?2, total(told_at)) FROM {table} WHERE name = ?1",
                [(name, now) for name in names],
            )
            tx.execute(
                f"DELETE FROM {table} WHERE rowid IN (SELECT rowid FROM {table} ORDER BY rowid DESC LIMIT -1 OFFSET ?)",
                (MAX_REMEMBERED,),
            )

    def mark_side_queue(self, *sides: SideQueue) -> None:
        with self._opened().transaction() as tx:
            for side in sides:
                _mark(tx, side.entry)

    def side_queues(self, within: float, skip: int = 0) -> list[SideQueue]:
        now = time.time()
        rows = self._opened().read(
            "SELECT entry, mark FROM side_queues WHERE mark >= ? ORDER BY mark, entry LIMIT ? OFFSET ?",
            ((now - within) * 1e6, SIDE_QUEUE_PAGE_SIZE, skip),
        )
        return [SideQueue.of(entry, now - mark / 1e6) for entry, mark in rows]

    def forget(self, side: SideQueue, mark: str) -> bool:
        with self._opened().transaction() as tx:
            return bool(
                tx.execute("DELETE FROM side_queues WHERE entry = ? AND mark = ?", (side.entry, mark or None)).rowcount
            )

    def reserve_all(self, claims: Sequence[StartsClaim]) -> list[Starts]:
        with self._opened().transaction() as tx:
            now = time.time()
            tx.execute("DELETE FROM rates WHERE free_at < ?", (now,))
            return [_reserve(tx, claim, now) for claim in claims]

    def read_clock(self) -> float:
        return time.time()

    def read_breakers(self, names: Sequence[str]) -> list[str]:
        rows = self._opened().read(
            "SELECT name, state FROM breakers WHERE name IN (SELECT value FROM json_each(?)) AND ends_at > ?",
            (json.dumps(list(names)), time.time()),
        )
        found = dict(rows)
        return [found.get(name, "") for name in names]

    def swap_breaker(self, name: str, old: str, new: str, ttl: float, *, is_open: bool) -> str:
        with self._opened().transaction() as tx:
            now = time.time()
            tx.execute("DELETE FROM breakers WHERE ends_at <= ?", (now,))
            (found,) = tx.execute("SELECT state FROM breakers WHERE name = ?", (name,)).fetchone() or ("",)
            if found != old:
                return str(found)
            tx.execute("INSERT OR REPLACE INTO breakers VALUES (?, ?, ?, ?)", (name, new, is_open, now + ttl))
            return new

    def swap_bursts(self, swaps: Sequence[BurstSwap]) -> list[str]:
        with self._opened().transaction() as tx:
            now = time.time()
            tx.execute("DELETE FROM bursts WHERE ends_at <= ?", (now,))
            return [_swap_burst(tx, swap, now) for swap in swaps]

    def open_breakers(self) -> dict[str, str]:
        query = "SELECT name, state FROM breakers WHERE is_open AND ends_at > ? ORDER BY ends_at DESC LIMIT ?"
        return dict(self._opened().read(query, (time.time(), MAX_BREAKERS)))

    def close(self) -> None:
        with self._opening:
            database, self._database = self._database, None
        if database is not None:
            database.close()

    def _opened(self) -> SqliteDatabase:
        with self._opening:
            if self._database is None:
                database = SqliteDatabase(
                    self._path,
                    DatabaseOptions(
                        purpose=PURPOSE,
                        schema=SCHEMA,
                        unavailable=LimitStoreError,
                        create=self._options.create,
                        synchronous=self._options.synchronous,
                        file_group=self._options.file_group,
                    ),
                )
                with database.transaction() as tx:
                    for statement in LEASES:
                        tx.execute(statement)
                    _convert_leases(tx)
                self._database = database
            return self._database


def _reserve(tx: sqlite3.Connection, claim: StartsClaim, now: float) -> Starts:
    row = tx.execute("SELECT free_at FROM rates WHERE name = ?", (claim.name,)).fetchone()
    free_at, starts = next_starts(row and row[0], now, 1 / claim.rate, claim.wanted, claim.burst)
    was_pulled_back = row is not None and free_at < row[0]
    if starts.count or was_pulled_back:
        tx.execute("INSERT OR REPLACE INTO rates VALUES (?, ?)", (claim.name, free_at))
    return starts


def _swap_burst(tx: sqlite3.Connection, swap: BurstSwap, now: float) -> str:
    (found,) = tx.execute("SELECT state FROM bursts WHERE name = ?", (swap.name,)).fetchone() or ("",)
    if found != swap.old:
        return str(found)
    tx.execute("INSERT OR REPLACE INTO bursts VALUES (?, ?, ?)", (swap.name, swap.new, now + swap.ttl))
    return swap.new


def _convert_leases(tx: sqlite3.Connection) -> None:
    """Convert leases from before the last boot to the current monotonic clock, so that they expire on time."""
    tx.execute(
        "UPDATE leases SET boot = ?1, lease_until = ?2 + ends_at - ?3 WHERE boot <> ?1",
        (boot_id(), time.monotonic(), time.time()),
    )


def _expire_leases(tx: sqlite3.Connection) -> None:
    tx.execute("DELETE FROM leases WHERE lease_until <= ?", (time.monotonic(),))


def _denied(tx: sqlite3.Connection, claim: PermitClaim, holder: str) -> ClaimResult:
    """Return the result of a claim that was denied a permit."""
    mark = _mark_of(tx, claim.side)
    revoked = tx.execute("SELECT 1 FROM given_up WHERE name = ?", (holder,)).fetchone() is not None
    row = tx.execute(
        "SELECT state, queue, true_from, told_at <= (SELECT told_at FROM emptied WHERE name = queue) FROM work"
        " WHERE name = ? AND holder = ?",
        (claim.name, holder),
    ).fetchone()
    if row is None:
        return ClaimResult(holder, mark, revoked=revoked)
    state, queue, since, purged = row
    return ClaimResult(holder, mark, TaskLocation(state, queue, time.time() - since), bool(purged), revoked)


def _release(tx: sqlite3.Connection, claim: PermitClaim, mark: str) -> str | None:
    found = _mark_of(tx, claim.side)
    if found != mark:
        return found
    tx.execute("DELETE FROM leases WHERE name = ? AND holder = ?", (claim.name, claim.holder))
    return None


def _mark_of(tx: sqlite3.Connection, side: str) -> str:
    row = tx.execute("SELECT mark FROM side_queues WHERE entry = ?", (side,)).fetchone() if side else None
    return str(row[0]) if row else NO_MARK


def _mark(tx: sqlite3.Connection, side: str) -> None:
    tx.execute(
        "INSERT INTO side_queues VALUES (?, ?) ON CONFLICT (entry) DO UPDATE SET mark = max(excluded.mark, mark + 1)",
        (side, time.time_ns() // 1000),
    )
