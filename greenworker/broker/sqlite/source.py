"""The embedded broker's source, which claims messages in batches and writes settlements in the same transaction.

Each loop iteration is one transaction: it writes the outbox, renews the lease if that is due, and claims as many
messages as the prefetch limit allows. When idle, the source waits for a wakeup or for the next parked message.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import sqlite3
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import Delivery, Envelope, PredecodedMessage, QueueSpec, Settlement
from greenworker.broker.source import Source, SourceOptions, capacity_by_queue
from greenworker.broker.sqlite.database import CHUNK
from greenworker.broker.sqlite.maintenance import Maintenance
from greenworker.broker.sqlite.projects import ForeignMessage, ProjectRouter, reclaim_side_queues
from greenworker.broker.sqlite.store import CLAIM_BYTES, ClaimedMessage, QueueStore, Transaction, declare, parse_tag
from greenworker.broker.virtual import decode_message, envelope_of, shared_string
from greenworker.errors import BrokerError, StateFolderError
from greenworker.green.base import LoopWaiter
from greenworker.settings.state_files import BROKER_FILE, cannot_open, wakeup_directory

logger = logging.getLogger(__name__)

# Seconds that ``close`` waits for the write lock. Messages whose settlements cannot be written are redelivered.
OUTBOX_TIMEOUT = 2.0
SIDE_QUEUE_INTERVAL = 0.05  # seconds between polls of our side queues (projects.py) while the source is busy
ID_MARK = "\x00"  # like the next, a character that JSON text cannot contain
ARGUMENTS_MARK = "\x01"

# Tag, settlement, queue. For REPLACED there is nothing to write: the row is deleted, or another consumer's.
_Settled = tuple[int | str, Settlement, str]


_RETURNING = (Settlement.REQUEUE, Settlement.RELEASE)


class SqliteStoredMessage(PredecodedMessage):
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
        if not queues:
            return []
        total = sum(self._weights[name] for name in queues)
        picks: list[str] = []
        for _ in range(count):
            for name in queues:
                self._credit[name] += self._weights[name]
            pick = max(queues, key=self._credit.__getitem__)
            self._credit[pick] -= total
            picks.append(pick)
        return picks


class SqliteSource(Source):
    """The embedded broker's source. Only workers have a source, so it creates the file if that is missing."""

    def __init__(
        self, path: Path, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions
    ) -> None:
        """Open the file. Raise StateFolderError or BrokerError if that fails."""
        self.on_delivery = on_delivery
        self._waiter = waiter
        self._strict = options.strict_order
        self._order = QueueOrder()
        self._specs: dict[str, QueueSpec] = {}
        self._outbox: deque[_Settled] = deque()  # filled by any thread, drained by the loop
        # Written only by the loop: the number of unsettled messages of each queue, and the newest tag of each message
        # id, so that a message that is claimed again after a lost lease counts once.
        self._unsettled: Counter[str] = Counter()
        self._tags: dict[int, str] = {}
        self._sizes: dict[int, int] = {}  # message id -> bytes of its body, for those in _tags
        self._bytes = 0  # their sum
        self._prefetch = 0
        self._queue_limits: Mapping[str, int] = {}
        self._room = options.room
        self._prefetch_bytes = options.prefetch_bytes
        self._due_at: float | None = None  # Unix time at which the next parked message is due
        self._poll_again = False  # there may be more messages: run the next iteration without waiting
        self._stopped = self.closed = False
        self._poll_sides_at = 0.0  # monotonic time of the next poll of our side queues
        self._foreign: list[ForeignMessage] = []  # messages of the last batch that belong to other projects
        self.path = path
        self._store = QueueStore(path, create=True, synchronous=options.synchronous, file_group=options.file_group)
        try:
            self._maintenance = Maintenance(self._store, options.lease_timeout, self._declare)
            self._projects = ProjectRouter(self._store, options.project) if options.project is not None else None
        except BaseException as exc:
            self._store.close()
            if isinstance(exc, OSError):
                raise StateFolderError(cannot_open(wakeup_directory(path), BROKER_FILE, str(exc.strerror))) from exc
            raise

    # --- called by the consumer's steps -------------------------------------------------------------------------

    @property
    def unsettled(self) -> int:
        return self._unsettled.total()

    @property
    def session(self) -> str:
        return str(self._maintenance.session.id)

    def release(self, session: str) -> None:
        with _as_connection_loss():
            self._maintenance.release(int(session))

    def decode(self, *raw: Any) -> Envelope:
        return envelope_of(decode_message(raw[0]), raw[1])

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        if self._projects is not None:
            with _as_connection_loss():
                self._projects.start()
        for queue in queues:
            self.add_queue(queue)
        self.set_prefetch(prefetch)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        self._specs[queue.name] = queue
        with _as_connection_loss(), self._store.transaction() as tx:
            self._declare(tx, [queue.name])
        if self._projects is None:
            with _as_connection_loss():
                reclaim_side_queues(self._store, queue.name)
        self._order.add(queue)
        self.wake()

    def cancel_queue(self, name: str) -> None:
        self._order.remove(name)
        self._specs.pop(name, None)

    def keep_alive(self) -> None:
        if not self.closed:
            self._maintenance.keep_alive()

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        if self._stopped:
            return None
        with _as_connection_loss(), self._store.transaction() as tx:
            self._maintenance.renew_if_due(tx)
            claimed = self._store.claim(tx, queue.name, self._maintenance.session.id, count)
        for row in claimed:
            self._deliver(dataclasses.replace(row, queue=origin), queue.name)
        self._move_foreign()
        return len(claimed)

    def discard(self, queue: QueueSpec) -> bool:
        with _as_connection_loss(), self._store.transaction() as tx:
            return self._store.drop_if_empty(tx, queue.name)

    def set_prefetch(self, count: int) -> None:
        self._prefetch = max(1, count)
        self.wake()

    def set_queue_limits(self, limits: Mapping[str, int]) -> None:
        self._queue_limits = limits
        self.wake()

    def set_prefetch_bytes(self, size: int) -> None:
        self._prefetch_bytes = size
        self.wake()

    def stop(self) -> None:
        self._stopped = True

    def close(self) -> None:
        if self.closed:
            return
        self._stopped = True
        try:
            self._write_outbox(timeout=OUTBOX_TIMEOUT)
            self.closed = True
            self._maintenance.close()
        except (OSError, sqlite3.Error, BrokerError, StateFolderError) as exc:
            logger.warning("Cannot requeue unacked messages; they are redelivered when their lease expires: %s", exc)
        finally:
            self.closed = True
            self._maintenance.close_sockets()
            self._store.close()
            self._outbox.clear()
            self._unsettled.clear()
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
        with _as_connection_loss():
            self._maintenance.run(self._order.names)
            if self._projects is not None and self._projects.refresh(self._order.names):
                self._maintenance.wake_others()
            claimed = self._transact()
        for row in claimed:
            self._deliver(row)
        if self._foreign:
            self._move_foreign()
        if claimed or self._outbox or self._poll_again:
            self._waiter.yield_now()  # let the tasks run before the next batch
            return
        self._poll_sides_at = 0.0  # a consumer that moves a message to our side queue sends a wakeup
        if self._waiter.wait(
            self._maintenance.wakeup.fileno(), self._maintenance.cap_timeout(self._wait_timeout(timeout))
        ):
            self._maintenance.wakeup.clear()

    def flush(self) -> None:
        with _as_connection_loss():
            self._write_outbox()

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        if not self.closed:
            self.flush()
        return not self.closed

    def _wait_timeout(self, timeout: float) -> float:
        """Return the seconds to wait: ``timeout``, or until the next parked message is due if it can be claimed."""
        if self._due_at is None or not any(self._capacities(Counter()).values()):
            return timeout
        return min(timeout, max(0.0, self._due_at - time.time()))

    def _capacities(self, settling: Counter[str]) -> dict[str, int]:
        """Return how many messages may be claimed from each queue. See capacity_by_queue."""
        if self._stopped or self._bytes >= self._prefetch_bytes:
            return {}
        room = None if self._room is None else self._room()
        return capacity_by_queue(
            self._order.names,
            self._prefetch,
            self._unsettled,
            settling,
            strict=self._strict,
            room=room,
            limits=self._queue_limits,
        )

    def _transact(self) -> list[ClaimedMessage]:
        """Write the outbox and claim messages in one transaction. With nothing to do, only read."""
        settlements = self._take_outbox()
        if settlements and self._bytes >= self._prefetch_bytes:
            # The next iteration sees how many bytes these free. Claiming in this one saves little for large messages.
            capacities, self._poll_again = {}, True
        else:
            capacities, self._poll_again = self._capacities(Counter(queue for _, _, queue in settlements)), False
        ready: list[str] = []
        due: list[str] = []
        if any(capacities.values()):
            now = time.time()
            open_queues = [name for name, capacity in capacities.items() if capacity]
            sides = self._side_queues_to_poll(open_queues)
            states = self._store.poll([*open_queues, *sides])
            ready = [state.name for state in states if state.ready]
            due = [state.name for state in states if state.due_at is not None and state.due_at <= now]
            self._due_at = min((state.due_at for state in states if state.due_at is not None), default=None)
        if not settlements and not ready and not due:
            return []
        try:
            with self._store.transaction() as tx:
                self._settle(tx, settlements)
                self._maintenance.renew_if_due(tx)
                promoted = sum(self._store.promote(tx, name) for name in due)
                wanted = {name: capacity for name, capacity in capacities.items() if name in {*ready, *due}}
                side = next((name for name in ready if name not in capacities), None)
                if side is not None:  # our side queue goes first: its messages are older than the rest
                    claimed = self._claim_from_side_queue(tx, side, sides[side], capacities)
                else:
                    claimed = self._claim_in_order(tx, wanted) if self._strict else self._claim_by_weight(tx, wanted)
        except BaseException:
            self._restore_outbox(settlements)
            raise
        self._on_committed(settlements, promoted > len(claimed))
        if ready or due:  # even if nothing was claimed: others may follow an expired or taken message
            self._poll_again = True
        return claimed

    def _side_queues_to_poll(self, queues: Sequence[str]) -> Mapping[str, str]:
        """Return the side queues to poll in this iteration, each mapped to its main queue."""
        now = time.monotonic()
        if self._projects is None or now < self._poll_sides_at:
            return {}
        self._poll_sides_at = now + SIDE_QUEUE_INTERVAL
        return self._projects.side_queues(queues)

    def _claim_from_side_queue(
        self, tx: Transaction, side: str, queue: str, capacities: Mapping[str, int]
    ) -> list[ClaimedMessage]:
        rows = self._claim(tx, side, min(CHUNK, capacities[queue]), [])
        self._poll_sides_at = 0.0  # there may be more
        return [dataclasses.replace(row, queue=queue) for row in rows]

    def _claim_in_order(self, tx: Transaction, capacities: Mapping[str, int]) -> list[ClaimedMessage]:
        claimed: list[ClaimedMessage] = []
        for name, capacity in capacities.items():
            wanted = min(capacity, CHUNK - len(claimed))
            rows = self._claim(tx, name, wanted, claimed)
            claimed += rows
            if len(rows) == wanted:
                break  # this queue may have more, which must not be overtaken by those of later queues
        return claimed

    def _claim_by_weight(self, tx: Transaction, capacities: Mapping[str, int]) -> list[ClaimedMessage]:
        queues = list(capacities)
        capacity = min(CHUNK, *capacities.values()) if capacities else 0
        claimed: list[ClaimedMessage] = []
        while len(claimed) < capacity and queues:
            picks = self._order.plan(capacity - len(claimed), queues)
            rows: dict[str, deque[ClaimedMessage]] = {}
            for name in dict.fromkeys(picks):
                wanted = picks.count(name)
                rows[name] = deque(self._claim(tx, name, wanted, claimed))
                if len(rows[name]) < wanted:
                    queues.remove(name)
                    self._order.reset_credit(name)
            claimed += [rows[name].popleft() for name in picks if rows[name]]
        return claimed

    def _claim(
        self, tx: Transaction, queue: str, count: int, claimed: Sequence[ClaimedMessage]
    ) -> list[ClaimedMessage]:
        """Claim up to ``count`` messages within ``prefetch_bytes``, counting those already ``claimed``."""
        capacity = self._prefetch_bytes - self._bytes - sum(len(row.body) for row in claimed)
        if capacity <= 0:
            return []
        return self._store.claim(tx, queue, self._maintenance.session.id, count, capacity)

    def _deliver(self, row: ClaimedMessage, fetched_from: str = "") -> None:
        tag = row.tag
        try:
            head = decode_message(row.head)
            origin = head["properties"].get("delivery_info") or {}
            exchange, routing_key = origin.get("exchange") or "", origin.get("routing_key") or ""
            envelope = envelope_of(head, row.body)
            content: Envelope | SqliteStoredMessage = SqliteStoredMessage(envelope, row.head, row.body)
        except (ValueError, KeyError, TypeError, AttributeError) as exc:
            # Without headers, it is handled like any other malformed message.
            logger.error("Cannot decode the headers of a message in queue %s (row %d): %r", row.queue, row.id, exc)
            exchange, routing_key = "", ""
            content = envelope = Envelope(row.body, None, None, {}, {})
        if self._projects is not None and not self._projects.is_ours(envelope.headers):
            with _as_connection_loss():
                foreign = self._projects.foreign(row, envelope.headers)
            if foreign is not None:
                self._foreign.append(foreign)
                return
        if row.id not in self._tags:
            self._unsettled[row.queue] += 1
            self._sizes[row.id] = len(row.body)
            self._bytes += len(row.body)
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

    def _move_foreign(self) -> None:
        """Move other projects' messages to their side queues."""
        foreign, self._foreign = self._foreign, []
        if foreign and self._projects is not None:
            with _as_connection_loss():
                self._projects.move_to_side_queues(foreign)
            self._maintenance.wake_others()

    # --- the outbox ---------------------------------------------------------------------------------------------

    def _take_outbox(self) -> list[_Settled]:
        count = min(len(self._outbox), CHUNK)
        if self._bytes > CLAIM_BYTES:  # deleting large messages takes as long as reading them
            count = min(count, max(1, CLAIM_BYTES * len(self._tags) // self._bytes))
        return [self._outbox.popleft() for _ in range(count)]

    def _restore_outbox(self, settlements: Sequence[_Settled]) -> None:
        self._outbox.extendleft(reversed(settlements))

    def _write_outbox(self, timeout: float | None = None) -> None:
        while settlements := self._take_outbox():
            try:
                with self._store.transaction(timeout) as tx:
                    self._settle(tx, settlements)
            except BaseException:
                self._restore_outbox(settlements)
                raise
            self._on_committed(settlements, False)

    def _settle(self, tx: Transaction, settlements: Sequence[_Settled]) -> None:
        acked = [tag for tag, settlement, _ in settlements if settlement is Settlement.ACK]
        requeued = [tag for tag, settlement, _ in settlements if settlement is Settlement.REQUEUE]
        stale = len(acked) - self._store.remove(tx, acked)
        self._store.requeue(tx, requeued)
        self._store.release_messages(
            tx, [tag for tag, settlement, _ in settlements if settlement is Settlement.RELEASE]
        )
        if stale:
            logger.warning("%d message(s) acked after their lease expired; they may have run twice", stale)

    def _on_committed(self, settlements: Sequence[_Settled], more_is_ready: bool) -> None:
        """Account for committed ``settlements``, and wake other consumers if there are messages for them."""
        for tag, _, queue in settlements:
            row = parse_tag(tag)[0]
            if self._tags.get(row) == tag:
                del self._tags[row]
                self._bytes -= self._sizes.pop(row)
                self._unsettled[queue] -= 1
        if more_is_ready or any(settlement in _RETURNING for _, settlement, _ in settlements):
            self._maintenance.wake_others()

    def _declare(self, tx: Transaction, names: Sequence[str]) -> None:
        for name in names:
            if name in self._specs:
                declare(self._store, tx, self._specs[name])


@contextlib.contextmanager
def _as_connection_loss() -> Iterator[None]:
    """Turn errors of the file into ConnectionLostError. The consumer then reopens it, which reports the cause."""
    try:
        yield
    except (BrokerError, StateFolderError) as exc:
        raise ConnectionLostError(str(exc)) from exc
