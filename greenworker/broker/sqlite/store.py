"""The queue file's schema, and the SQL for its queues, exchanges, bindings and messages.

Methods with a ``tx`` parameter run inside the caller's transaction (``store.transaction()``), so callers can combine
them: replacing a message is one ``put`` and one ``remove`` in one transaction. The other methods only read, or open
their own transaction.

* A message is *ready* (neither owner nor visible_at), *owned* (leased to a session) or *parked* (delayed until
  visible_at). Each state has a partial index, so claiming the next message costs the same whether a million are ready
  or a hundred thousand are parked.
* Bodies have their own table, so claiming a message rewrites a small row and not its body.
* AUTOINCREMENT never reuses an id, so a delivery tag ``id.attempt`` identifies exactly one delivery.
* The lease belongs to a session (maintenance.py), not to a message. A consumer renews one row however many messages it
  holds, and one lease expires when its process is killed.
"""

from __future__ import annotations

import json
import sqlite3
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from greenworker.base.records import record
from greenworker.base.threads import yield_to_hub
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.sql.store import (
    CLAIM_BYTES,
    ClaimedMessage,
    QueueDeclaration,
    declaration_for,
    parse_tag,
    topic_matches,
)
from greenworker.broker.sqlite.database import CHUNK, LOCK_TIMEOUT, DatabaseOptions, Schema, SqliteDatabase
from greenworker.errors import BrokerError
from greenworker.settings.state_files import BROKER_FILE

SIDE, AFTER_SIDE = "\x1f", "\x20"  # the separator between a queue's and a project's name, and the next character

READY, PARKED = "owner IS NULL AND visible_at IS NULL", "visible_at IS NOT NULL"
# No index has owned messages by queue, but there are few: only what consumers have prefetched. Without the hint, SQLite
# might scan all messages.
OWNED = "messages INDEXED BY messages_owned WHERE owner IS NOT NULL"

Transaction = sqlite3.Connection

QUEUE_SCHEMA = Schema(
    application_id=0x67_77_6B_71,  # "gwkq"
    version=1,
    script=(
        """CREATE TABLE queues (
            name TEXT PRIMARY KEY,
            expires_after REAL,            -- seconds without a consumer after which the queue is deleted; NULL: never
            expires_at REAL,               -- Unix time
            message_ttl REAL               -- seconds
        ) WITHOUT ROWID""",
        "CREATE TABLE exchanges (name TEXT PRIMARY KEY, type TEXT NOT NULL) WITHOUT ROWID",
        """CREATE TABLE bindings (
            exchange TEXT NOT NULL,
            routing_key TEXT NOT NULL,
            queue TEXT NOT NULL,
            PRIMARY KEY (exchange, routing_key, queue)
        ) WITHOUT ROWID""",
        "CREATE INDEX bindings_of_queue ON bindings (queue)",
        """CREATE TABLE messages (
            id INTEGER PRIMARY KEY AUTOINCREMENT,
            queue TEXT NOT NULL,
            priority INTEGER NOT NULL,
            attempt INTEGER NOT NULL DEFAULT 0,  -- number of deliveries
            owner INTEGER,                 -- the session that has claimed it
            visible_at REAL,               -- Unix time at which a parked message becomes ready
            expires_at REAL                -- Unix time
        )""",
        """CREATE INDEX messages_ready ON messages (queue, priority DESC, id)
            WHERE owner IS NULL AND visible_at IS NULL""",
        "CREATE INDEX messages_parked ON messages (queue, visible_at) WHERE visible_at IS NOT NULL",
        "CREATE INDEX messages_owned ON messages (owner) WHERE owner IS NOT NULL",
        "CREATE INDEX messages_expiring ON messages (expires_at) WHERE expires_at IS NOT NULL AND owner IS NULL",
        "CREATE TABLE contents (id INTEGER PRIMARY KEY, head TEXT NOT NULL, body NOT NULL)",
        """CREATE TRIGGER contents_go AFTER DELETE ON messages
            BEGIN DELETE FROM contents WHERE id = old.id; END""",
        """CREATE TABLE sessions (
            id INTEGER PRIMARY KEY AUTOINCREMENT,
            boot TEXT NOT NULL,            -- the boot id of the machine, since lease_until counts from its boot
            lease_until REAL NOT NULL      -- CLOCK_MONOTONIC seconds; 0: ended, and its messages are being requeued
        )""",
    ),
)


@record
class MessageRow:
    """A message for ``QueueStore.put``.

    It becomes ready after ``delay`` seconds, and expires ``time_to_live`` seconds after that, if set.
    """

    queue: str
    priority: int
    head: str
    body: str | bytes
    delay: float = 0.0
    time_to_live: float | None = None


@record
class QueueState:
    """Whether a queue has ready messages, and the Unix time at which its next parked one is due, if any."""

    name: str
    ready: bool
    due_at: float | None


def side_queue(queue: str, project: str) -> str:
    """Return the side queue in which messages of ``queue`` wait for the workers of ``project`` (projects.py).

    The names of a queue's side queues form one range, so an index finds them all.
    """
    return f"{queue}{SIDE}{project}"


class QueueStore(SqliteDatabase):
    """The queue file. Thread-safe."""

    def __init__(
        self,
        path: Path,
        *,
        create: bool = False,
        synchronous: str = "normal",
        file_group: str | None = None,
        lock_timeout: float = LOCK_TIMEOUT,
    ) -> None:
        """Open the file. Only workers may ``create`` it. Raise StateFolderError or BrokerError on failure."""
        super().__init__(
            path, DatabaseOptions(BROKER_FILE, QUEUE_SCHEMA, BrokerError, create, synchronous, file_group, lock_timeout)
        )

    # --- queues, exchanges, bindings ----------------------------------------------------------------------------

    def declare_queue(self, tx: Transaction, queue: QueueDeclaration) -> None:
        """Create the queue if it does not exist; otherwise only restart its expiry timer."""
        starts_timer = queue.expires_after is not None and queue.expires_unused
        tx.execute(
            "INSERT INTO queues (name, expires_after, expires_at, message_ttl)"
            " VALUES (:name, :after, iif(:starts_timer, :now + :after, NULL), :ttl)"
            " ON CONFLICT (name) DO UPDATE SET expires_at = iif(:starts_timer, :now + expires_after, expires_at)",
            {
                "name": queue.name,
                "after": queue.expires_after,
                "starts_timer": starts_timer,
                "now": time.time(),
                "ttl": queue.message_ttl,
            },
        )

    def has_queue(self, name: str) -> bool:
        return bool(self.read("SELECT 1 FROM queues WHERE name = ?", (name,)))

    def queue_names(self, tx: Transaction) -> list[str]:
        """Return the names of up to 20 queues, for error messages."""
        return [name for (name,) in tx.execute("SELECT name FROM queues ORDER BY name LIMIT 20")]

    def needing_refresh(self, names: Sequence[str]) -> list[str]:
        """Return those of the consumed queues ``names`` that need ``refresh_queues``. This is one cheap read."""
        return [
            name
            for (name,) in self.read(
                "SELECT value FROM json_each(?) LEFT JOIN queues ON name = value"
                " WHERE name IS NULL OR expires_at < ? + expires_after * 2 / 3",
                (json.dumps(list(names)), time.time()),
            )
        ]

    def count_consumed(self, exchange: str, *, exclude: str) -> int:
        """See SqlStore.count_consumed."""
        return int(
            self.read(
                "SELECT count(DISTINCT name) FROM bindings JOIN queues ON name = queue"
                " WHERE exchange = ? AND name != ? AND expires_at > ?",
                (exchange, exclude, time.time()),
            )[0][0]
        )

    def refresh_queues(self, tx: Transaction, names: Iterable[str]) -> list[str]:
        """Restart the expiry timers of consumed queues, and return those that no longer exist."""
        now = time.time()
        return [
            name
            for name in names
            if not tx.execute("UPDATE queues SET expires_at = ? + expires_after WHERE name = ?", (now, name)).rowcount
        ]

    def declare_exchange(self, tx: Transaction, name: str, exchange_type: str) -> None:
        tx.execute("INSERT OR IGNORE INTO exchanges VALUES (?, ?)", (name, exchange_type))

    def exchange_type(self, name: str) -> str | None:
        rows = self.read("SELECT type FROM exchanges WHERE name = ?", (name,))
        return str(rows[0][0]) if rows else None

    def delete_exchange(self, tx: Transaction, name: str) -> None:
        tx.execute("DELETE FROM bindings WHERE exchange = ?", (name,))
        tx.execute("DELETE FROM exchanges WHERE name = ?", (name,))

    def bind(self, tx: Transaction, queue: str, exchange: str, routing_key: str) -> bool:
        """Bind a queue to an exchange. Return False if it was already bound."""
        row = tx.execute("INSERT OR IGNORE INTO bindings VALUES (?, ?, ?)", (exchange, routing_key, queue))
        return bool(row.rowcount)

    def unbind(self, tx: Transaction, queue: str, exchange: str, routing_key: str) -> None:
        tx.execute(
            "DELETE FROM bindings WHERE exchange = ? AND routing_key = ? AND queue = ?", (exchange, routing_key, queue)
        )

    def route(self, tx: Transaction, exchange: str, routing_key: str) -> list[str]:
        """Return the existing, unexpired queues that a message is routed to."""
        if not exchange:
            return [name for (name,) in tx.execute("SELECT name FROM queues WHERE name = ?", (routing_key,))]
        kind = next(iter(tx.execute("SELECT type FROM exchanges WHERE name = ?", (exchange,))), ("direct",))[0]
        narrowed = " AND b.routing_key = ?" if kind == "direct" else ""
        bound = tx.execute(
            "SELECT b.queue, b.routing_key FROM bindings b JOIN queues q ON q.name = b.queue"
            f" WHERE b.exchange = ? AND (q.expires_at IS NULL OR q.expires_at > ?){narrowed}",
            (exchange, time.time(), *((routing_key,) if narrowed else ())),
        )
        if kind == "topic":
            return list(dict.fromkeys(queue for queue, pattern in bound if topic_matches(pattern, routing_key)))
        return list(dict.fromkeys(queue for queue, _ in bound))

    def size(self, queue: str, limit: int | None = None) -> int:
        """Return the number of ready messages, including those in side queues.

        Each of the two counts stops at ``limit``: counting a million takes tens of milliseconds.
        """
        ready = f"{READY} LIMIT ?2"
        return int(
            self.read(
                f"SELECT (SELECT count(*) FROM (SELECT 1 FROM messages WHERE queue = ?1 AND {ready}))"
                f" + (SELECT count(*) FROM (SELECT 1 FROM messages WHERE queue > ?3 AND queue < ?4 AND {ready}))",
                (queue, -1 if limit is None else limit, queue + SIDE, queue + AFTER_SIDE),
            )[0][0]
        )

    def purge(self, queue: str) -> int:
        """Delete the ready and parked messages of ``queue`` and its side queues in batches, and return the count."""
        return self.purge_parked(queue) + self.purge_ready(queue)

    def purge_ready(self, queue: str) -> int:
        """Like ``purge``, for ready messages only."""
        own = self._delete_all(f"queue = ? AND {READY}", queue)
        return own + self._delete_all(f"queue > ? AND queue < ? AND {READY}", queue + SIDE, queue + AFTER_SIDE)

    def purge_parked(self, queue: str) -> int:
        """Like ``purge``, for parked messages only."""
        return self._delete_all(f"queue = ? AND {PARKED}", queue)

    def _delete_all(self, condition: str, *parameters: Any) -> int:
        deleted = 0
        while batch := self.delete_batch("messages", condition, parameters):
            deleted += batch
            yield_to_hub()  # release the write lock to other processes, and yield
        return deleted

    def delete_queue(self, queue: str) -> int:
        """Delete the queue, its bindings and its messages, including owned ones. Return the number of messages."""
        deleted = self.purge(queue)
        with self.transaction() as tx:
            return deleted + self._drop(tx, queue)

    def drop_if_empty(self, tx: Transaction, queue: str) -> bool:
        """Delete the queue unless it has messages, whether ready, parked or owned. Return whether it is gone."""
        # Each state has its own index. With a single condition, SQLite would scan the messages of all queues.
        [has_messages] = tx.execute(
            "SELECT EXISTS (SELECT 1 FROM messages WHERE queue = ?1 AND owner IS NULL AND visible_at IS NULL)"
            " OR EXISTS (SELECT 1 FROM messages WHERE queue = ?1 AND visible_at IS NOT NULL)"
            f" OR EXISTS (SELECT 1 FROM {OWNED} AND queue = ?1)",
            (queue,),
        ).fetchone()
        if not has_messages:
            self._drop(tx, queue)
        return not has_messages

    def _drop(self, tx: Transaction, queue: str) -> int:
        """Delete a queue that was just purged, so that only owned messages and new arrivals are left."""
        deleted = sum(
            tx.execute(f"DELETE FROM {messages} AND queue = ?", (queue,)).rowcount
            for messages in (OWNED, f"messages WHERE {READY}", f"messages WHERE {PARKED}")
        )
        tx.execute("DELETE FROM bindings WHERE queue = ?", (queue,))
        tx.execute("DELETE FROM queues WHERE name = ?", (queue,))
        return deleted

    # --- publishing and browsing --------------------------------------------------------------------------------

    def put(self, tx: Transaction, rows: Sequence[MessageRow]) -> None:
        """Put messages on queues, which must exist."""
        now = time.time()
        queue_ttls: dict[str, float | None] = {}
        for row in rows:
            if row.queue not in queue_ttls:
                found = tx.execute("SELECT message_ttl FROM queues WHERE name = ?", (row.queue,)).fetchone()
                queue_ttls[row.queue] = found[0] if found else None
            delay = max(0.0, row.delay)
            lifetime = min((ttl for ttl in (row.time_to_live, queue_ttls[row.queue]) if ttl is not None), default=None)
            inserted = tx.execute(
                "INSERT INTO messages (queue, priority, visible_at, expires_at) VALUES (?, ?, ?, ?)",
                (
                    row.queue,
                    row.priority,
                    now + delay if delay else None,
                    None if lifetime is None else now + delay + lifetime,
                ),
            )
            tx.execute("INSERT INTO contents VALUES (?, ?, ?)", (inserted.lastrowid, row.head, row.body))

    def browse(self, queue: str, *, parked: bool = False) -> Iterator[ClaimedMessage]:
        """Yield the ready (or ``parked``) messages of ``queue``, earliest first, unclaimed. Read one body at a time."""
        selection = f"{PARKED} ORDER BY visible_at" if parked else f"{READY} ORDER BY id"
        for (id,) in self.read(f"SELECT id FROM messages WHERE queue = ? AND {selection}", (queue,)):
            rows = self.read(
                "SELECT id, attempt, queue, head, body FROM messages JOIN contents USING (id)"
                " WHERE id = ? AND owner IS NULL AND (expires_at IS NULL OR expires_at > ?)",
                (id, time.time()),
            )
            yield from (ClaimedMessage(*row) for row in rows)

    # --- consuming ----------------------------------------------------------------------------------------------

    def poll(self, queues: Sequence[str]) -> list[QueueState]:
        """Return the states of ``queues``. This is one cheap read."""
        return [
            QueueState(name, bool(ready), due_at)
            for name, ready, due_at in self.read(
                "SELECT value,"
                " EXISTS (SELECT 1 FROM messages WHERE queue = value AND owner IS NULL AND visible_at IS NULL),"
                " (SELECT min(visible_at) FROM messages WHERE queue = value AND visible_at IS NOT NULL)"
                " FROM json_each(?)",
                (json.dumps(list(queues)),),
            )
        ]

    def promote(self, tx: Transaction, queue: str) -> int:
        """Make up to CHUNK due parked messages ready, and return their number."""
        return tx.execute(
            "UPDATE messages SET visible_at = NULL WHERE id IN"
            " (SELECT id FROM messages WHERE queue = ? AND visible_at IS NOT NULL AND visible_at <= ?"
            " ORDER BY visible_at LIMIT ?)",
            (queue, time.time(), CHUNK),
        ).rowcount

    def claim(
        self, tx: Transaction, queue: str, session: int, limit: int, max_bytes: int = sys.maxsize
    ) -> list[ClaimedMessage]:
        """Lease up to ``limit`` ready messages to ``session``, by priority and then age. Stop after ``max_bytes``."""
        return self._lease(tx, session, list(self._next(tx, queue, limit, min(max_bytes, CLAIM_BYTES))))

    def claim_heads(self, tx: Transaction, queues: Iterable[str], session: int) -> list[ClaimedMessage]:
        """Lease the first message of each of ``queues`` that has no leased message."""
        lent = {queue for (queue,) in tx.execute(f"SELECT DISTINCT queue FROM {OWNED}")}
        heads = [row for queue in queues if queue not in lent for row in self._next(tx, queue, 1, CLAIM_BYTES)]
        return self._lease(tx, session, heads)

    def read_names(self, queue: str, start: int, limit: int) -> list[tuple[int, bytes]]:
        """Return the id and the task name (see sql/source.stored_name) of the ready messages after ``start``."""
        return self.read(
            """SELECT id, CAST(coalesce(substr(rest, 1, instr(rest, '"') - 1), '') AS BLOB) FROM (
                SELECT id, priority, substr(head, nullif(instr(head, '"task":"'), 0) + 8, 1000) AS rest FROM (
                    SELECT id, priority FROM messages WHERE queue = ? AND owner IS NULL AND visible_at IS NULL
                    ORDER BY priority DESC, id LIMIT ? OFFSET ?
                ) JOIN contents USING (id)
            ) ORDER BY priority DESC, id""",
            (queue, limit, start),
        )

    def claim_rows(
        self, tx: Transaction, queue: str, ids: Sequence[int], session: int, max_bytes: int
    ) -> list[ClaimedMessage]:
        """Like ``claim``, for those of the messages ``ids`` that are still ready. They get ``queue`` as theirs."""
        rows = tx.execute(
            "SELECT m.id, m.attempt, m.expires_at, c.head, c.body FROM json_each(?) AS given"
            " CROSS JOIN messages m ON m.id = given.value JOIN contents c ON c.id = m.id"
            " WHERE m.owner IS NULL AND m.visible_at IS NULL",
            (json.dumps(list(ids)),),
        )
        return self._lease(tx, session, list(self._unexpired(tx, queue, rows, min(max_bytes, CLAIM_BYTES))))

    def _lease(self, tx: Transaction, session: int, claimed: list[ClaimedMessage]) -> list[ClaimedMessage]:
        self._change(
            tx, "UPDATE messages SET owner = ?, attempt = attempt + 1", (session,), [row.id for row in claimed]
        )
        return claimed

    def take(self, tx: Transaction, queue: str, limit: int) -> list[ClaimedMessage]:
        """Like ``claim``, but delete the messages, for no_ack consumers."""
        claimed = list(self._next(tx, queue, limit, CLAIM_BYTES))
        self._change(tx, "DELETE FROM messages", (), [row.id for row in claimed])
        return claimed

    def _next(self, tx: Transaction, queue: str, limit: int, max_bytes: int) -> Iterator[ClaimedMessage]:
        """Yield the next ready messages, and delete the expired ones among them."""
        rows = tx.execute(
            "SELECT m.id, m.attempt, m.expires_at, c.head, c.body FROM messages m JOIN contents c ON c.id = m.id"
            " WHERE m.queue = ? AND m.owner IS NULL AND m.visible_at IS NULL ORDER BY m.priority DESC, m.id LIMIT ?",
            (queue, limit),
        )
        return self._unexpired(tx, queue, rows, max_bytes)

    def _unexpired(self, tx: Transaction, queue: str, rows: sqlite3.Cursor, max_bytes: int) -> Iterator[ClaimedMessage]:
        now, size, expired = time.time(), 0, []
        for id, attempt, expires_at, head, body in rows:
            if expires_at is not None and expires_at <= now:
                expired.append(id)
            else:
                yield ClaimedMessage(id, attempt + 1, queue, head, body)
            size += len(body)
            if size >= max_bytes:
                break
        rows.close()
        self._change(tx, "DELETE FROM messages", (), expired)

    @staticmethod
    def _change(tx: Transaction, statement: str, parameters: Sequence[int], ids: Sequence[int]) -> int:
        if not ids:
            return 0
        return tx.execute(f"{statement} WHERE id IN ({','.join(map(str, ids))})", parameters).rowcount

    # --- settlements --------------------------------------------------------------------------------------------

    def remove(self, tx: Transaction, tags: Sequence[str | int]) -> int:
        """Ack: delete the messages, and return their number. Tags of earlier deliveries are ignored."""
        return self._settle(tx, "DELETE FROM messages", tags)

    def requeue(self, tx: Transaction, tags: Sequence[str | int]) -> int:
        """Make the messages ready again at their old positions, and return their number. Stale tags are ignored."""
        return self._settle(tx, "UPDATE messages SET owner = NULL", tags)

    def release_messages(self, tx: Transaction, tags: Sequence[str | int]) -> int:
        """Like ``requeue``, but do not count these deliveries."""
        return self._settle(tx, "UPDATE messages SET owner = NULL, attempt = attempt - 1", tags)

    def _settle(self, tx: Transaction, statement: str, tags: Sequence[str | int]) -> int:
        # With parameters, SQLite compiles the statement once. With the ids in its text, it would do so every time.
        return tx.executemany(f"{statement} WHERE id = ? AND attempt = ?", map(parse_tag, tags)).rowcount

    # --- maintenance --------------------------------------------------------------------------------------------

    def has_expired(self) -> bool:
        """Return whether ``expire`` has work. This is one cheap read."""
        now = time.time()
        return bool(
            self.read(
                "SELECT EXISTS (SELECT 1 FROM queues WHERE expires_at <= ?) OR EXISTS"
                " (SELECT 1 FROM messages WHERE expires_at IS NOT NULL AND owner IS NULL AND expires_at <= ?)",
                (now, now),
            )[0][0]
        )

    def expire(self) -> None:
        """Delete a batch of expired messages, and up to 10 expired queues or a batch of one such queue's messages."""
        now = time.time()
        self.delete_batch("messages", "expires_at IS NOT NULL AND owner IS NULL AND expires_at <= ?", (now,))
        for (name,) in self.read("SELECT name FROM queues WHERE expires_at <= ? LIMIT 10", (now,)):
            # Another process may redeclare it and publish to it at any time.
            expired = "queue = ? AND EXISTS (SELECT 1 FROM queues WHERE name = ? AND queues.expires_at <= ?)"
            if any(
                self.delete_batch("messages", f"{expired} AND {state}", (name, name, now)) for state in (READY, PARKED)
            ):
                return
            with self.transaction() as tx:
                if tx.execute("SELECT 1 FROM queues WHERE name = ? AND expires_at <= ?", (name, now)).fetchall():
                    self._drop(tx, name)


def declare(store: QueueStore, tx: Transaction, spec: QueueSpec, *, is_consumer: bool = False) -> None:
    """Create the queue, with its exchanges and bindings.

    ``spec.declare`` is ignored: False is meant for queues that an administrator declares, and the embedded broker has
    none.
    """
    store.declare_queue(tx, declaration_for(spec, is_consumer=is_consumer))
    for binding in spec.bindings:
        store.declare_exchange(tx, binding.exchange, binding.exchange_type)
        store.bind(tx, spec.name, binding.exchange, binding.routing_key)
