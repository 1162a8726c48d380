"""Groups and chords in the SQLite result store.

Their tables are created on first use, and leave the schema's version alone.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from greenworker.broker.results.groups import ENDED_LIFETIME, by_chord, chord_lifetime
from greenworker.broker.results.record import Record
from greenworker.broker.sqlite.database import CHUNK, SqliteDatabase

DONE = ""  # the claim of a chord that has ended

TABLES = (
    """CREATE TABLE IF NOT EXISTS groups (
        id INTEGER PRIMARY KEY,
        group_id TEXT NOT NULL UNIQUE,
        tree TEXT,                           -- JSON of a saved group
        size INTEGER,                        -- this and the next three are for chords
        added INTEGER NOT NULL DEFAULT 0,
        counted INTEGER NOT NULL DEFAULT 0,
        claim TEXT,                          -- the id of the part that ends the chord
        expires_at REAL NOT NULL             -- Unix time
    )""",
    "CREATE INDEX IF NOT EXISTS groups_expiring ON groups (expires_at)",
    """CREATE TABLE IF NOT EXISTS chord_parts (
        id INTEGER PRIMARY KEY,
        group_id TEXT NOT NULL,
        position REAL NOT NULL,
        task_id TEXT NOT NULL,
        document BLOB NOT NULL,
        UNIQUE (group_id, position, task_id)
    )""",
)

_KEEP = """INSERT INTO groups (group_id, expires_at) VALUES (?, ?)
    ON CONFLICT (group_id) DO UPDATE SET expires_at = max(expires_at, excluded.expires_at)"""
_ADD_PART = "INSERT OR IGNORE INTO chord_parts (group_id, position, task_id, document) VALUES (?, ?, ?, ?)"
_PROGRESS = "SELECT counted, size + added FROM groups WHERE group_id = ?"
_CLAIM = "UPDATE groups SET claim = ?2 WHERE group_id = ?1 AND coalesce(claim, ?2) = ?2"
_END = """UPDATE groups SET size = NULL, added = 0, counted = 0, claim = ?2, expires_at = iif(tree IS NULL, ?3, ?4)
    WHERE group_id = ?1"""


class SqliteGroups:
    """Implements GroupStore (broker/results/groups.py). ``opened`` returns the store's database."""

    def __init__(self, opened: Callable[[], SqliteDatabase], expires: float | None) -> None:
        self._opened = opened
        self._expires = expires or math.inf
        self._lifetime = chord_lifetime(expires) or math.inf
        self._with_tables: SqliteDatabase | None = None

    def save_group(self, group_id: str, tree: Any) -> None:
        self._update(group_id, self._expires, "tree = ?", json.dumps(tree))

    def restore_group(self, group_id: str) -> Any:
        query = "SELECT tree FROM groups WHERE group_id = ? AND tree IS NOT NULL AND expires_at > ?"
        rows = self._database().read(query, (group_id, time.time()))
        return json.loads(rows[0][0]) if rows else None

    def delete_group(self, group_id: str) -> None:
        self._update(group_id, 0, "tree = NULL")

    def set_chord_size(self, group_id: str, size: int) -> None:
        self._update(group_id, self._lifetime, "size = ?, claim = NULL", size)

    def chord_progress(self, group_id: str) -> tuple[int, int | None]:
        [(counted, size)] = self._database().read(_PROGRESS, (group_id,)) or [(0, None)]
        return counted, size

    def count(self, records: Sequence[Record]) -> Mapping[Record, Exception]:
        with self._database().transaction() as tx:
            for group, own in by_chord(records).items():
                parts = {each.part: each.body for each in own if each.part is not None}
                [claim] = tx.execute("SELECT claim FROM groups WHERE group_id = ?", (group,)).fetchone() or [None]
                if claim == DONE:
                    continue
                tx.execute(_KEEP, (group, time.time() + self._lifetime))
                rows = [(group, math.inf if p.index is None else p.index, p.task_id, body) for p, body in parts.items()]
                added = tx.executemany(_ADD_PART, rows).rowcount
                tx.execute("UPDATE groups SET counted = counted + ? WHERE group_id = ?", (added, group))
                counted, size = tx.execute(_PROGRESS, (group,)).fetchone()
                for part in parts:
                    part.claimed, part.sized = False, size is not None
                if size is not None and counted >= size:
                    part = next((each for each in parts if each.task_id == claim), part)
                    part.claimed = tx.execute(_CLAIM, (group, part.task_id)).rowcount == 1
        return {}

    def claim(self, group_id: str, task_id: str) -> bool:
        with self._database().transaction() as tx:
            return tx.execute(_CLAIM, (group_id, task_id)).rowcount == 1

    def chord_parts(self, group_id: str) -> list[bytes]:
        query = "SELECT document FROM chord_parts WHERE group_id = ? ORDER BY position, id"
        return [document for (document,) in self._database().read(query, (group_id,))]

    def has_ended(self, group_id: str) -> bool:
        return bool(self._database().read("SELECT 1 FROM groups WHERE group_id = ? AND claim = ?", (group_id, DONE)))

    def end_chord(self, group_id: str) -> None:
        now = time.time()
        with self._database().transaction() as tx:
            tx.execute(_END, (group_id, DONE, now + ENDED_LIFETIME, now + max(ENDED_LIFETIME, self._expires)))
            tx.execute("DELETE FROM chord_parts WHERE group_id = ?", (group_id,))

    def expire(self) -> bool:
        """Delete a batch of expired groups, or of their parts. Return whether there may be more."""
        database, now = self._opened(), (time.time(),)
        if not database.read("SELECT 1 FROM sqlite_schema WHERE name = 'chord_parts'"):
            return False
        expired = "group_id IN (SELECT group_id FROM groups WHERE expires_at <= ?)"
        return (
            database.delete_batch("chord_parts", expired, now) == CHUNK
            or database.delete_batch("groups", "expires_at <= ?", now) == CHUNK
        )

    def _update(self, group_id: str, lifetime: float, changes: str, *values: Any) -> None:
        with self._database().transaction() as tx:
            tx.execute(_KEEP, (group_id, time.time() + lifetime))
            tx.execute(f"UPDATE groups SET {changes} WHERE group_id = ?", (*values, group_id))

    def _database(self) -> SqliteDatabase:
        database = self._opened()
        if database is not self._with_tables:
            with database.transaction() as tx:
                for statement in TABLES:
                    tx.execute(statement)
            self._with_tables = database
        return database
