"""The queue file's queues, exchanges, bindings and messages, with the SQL for them. (Sessions are in sessions.py.)

Methods with a parameter ``tx`` run inside the caller's transaction (``store.transaction()``), so that callers can
combine them: to replace a message is one ``put`` and one ``remove`` in one transaction. Methods without it only read,
or open a transaction of their own.

Priorities follow RabbitMQ: a higher number is delivered first. (kombu's Redis transport has it the other way round.)
"""

from __future__ import annotations

import functools
import json
import re
import sqlite3
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from greenworker.base.records import record
from greenworker.base.threads import let_others_run
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.sqlite.database import LOCK_TIMEOUT, Column, Database, Opening, TransactionBlock
from greenworker.broker.sqlite.schema import QUEUE_SCHEMA
from greenworker.errors import BrokerError
from greenworker.settings.state_files import BROKER_FILE

CHUNK = 100  # rows that one transaction changes at most
CLAIM_BYTES = 2 * 1024 * 1024  # once a batch has more bytes of bodies than this, it takes no further message

SIDE, AFTER_SIDE = "\x1f", "\x20"  # between the names of a queue and of a project, and the character after that

READY, PARKED = "owner IS NULL AND visible_at IS NULL", "visible_at IS NOT NULL"
# No index has owned messages by queue, but they are few: what consumers have prefetched. Left to itself, SQLite might
# read all messages instead.
OWNED = "messages INDEXED BY messages_owned WHERE owner IS NOT NULL"
BODIES = Column("contents", "body")

Transaction = sqlite3.Connection


@record
class StoreOptions:
    """How to open the queue file. ``create``: create it if it is missing, which only workers do."""

    create: bool = False
    synchronous: str = "normal"
    file_group: str | None = None
    lock_timeout: float = LOCK_TIMEOUT


@record
class Queue:
    """A queue's declaration. It is deleted after ``expires_after`` seconds without a consumer (None: never).

    ``expires_unused``: this time begins with the declaration; if False, when the first consumer begins.
    ``message_ttl``: seconds after which messages expire, None: never.
    """

    name: str
    expires_after: float | None = None
    message_ttl: float | None = None
    expires_unused: bool = True


@record
class Row:
    """A message for ``QueueStore.put``.

    ``delay``: seconds until it is ready. ``time_to_live``: seconds after that until it expires, None: never.
    """

    queue: str
    priority: int
    head: str
    body: str | bytes
    delay: float = 0.0
    time_to_live: float | None = None


@record
class Claimed:
    """A message that was taken off its queue, for the ``attempt``-th time.

    ``unread_bytes``: the size of a large body that is not here yet (``QueueStore.with_body``); else 0.
    """

    id: int
    attempt: int
    queue: str
    head: str
    body: str | bytes
    unread_bytes: int = 0

    @property
    def tag(self) -> str:
        """The delivery tag, valid for this delivery of the message alone."""
        return f"{self.id}.{self.attempt}"


@record
class QueueState:
    """Whether a queue has ready messages, and the Unix time ``due_at`` when its next parked one is due (None: none)."""

    name: str
    ready: bool
    due_at: float | None


def side_queue(queue: str, project: str) -> str:
    """Where messages of ``queue`` wait for the workers of ``project`` (projects.py).

    The names of all side queues of a queue lie between two others, so an index finds them.
    """
    return f"{queue}{SIDE}{project}"


def parse_tag(tag: str | int) -> tuple[int, int]:
    """The message's id and attempt from a delivery tag."""
    row, _, attempt = str(tag).partition(".")
    return int(row), int(attempt)


class QueueStore:
    """The queue file. Any greenlet or thread may use it."""

    def __init__(self, path: Path, options: StoreOptions) -> None:
        """Open the file. Raises StateFolderError or BrokerError."""
        self.path = path
        self._database = Database(
            path,
            Opening(
                purpose=BROKER_FILE,
                schema=QUEUE_SCHEMA,
                unavailable=BrokerError,
                create=options.create,
                synchronous=options.synchronous,
                file_group=options.file_group,
                lock_timeout=options.lock_timeout,
            ),
        )
        self.read, self.write = self._database.read, self._database.write

    def transaction(self, timeout: float | None = None) -> TransactionBlock:
        """See Database.transaction."""
        return self._database.transaction(timeout)

    @property
    def moved(self) -> bool:
        """See Database.moved."""
        return self._database.moved

    def close(self) -> None:
        """Harmless twice."""
        self._database.close()

    # --- queues, exchanges, bindings ----------------------------------------------------------------------------

    def declare_queue(self, tx: Transaction, queue: Queue) -> None:
        """Create the queue if it does not exist. If it does, only the time until it expires begins anew."""
        counts = queue.expires_after is not None and queue.expires_unused
        tx.execute(
            "INSERT INTO queues (name, expires_after, expires_at, message_ttl)"
            " VALUES (:name, :after, iif(:counts, :now + :after, NULL), :ttl)"
            " ON CONFLICT (name) DO UPDATE SET expires_at = iif(:counts, :now + expires_after, expires_at)",
            {
                "name": queue.name,
                "after": queue.expires_after,
                "counts": counts,
                "now": time.time(),
                "ttl": queue.message_ttl,
            },
        )

    def has_queue(self, name: str) -> bool:
        return bool(self.read("SELECT 1 FROM queues WHERE name = ?", (name,)))

    def queue_names(self, tx: Transaction) -> list[str]:
        """The names of up to 20 queues, for error messages."""
        return [name for (name,) in tx.execute("SELECT name FROM queues ORDER BY name LIMIT 20")]

    def neglected(self, names: Sequence[str]) -> list[str]:
        """Those of the consumed queues ``names`` for which ``keep_queues`` has something to do. One cheap read."""
        return [
            name
            for (name,) in self.read(
                "SELECT value FROM json_each(?) LEFT JOIN queues ON name = value"
                " WHERE name IS NULL OR expires_at < ? + expires_after * 2 / 3",
                (json.dumps(list(names)), time.time()),
            )
        ]

    def count_kept(self, exchange: str, *, but: str) -> int:
        """How many queues of ``exchange`` are consumed, without the one called ``but``: a dead node leaves its own."""
        return int(
            self.read(
                "SELECT count(DISTINCT name) FROM bindings JOIN queues ON name = queue"
                " WHERE exchange = ? AND name != ? AND expires_at > ? + expires_after * 0.6",  # see ``neglected``
                (exchange, but, time.time()),
            )[0][0]
        )

    def keep_queues(self, tx: Transaction, names: Iterable[str]) -> list[str]:
        """Begin the time until consumed queues expire anew; returns the queues that do not exist any more."""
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
        """Bind a queue to an exchange. Returns False if it was bound already."""
        row = tx.execute("INSERT OR IGNORE INTO bindings VALUES (?, ?, ?)", (exchange, routing_key, queue))
        return bool(row.rowcount)

    def unbind(self, tx: Transaction, queue: str, exchange: str, routing_key: str) -> None:
        tx.execute(
            "DELETE FROM bindings WHERE exchange = ? AND routing_key = ? AND queue = ?", (exchange, routing_key, queue)
        )

    def bindings(self, exchange: str) -> list[tuple[str, str]]:
        """``(routing_key, queue)`` of each binding of ``exchange``."""
        return self.read("SELECT routing_key, queue FROM bindings WHERE exchange = ?", (exchange,))

    def route(self, tx: Transaction, exchange: str, routing_key: str) -> list[str]:
        """The queues that a message goes to. They exist and have not expired."""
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

    def size(self, queue: str, at_most: int | None = None) -> int:
        """How many messages are ready, side queues included. Both are counted up to ``at_most``: a million take tens of
        milliseconds to count.
        """
        ready = "owner IS NULL AND visible_at IS NULL LIMIT ?2"
        return int(
            self.read(
                f"SELECT (SELECT count(*) FROM (SELECT 1 FROM messages WHERE queue = ?1 AND {ready}))"
                f" + (SELECT count(*) FROM (SELECT 1 FROM messages WHERE queue > ?3 AND queue < ?4 AND {ready}))",
                (queue, -1 if at_most is None else at_most, queue + SIDE, queue + AFTER_SIDE),
            )[0][0]
        )

    def purge(self, queue: str) -> int:
        """Delete all ready and parked messages of ``queue`` and its side queues, in several transactions; returns how
        many there were.
        """
        return self.purge_parked(queue) + self.purge_ready(queue)

    def purge_ready(self, queue: str) -> int:
        """The same for those that are ready."""
        own = self._delete_all(f"queue = ? AND {READY}", queue)
        return own + self._delete_all(f"queue > ? AND queue < ? AND {READY}", queue + SIDE, queue + AFTER_SIDE)

    def purge_parked(self, queue: str) -> int:
        """The same for those that are parked."""
        return self._delete_all(f"queue = ? AND {PARKED}", queue)

    def _delete_all(self, condition: str, *parameters: Any) -> int:
        deleted = 0
        while batch := self._delete_batch(condition, *parameters):
            deleted += batch
            let_others_run()  # let other processes have the file's lock, and other greenlets run
        return deleted

    def _delete_batch(self, condition: str, *parameters: Any) -> int:
        return self._database.delete_batch("messages", condition, parameters, BODIES, CHUNK)

    def delete_queue(self, queue: str) -> int:
        """Delete the queue, its bindings and all its messages, owned ones included; returns how many messages."""
        deleted = self.purge(queue)
        with self.transaction() as tx:
            return deleted + self._drop(tx, queue)

    def drop_if_empty(self, tx: Transaction, queue: str) -> None:
        """Delete the queue unless it has messages, whether ready, parked or owned."""
        # Each state has an index of its own. Asked in one condition, SQLite would read all messages of all queues.
        [has_messages] = tx.execute(
            "SELECT EXISTS (SELECT 1 FROM messages WHERE queue = ?1 AND owner IS NULL AND visible_at IS NULL)"
            " OR EXISTS (SELECT 1 FROM messages WHERE queue = ?1 AND visible_at IS NOT NULL)"
            f" OR EXISTS (SELECT 1 FROM {OWNED} AND queue = ?1)",
            (queue,),
        ).fetchone()
        if not has_messages:
            self._drop(tx, queue)

    def _drop(self, tx: Transaction, queue: str) -> int:
        """For a queue that was emptied: of its messages, only owned ones are left, and what has come meanwhile."""
        deleted = sum(
            tx.execute(f"DELETE FROM {messages} AND queue = ?", (queue,)).rowcount
            for messages in (OWNED, f"messages WHERE {READY}", f"messages WHERE {PARKED}")
        )
        tx.execute("DELETE FROM bindings WHERE queue = ?", (queue,))
        tx.execute("DELETE FROM queues WHERE name = ?", (queue,))
        return deleted

    # --- messages in --------------------------------------------------------------------------------------------

    def put(self, tx: Transaction, rows: Sequence[Row]) -> None:
        """Put messages on queues, which must exist."""
        now = time.time()
        lives: dict[str, float | None] = {}
        for row in rows:
            if row.queue not in lives:
                found = tx.execute("SELECT message_ttl FROM queues WHERE name = ?", (row.queue,)).fetchone()
                lives[row.queue] = found[0] if found else None
            delay = max(0.0, row.delay)
            life = min((ttl for ttl in (row.time_to_live, lives[row.queue]) if ttl is not None), default=None)
            inserted = tx.execute(
                "INSERT INTO messages (queue, priority, visible_at, expires_at) VALUES (?, ?, ?, ?)",
                (row.queue, row.priority, now + delay if delay else None, None if life is None else now + delay + life),
            )
            tx.execute("INSERT INTO contents VALUES (?, ?, ?)", (inserted.lastrowid, row.head, row.body))

    # --- reading messages ---------------------------------------------------------------------------------------

    def ready(self, queue: str) -> list[int]:
        """The ids of all ready messages of ``queue``, the oldest first."""
        rows = self.read(
            "SELECT id FROM messages WHERE queue = ? AND owner IS NULL AND visible_at IS NULL ORDER BY id", (queue,)
        )
        return [id for (id,) in rows]

    def browse(self, ids: Sequence[int]) -> Iterator[Claimed]:
        """Read those messages of ``ids``, which rise, that are still ready. They stay on their queue."""
        start = 0
        while start < len(ids):
            count, size = self._database.first_batch(BODIES, ids[start : start + CHUNK])
            rows = self.read(
                "SELECT m.id, m.attempt, m.queue, c.head, c.body FROM messages m JOIN contents c ON c.id = m.id"
                " WHERE m.id IN (SELECT value FROM json_each(?)) AND m.owner IS NULL ORDER BY m.id",
                (json.dumps(list(ids[start : start + count])),),
                size,
            )
            yield from (Claimed(*row) for row in rows)
            start += count

    # --- taking messages ----------------------------------------------------------------------------------------

    def look(self, queues: Sequence[str]) -> list[QueueState]:
        """The states of ``queues``. This is one cheap read."""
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
        """Make up to CHUNK parked messages that are due ready; returns how many."""
        return tx.execute(
            "UPDATE messages SET visible_at = NULL WHERE id IN"
            " (SELECT id FROM messages WHERE queue = ? AND visible_at IS NOT NULL AND visible_at <= ?"
            " ORDER BY visible_at LIMIT ?)",
            (queue, time.time(), CHUNK),
        ).rowcount

    def claim(
        self,
        tx: Transaction,
        queue: str,
        session: int,
        limit: int,
        most_bytes: int = sys.maxsize,
        *,
        largest: int = sys.maxsize,
    ) -> list[Claimed]:
        """Lease up to ``limit`` ready messages to ``session``, by priority, then by age; none after ``most_bytes``.

        A body of more than ``largest`` bytes is not read while the file is locked: ``with_body`` reads it after that.
        """
        claimed = list(self._next(tx, queue, limit, min(most_bytes, CLAIM_BYTES), largest))
        self._change(
            tx, "UPDATE messages SET owner = ?, attempt = attempt + 1", (session,), [row.id for row in claimed]
        )
        return claimed

    def take(self, tx: Transaction, queue: str, limit: int) -> list[Claimed]:
        """As ``claim``, but delete the messages, for consumers that do not ack."""
        claimed = list(self._next(tx, queue, limit, CLAIM_BYTES, sys.maxsize))
        self._change(tx, "DELETE FROM messages", (), [row.id for row in claimed])
        return claimed

    def with_body(self, claimed: Claimed) -> Claimed | None:
        """The whole of a message with ``unread_bytes``; None if it has expired, or was deleted since it was claimed."""
        if self._delete_batch("id = ? AND expires_at <= ?", claimed.id, time.time()):
            return None
        rows = self.read("SELECT body FROM contents WHERE id = ?", (claimed.id,), claimed.unread_bytes)
        return replace(claimed, body=rows[0][0], unread_bytes=0) if rows else None

    def _next(self, tx: Transaction, queue: str, limit: int, most_bytes: int, largest: int) -> Iterator[Claimed]:
        """The next ready messages, without bodies beyond the ``largest``. Of the others, expired ones are deleted."""
        now, size, expired = time.time(), 0, []
        rows = tx.execute(
            "SELECT m.id, m.attempt, m.expires_at, c.head, length(c.body), iif(length(c.body) > ?, NULL, c.body)"
            " FROM messages m JOIN contents c ON c.id = m.id"
            " WHERE m.queue = ? AND m.owner IS NULL AND m.visible_at IS NULL ORDER BY m.priority DESC, m.id LIMIT ?",
            (largest, queue, limit),
        )
        for id, attempt, expires_at, head, length, body in rows:
            if body is None:
                yield Claimed(id, attempt + 1, queue, head, b"", length)
                break
            if expires_at is not None and expires_at <= now:
                expired.append(id)
            else:
                yield Claimed(id, attempt + 1, queue, head, body)
            size += len(body)
            if size >= most_bytes:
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
        """Ack: delete the messages; returns how many. Tags of earlier deliveries of a message do nothing."""
        return self._settle(tx, "DELETE FROM messages", tags)

    def give_back(self, tx: Transaction, tags: Sequence[str | int]) -> int:
        """Requeue: make the messages ready again, at their old places; returns how many. Old tags do nothing."""
        return self._settle(tx, "UPDATE messages SET owner = NULL", tags)

    def _settle(self, tx: Transaction, statement: str, tags: Sequence[str | int]) -> int:
        # With parameters, SQLite compiles the statement only once. With the ids in its text it would each time.
        return tx.executemany(f"{statement} WHERE id = ? AND attempt = ?", map(parse_tag, tags)).rowcount

    # --- upkeep -------------------------------------------------------------------------------------------------

    def has_expired(self) -> bool:
        """Whether ``expire`` has something to do. This is one cheap read."""
        now = time.time()
        return bool(
            self.read(
                "SELECT EXISTS (SELECT 1 FROM queues WHERE expires_at <= ?) OR EXISTS"
                " (SELECT 1 FROM messages WHERE expires_at IS NOT NULL AND owner IS NULL AND expires_at <= ?)",
                (now, now),
            )[0][0]
        )

    def expire(self) -> None:
        """Delete a batch of expired messages; and up to 10 expired queues, or a batch of the messages of one."""
        now = time.time()
        self._delete_batch("expires_at IS NOT NULL AND owner IS NULL AND expires_at <= ?", now)
        for (name,) in self.read("SELECT name FROM queues WHERE expires_at <= ? LIMIT 10", (now,)):
            # Somebody may declare it again at any moment, and send to it.
            expired = "queue = ? AND EXISTS (SELECT 1 FROM queues WHERE name = ? AND queues.expires_at <= ?)"
            if any(self._delete_batch(f"{expired} AND {state}", name, name, now) for state in (READY, PARKED)):
                return
            with self.transaction() as tx:
                if tx.execute("SELECT 1 FROM queues WHERE name = ? AND expires_at <= ?", (name, now)).fetchall():
                    self._drop(tx, name)


def declare(store: QueueStore, tx: Transaction, spec: QueueSpec) -> None:
    """Create the queue, and its exchange and binding if it has them.

    ``spec.declare`` is ignored: False is meant for brokers where somebody else declares the queues, and nobody else
    uses the embedded one.
    """
    store.declare_queue(tx, queue_of(spec.name, spec.arguments))
    if spec.exchange:
        store.declare_exchange(tx, spec.exchange, spec.exchange_type)
        store.bind(tx, spec.name, spec.exchange, spec.routing_key or spec.name)


def queue_of(name: str, arguments: Mapping[str, Any]) -> Queue:
    """A queue with RabbitMQ's ``arguments``. Only ``x-expires`` and ``x-message-ttl`` (milliseconds) have an effect."""
    return Queue(name, _seconds(arguments, "x-expires"), _seconds(arguments, "x-message-ttl"))


def _seconds(arguments: Mapping[str, Any], name: str) -> float | None:
    value = arguments.get(name)
    return None if value is None else float(value) / 1000


def topic_matches(pattern: str, routing_key: str) -> bool:
    """Whether a binding with ``pattern`` takes messages with this routing key."""
    return _compiled(pattern).fullmatch("." + routing_key) is not None


@functools.lru_cache(maxsize=1000)
def _compiled(pattern: str) -> re.Pattern[str]:
    # each word is matched together with the dot before it, so that "#" can stand for no word at all
    parts = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*?"}
    return re.compile("".join(parts.get(word, r"\." + re.escape(word)) for word in pattern.split(".")), re.DOTALL)
