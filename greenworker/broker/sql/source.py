"""The source of a broker in a SQL database, which claims messages in batches and writes settlements in the same call.

Each loop iteration is one transaction: it writes the outbox, and claims as many messages as the prefetch limit allows.
This module keeps the outbox and the counts. Each database's subclass has the transaction, and the wait when idle.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import Delivery, Envelope, PredecodedMessage, QueueSpec, Settlement
from greenworker.broker.search import DEPTH, PAUSE_PER_MESSAGE, Search, SearchResult
from greenworker.broker.source import Source, SourceOptions
from greenworker.broker.sql.store import CLAIM_BYTES, ClaimedMessage, parse_tag
from greenworker.broker.unsettled import Outbox, PrefetchCounts
from greenworker.broker.virtual import decode_message, envelope_of, shared_string
from greenworker.errors import BrokerError, StateFolderError
from greenworker.green.base import LoopWaiter

logger = logging.getLogger(__name__)

# Seconds that ``close`` waits for the database. Messages whose settlements cannot be written are redelivered.
OUTBOX_TIMEOUT = 2.0
MAX_SEARCH_PAUSE = 10.0  # seconds
SKIPS_PER_READ = 50  # the rows that a search skips in the time that it needs to read one
ID_MARK = "\x00"  # like the next, a character that JSON text cannot contain
ARGUMENTS_MARK = "\x01"

# Tag, settlement, queue. For REPLACED there is nothing to write: the row is deleted, or another consumer's.
type Settled = tuple[int | str, Settlement, str]


RETURNING = (Settlement.REQUEUE, Settlement.RELEASE)


class SqlStoredMessage(PredecodedMessage):
    """A message kept in its stored form, which takes half the memory of the decoded message.

    The heads of one sender's messages mostly differ only in the task's id and ``argsrepr``. With marks in their place,
    they share one string, which saves 600 bytes each.
    """

    __slots__ = ("_arguments", "_body", "_id", "_template")

    def __init__(self, envelope: Envelope, head: str, body: str | bytes) -> None:
        super().__init__(envelope)
        self._id = str(envelope.headers.get("id") or ID_MARK)
        self._arguments = str(envelope.headers.get("argsrepr") or ARGUMENTS_MARK)
        self._template = shared_string(head.replace(self._id, ID_MARK).replace(self._arguments, ARGUMENTS_MARK))
        self._body = body

    @property
    def _head(self) -> str:
        return self._template.replace(ARGUMENTS_MARK, self._arguments).replace(ID_MARK, self._id)

    @property
    def size(self) -> int:
        return len(self._body)

    @property
    def raw(self) -> tuple[str, str | bytes]:
        return self._head, self._body

    def decode_again(self) -> Envelope:
        return envelope_of(decode_message(self._head), self._body)


class QueueOrder:
    """The consumed queues, and a weighted choice of which delivers next. Used only by the loop.

    This is nginx's smooth weighted round robin. At each pick, every queue gains its weight as credit; the queue with
    the most credit is picked, and pays the sum of all weights. Credit carries over between batches, so the shares hold
    even when batches are small.
    """

    def __init__(self) -> None:
        self._weights: dict[str, int] = {}
        self._credit: dict[str, int] = {}

    @property
    def names(self) -> list[str]:
        """The consumed queues, in the order in which they were added."""
        return list(self._weights)

    def add(self, queue: QueueSpec) -> None:
        """Consume ``queue``."""
        self._weights[queue.name] = max(1, queue.weight)
        self._credit.setdefault(queue.name, 0)

    def remove(self, name: str) -> None:
        """Stop consuming the queue ``name``."""
        self._weights.pop(name, None)
        self._credit.pop(name, None)

    def reset_credit(self, name: str) -> None:
        """Reset the credit of a queue that turned out to be empty."""
        if name in self._credit:
            self._credit[name] = 0

    def plan(self, count: int, queues: Sequence[str]) -> list[str]:
        """Pick ``count`` times among ``queues``, and return the names in delivery order."""
        if len(queues) < 2:
            return list(queues) * count
        total = sum(self._weights[name] for name in queues)
        picks: list[str] = []
        for _ in range(count):
            for name in queues:
                self._credit[name] += self._weights[name]
            pick = max(queues, key=self._credit.__getitem__)
            self._credit[pick] -= total
            picks.append(pick)
        return picks


class SqlSource(Source):
    """The base of the sources. ``location`` identifies the database."""

    batch_size: int  # the most messages that one transaction claims, and the most that it settles
    calls_yield = False  # whether other green threads run during each transaction
    store_errors: tuple[type[Exception], ...] = (OSError, BrokerError, StateFolderError)

    def __init__(
        self, location: object, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions
    ) -> None:
        self.location = location
        self.on_delivery = on_delivery
        self._waiter = waiter
        self._strict = options.strict_order
        self._order = QueueOrder()
        self._specs: dict[str, QueueSpec] = {}
        self._outbox: Outbox[Settled] = Outbox()
        self._counts = PrefetchCounts(
            is_per_queue=self._strict, room=options.room, max_messages=0, max_bytes=options.prefetch_bytes
        )
        # The newest tag of each message id, so that a message that is claimed again after a lost lease counts once
        self._tags: dict[int, str] = {}
        self._sizes: dict[int, int] = {}  # message id -> bytes of its body, for those in _tags
        self._poll_again = False  # there may be more messages: run the next iteration without waiting
        self._search_at: dict[tuple[str, frozenset[str]], float] = {}  # the ends of pauses, by queue and Search.passed
        self._stopped = self.closed = False

    # --- for each database --------------------------------------------------------------------------------------

    def _settle_and_claim(
        self, settlements: Sequence[Settled], capacities: Mapping[str, int], timeout: float | None = None
    ) -> list[ClaimedMessage]:
        """Write ``settlements``, and claim up to each queue's capacity, atomically. Set ``_poll_again`` if more wait.

        With nothing to do, this must not write.
        """
        raise NotImplementedError

    def _read_names(self, queue: str, start: int, depth: int) -> Sequence[tuple[int, bytes]]:
        """Return the row id and the task name (see ``stored_name``) of the ready messages after ``start``, in order."""
        raise NotImplementedError

    def _claim_rows(self, queue: str, ids: Sequence[int]) -> list[ClaimedMessage]:
        """Claim those of these messages that are still ready, in order, within ``prefetch_bytes``."""
        raise NotImplementedError

    def _count_sessions(self) -> int:
        raise NotImplementedError

    def _declare(self, names: Sequence[str]) -> None:
        """Create those of these queues that are in ``_specs``."""
        raise NotImplementedError

    def _maintain(self) -> None:
        """Do the periodic jobs that are due."""
        raise NotImplementedError

    def _wait(self, timeout: float) -> None:
        """Wait for the waiter, a wakeup, a parked message or the periodic jobs."""
        raise NotImplementedError

    def _end_session(self) -> None:
        """Requeue the messages that are still ours."""
        raise NotImplementedError

    def _disconnect(self) -> None:
        """Close the files and sockets. Never raises."""
        raise NotImplementedError

    def _has_work(self) -> bool:
        """Return whether the next iteration should run without waiting."""
        return bool(self._outbox) or self._poll_again

    def _accepts(self, row: ClaimedMessage, envelope: Envelope) -> bool:
        """Return whether to deliver a claimed message. Otherwise the subclass takes care of it."""
        return True

    # --- called by the consumer's steps -------------------------------------------------------------------------

    @property
    def unsettled(self) -> int:
        return self._counts.by_queue.total()

    def decode(self, *raw: Any) -> Envelope:
        return envelope_of(decode_message(raw[0]), raw[1])

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        for queue in queues:
            self.add_queue(queue)
        self.set_prefetch(prefetch)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        self._specs[queue.name] = queue
        with as_connection_loss():
            self._declare([queue.name])
        self._order.add(queue)
        self.wake()

    def cancel_queue(self, name: str) -> None:
        self._order.remove(name)
        self._specs.pop(name, None)

    def set_prefetch(self, count: int) -> None:
        self._counts.max_messages = max(1, count)
        self.wake()

    def set_queue_limits(self, limits: Mapping[str, int]) -> None:
        self._counts.queue_limits = limits
        self.wake()

    def set_prefetch_bytes(self, size: int) -> None:
        self._counts.max_bytes = size
        self.wake()

    def search(self, search: Search) -> SearchResult | None:
        """Workers cannot tell each other of a pause without a write, so each pauses for all of them.

        Subclasses handle the errors of the store.
        """
        queue = search.queue
        now = time.monotonic()
        self._search_at = {key: at for key, at in self._search_at.items() if at > now}
        key = queue, search.passed
        if key in self._search_at or self._stopped or queue not in self._specs or self._counts.free_bytes <= 0:
            return None
        rows = self._read_names(queue, search.start, DEPTH)
        ids, has_more = _choose(rows, search)
        if rows and not has_more:
            pause = (len(rows) + search.start // SKIPS_PER_READ) * PAUSE_PER_MESSAGE * self._count_sessions()
            self._search_at[key] = time.monotonic() + min(pause, MAX_SEARCH_PAUSE)
        claimed = self._claim_rows(queue, ids) if ids else []
        self._deliver_all(claimed)
        return SearchResult(
            len(claimed),
            has_more and bool(claimed),
            is_partial=len(rows) >= DEPTH,
            read=len(rows),
            skippable=_count_skippable(rows, search),
        )

    def stop(self) -> None:
        self._stopped = True

    def close(self) -> None:
        if self.closed:
            return
        self._stopped = True
        try:
            self._write_outbox(timeout=OUTBOX_TIMEOUT)
            self.closed = True
            self._end_session()
            self.has_closed_cleanly = True
        except self.store_errors as exc:
            level = logging.WARNING if self._tags else logging.DEBUG
            logger.log(level, "Cannot requeue unacked messages; they are redelivered when their lease expires: %s", exc)
        finally:
            self.closed = True
            self._disconnect()
            self._outbox.clear()
            self._counts.clear()
            self._tags.clear()
            self._sizes.clear()
            self._waiter.close()

    # --- settlements, from any greenlet or thread ---------------------------------------------------------------

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:  # once closed, the message has already been requeued
            self._outbox.append((delivery.tag, settlement, delivery.queue))
            self._waiter.notify()

    # --- the loop -----------------------------------------------------------------------------------------------

    def pump(self, timeout: float) -> None:
        if self.closed:
            raise ConnectionLostError("the broker connection is closed")
        with as_connection_loss():
            self._maintain()
            claimed = self._transact()
        self._deliver_all(claimed)
        if claimed and self.calls_yield:
            return  # the tasks run while the server works on the next call, or else during the next wait
        if claimed or self._has_work():
            self._waiter.yield_now()  # let the tasks run before the next batch
        else:
            self._wait(timeout)

    def flush(self) -> None:
        with as_connection_loss():
            self._write_outbox()

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        if not self.closed:
            self.flush()
        return not self.closed

    def _capacities(self, settling: Counter[str]) -> dict[str, int]:
        """Return how many messages may be claimed from each queue."""
        if self._stopped or self._counts.free_bytes <= 0:
            return {}
        return self._counts.capacities(self._order.names, settling)

    def _transact(self) -> list[ClaimedMessage]:
        """Write the outbox and claim messages."""
        settlements = self._take_outbox()
        if settlements and self._counts.free_bytes <= 0:
            # The next iteration sees how many bytes these free. Claiming in this one saves little for large messages.
            capacities, self._poll_again = {}, True
        else:
            capacities, self._poll_again = self._capacities(Counter(queue for _, _, queue in settlements)), False
        return self._commit(settlements, capacities)

    def _commit(
        self, settlements: Sequence[Settled], capacities: Mapping[str, int], timeout: float | None = None
    ) -> list[ClaimedMessage]:
        """Call ``_settle_and_claim``, and account for the settlements. If it fails, they stay in the outbox."""
        try:
            claimed = self._settle_and_claim(settlements, capacities, timeout)
        except BaseException:
            self._outbox.put_back(settlements)
            raise
        for tag, _, queue in settlements:
            row = parse_tag(tag)[0]
            if self._tags.get(row) == tag:
                del self._tags[row]
                self._counts.remove(queue, self._sizes.pop(row))
        return claimed

    def _deliver_all(self, rows: Sequence[ClaimedMessage], fetched_from: str = "") -> None:
        for row in rows:
            self._deliver(row, fetched_from)

    def _deliver_heads(self, rows: Sequence[ClaimedMessage], origins: Mapping[str, str]) -> Collection[str]:
        """Complete ``fetch_heads``."""
        for row in rows:
            self._deliver_all([dataclasses.replace(row, queue=origins[row.queue])], row.queue)
        return {row.queue for row in rows}

    def _deliver(self, row: ClaimedMessage, fetched_from: str) -> None:
        tag = row.tag
        try:
            head = decode_message(row.head)
            origin = head["properties"].get("delivery_info") or {}
            exchange, routing_key = origin.get("exchange") or "", origin.get("routing_key") or ""
            envelope = envelope_of(head, row.body)
            content: Envelope | SqlStoredMessage = SqlStoredMessage(envelope, row.head, row.body)
        except (ValueError, KeyError, TypeError, AttributeError) as exc:
            # Without headers, it is handled like any other malformed message.
            logger.error("Cannot decode the headers of a message in queue %s (row %d): %r", row.queue, row.id, exc)
            exchange, routing_key = "", ""
            content = envelope = Envelope(row.body, None, None, {}, {})
        if not self._accepts(row, envelope):
            return
        if row.id not in self._tags:
            self._counts.add(row.queue, len(row.body))
            self._sizes[row.id] = len(row.body)
        self._tags[row.id] = tag
        self.on_delivery(
            Delivery(
                tag=tag,
                queue=row.queue,
                content=content,
                exchange=exchange,
                routing_key=routing_key,
                redelivered=row.attempt > 1,
                channel=self,
                fetched_from=fetched_from,
            )
        )

    # --- the outbox ---------------------------------------------------------------------------------------------

    def _take_outbox(self) -> list[Settled]:
        count = self.batch_size
        if self._counts.bytes > CLAIM_BYTES:  # deleting large messages takes as long as reading them
            count = min(count, max(1, CLAIM_BYTES * len(self._tags) // self._counts.bytes))
        return self._outbox.take(count)

    def _write_outbox(self, timeout: float | None = None) -> None:
        while settlements := self._take_outbox():
            self._commit(settlements, {}, timeout)


def stored_name(task: str) -> bytes:
    """Return what a message's head has between its first ``"task":"`` and the next quote.

    That is the task's name in the heads that Celery and greenworker write. Unlike decoding, reading it cannot fail.
    """
    return json.dumps(task).split('"')[1].encode()


def _choose(rows: Sequence[tuple[int, bytes]], search: Search) -> tuple[list[int], bool]:
    """Return the ids of the rows that ``search`` asks for, and SearchResult.has_more."""
    rooms = {stored_name(task): room for task, room in search.rooms.items()}
    counts: Counter[bytes] = Counter()
    ids: list[int] = []
    for row_id, name in rows:
        if counts[name] < rooms.get(name, search.default_room):
            counts[name] += 1
            ids.append(row_id)
            if len(ids) == search.limit or counts[name] == rooms.get(name):
                return ids, True
    return ids, any(count == search.default_room for name, count in counts.items() if name not in rooms)


def _count_skippable(rows: Sequence[tuple[int, bytes]], search: Search) -> int:
    """Return SearchResult.skippable."""
    names = {stored_name(task) for task in search.skippable}
    return next((place for place, (_, name) in enumerate(rows) if name not in names), len(rows))


def tags_of(settlements: Sequence[Settled], kind: Settlement) -> list[str]:
    return [str(tag) for tag, settlement, _ in settlements if settlement is kind]


def warn_of_late_acks(count: int) -> None:
    if count:
        logger.warning(
            "%d message(s) acked after their lease expired, or after a failover; they may have run twice", count
        )


@contextlib.contextmanager
def as_connection_loss() -> Iterator[None]:
    """Turn errors of the store into ConnectionLostError. The consumer then reopens it, which reports the cause."""
    try:
        yield
    except (BrokerError, StateFolderError) as exc:
        raise ConnectionLostError(str(exc)) from exc
