"""The source for the embedded broker: claims messages in batches, and writes settlements in the same transaction.

In one transaction, a turn writes the settlements of the outbox, renews the lease if that is due, and claims as many
messages as the prefetch has room for. If there is nothing to do, the source waits until its bell is rung or a parked
message is due.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import sqlite3
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, ReadBefore, Settlement
from greenworker.broker.source import SourceOptions, room_by_queue
from greenworker.broker.sqlite.database import LARGE_BYTES
from greenworker.broker.sqlite.maintenance import Upkeep
from greenworker.broker.sqlite.projects import Foreign, Projects, take_all_back
from greenworker.broker.sqlite.store import (
    CHUNK,
    CLAIM_BYTES,
    Claimed,
    QueueStore,
    StoreOptions,
    Transaction,
    declare,
    parse_tag,
)
from greenworker.broker.virtual import decode_message, envelope_of
from greenworker.errors import BrokerError, StateFolderError
from greenworker.green.base import LoopWaiter
from greenworker.settings.state_files import BROKER_FILE, cannot_open, wake_folder

logger = logging.getLogger(__name__)

# Seconds that ``close`` waits for the file's lock. If settlements cannot be written, their messages are delivered
# again.
OUTBOX_TIMEOUT = 2.0
SIDES_INTERVAL = 0.05  # seconds between two looks for what other projects have put aside, while there is much to do

# Tag, settlement, queue. A settlement of None has nothing to write: the row is deleted already.
_Settled = tuple[int | str, Settlement | None, str]


class KeptText(ReadBefore):
    """Keeps a message as its text from the file, which takes half the memory of the decoded message."""

    __slots__ = ("_body", "_head")

    def __init__(self, envelope: Envelope, head: str, body: str | bytes) -> None:
        super().__init__(envelope)
        self._head = head
        self._body = body

    @property
    def size(self) -> int:
        return len(self._body)

    @property
    def raw(self) -> tuple[str, str | bytes]:
        return self._head, self._body

    def read_anew(self) -> Envelope:
        return envelope_of(decode_message(self._head), self._body)


class QueueOrder:
    """The consumed queues, and which of them gives the next message, by their weights. Used by the loop alone.

    This is smooth weighted round robin, which nginx uses for its upstreams: for each pick, every queue gains its weight
    as credit; the queue with the most credit is picked and pays the sum of all weights. The credit is kept from batch
    to batch, so that the shares are right even if batches are small.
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

    def empty(self, name: str) -> None:
        """The queue had no messages left: set its credit to 0."""
        if name in self._credit:
            self._credit[name] = 0

    def plan(self, count: int, queues: Sequence[str]) -> list[str]:
        """Pick ``count`` times among ``queues``; returns the queues' names in the order of delivery."""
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


class SqliteSource:
    """Implements broker/source.Source for the queue file. Only workers have a source, so it creates a missing file."""

    def __init__(
        self, path: Path, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions
    ) -> None:
        """Open the file. Raises StateFolderError or BrokerError."""
        self.on_delivery = on_delivery
        self._waiter = waiter
        self._strict = options.strict_order
        self._order = QueueOrder()
        self._specs: dict[str, QueueSpec] = {}
        self._outbox: deque[_Settled] = deque()  # any greenlet or thread fills it, the loop empties it
        # Written by the loop alone: queue -> number of unsettled messages; and message id -> its newest tag, so that a
        # message that was claimed again after its lease was lost counts once.
        self._out: Counter[str] = Counter()
        self._tags: dict[int, str] = {}
        self._sizes: dict[int, int] = {}  # message id -> bytes of its body, for those in _tags
        self._bytes = 0  # of all these
        self._prefetch = 0
        self._prefetch_bytes = options.prefetch_bytes
        self._due_at: float | None = None  # Unix time at which the next parked message is due
        self._again = False  # the next turn follows at once, because there may be more messages
        self._stopped = self._closed = False
        self._sides_at = 0.0  # monotonic time at which to look again for what others have put aside for us
        self._foreign: list[Foreign] = []  # messages of the last batch that are for workers of other projects
        self.path = path
        self._store = QueueStore(
            path, StoreOptions(create=True, synchronous=options.synchronous, file_group=options.file_group)
        )
        try:
            self._upkeep = Upkeep(self._store, options.lease_timeout, self._declare)
            self._projects = Projects(self._store, options.project) if options.project is not None else None
        except BaseException as exc:
            self._store.close()
            if isinstance(exc, OSError):
                raise StateFolderError(cannot_open(wake_folder(path), BROKER_FILE, str(exc.strerror))) from exc
            raise

    # --- what the consumer's steps call -------------------------------------------------------------------------

    @property
    def away(self) -> bool:
        return self.closed

    @property
    def unsettled(self) -> int:
        return self._out.total()

    @property
    def closed(self) -> bool:
        return self._closed

    @property
    def session(self) -> str:
        return str(self._upkeep.session.id)

    def release(self, session: str) -> None:
        with _raising_loss():
            self._upkeep.release(int(session))

    def decode(self, *raw: Any) -> Envelope:
        return envelope_of(decode_message(raw[0]), raw[1])

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        if self._projects is not None:
            with _raising_loss():
                self._projects.start()
        for queue in queues:
            self.add_queue(queue)
        self.set_prefetch(prefetch)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        self._specs[queue.name] = queue
        with _raising_loss(), self._store.transaction() as tx:
            self._declare(tx, [queue.name])
        if self._projects is None:
            with _raising_loss():
                take_all_back(self._store, queue.name)
        self._order.add(queue)
        self.wake()

    def cancel_queue(self, name: str) -> None:
        self._order.remove(name)
        self._specs.pop(name, None)

    def keep_alive(self) -> None:
        if not self._closed:
            self._upkeep.keep_alive()

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        if self._stopped:
            return None
        with _raising_loss(), self._store.transaction() as tx:
            self._upkeep.keep_lease(tx)
            claimed = self._store.claim(tx, queue.name, self._upkeep.session.id, count, largest=LARGE_BYTES)
        for row in claimed:
            self._deliver(dataclasses.replace(row, queue=origin))
        self._put_aside()
        return len(claimed)

    def discard(self, queue: QueueSpec) -> None:
        with _raising_loss(), self._store.transaction() as tx:
            self._store.drop_if_empty(tx, queue.name)

    def set_prefetch(self, count: int) -> None:
        self._prefetch = max(1, count)
        self.wake()

    def set_prefetch_bytes(self, size: int) -> None:
        self._prefetch_bytes = size
        self.wake()

    def stop(self) -> None:
        self._stopped = True

    def wake(self) -> None:
        if not self._closed:
            self._waiter.ring()

    def close(self) -> None:
        if self._closed:
            return
        self._stopped = True
        try:
            self._write_outbox(timeout=OUTBOX_TIMEOUT)
            self._closed = True
            self._upkeep.close()
        except (OSError, sqlite3.Error, BrokerError, StateFolderError) as exc:
            logger.warning("Messages not given back, their lease has to run out first: %s", exc)
        finally:
            self._closed = True
            self._upkeep.close_bells()
            self._store.close()
            self._outbox.clear()
            self._out.clear()
            self._tags.clear()
            self._sizes.clear()
            self._waiter.close()

    # --- settlements, from any greenlet or thread ---------------------------------------------------------------

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self._closed:  # if closed, the message is back on its queue already
            self._outbox.append((delivery.tag, settlement, delivery.queue))
            self._waiter.ring()

    def forget(self, delivery: Delivery) -> None:
        """Called by the publisher: the transaction that replaced ``delivery`` has deleted its row."""
        if delivery.settled is None:
            delivery.settled = Settlement.REPLACED
            self.disown(delivery)

    def disown(self, delivery: Delivery) -> None:
        """Called by the publisher: another consumer has the message by now. It stops counting as unsettled here."""
        if not self._closed:
            self._outbox.append((delivery.tag, None, delivery.queue))
            self._waiter.ring()

    # --- the loop -----------------------------------------------------------------------------------------------

    def pump(self, timeout: float) -> None:
        with _raising_loss():
            self._upkeep.run(self._order.names)
            if self._projects is not None and self._projects.keep(self._order.names):
                self._upkeep.ring()
            claimed = self._turn()
        for row in claimed:
            self._deliver(row)
        if self._foreign:
            self._put_aside()
        if claimed or self._outbox or self._again:
            self._waiter.give_way()  # to the tasks, before the next batch
            return
        self._sides_at = 0.0  # whoever puts something aside for us rings
        if self._waiter.wait(self._upkeep.bell.fileno(), self._upkeep.wait_limit(self._wait_for(timeout))):
            self._upkeep.bell.clear()

    def flush(self) -> None:
        with _raising_loss():
            self._write_outbox()

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        if not self._closed:
            self.flush()
        return not self._closed

    def _wait_for(self, timeout: float) -> float:
        """Seconds to wait: up to ``timeout``, and no longer than until a parked message is due, if there is room."""
        if self._due_at is None or not any(self._rooms(Counter()).values()):
            return timeout
        return min(timeout, max(0.0, self._due_at - time.time()))

    def _rooms(self, settling: Counter[str]) -> dict[str, int]:
        """How many messages may be claimed from each queue. See room_by_queue."""
        if self._stopped or self._bytes >= self._prefetch_bytes:
            return {}
        return room_by_queue(self._order.names, self._prefetch, self._out, settling, strict=self._strict)

    def _turn(self) -> list[Claimed]:
        """Write the outbox and claim messages, in one transaction. If there is nothing to do, it only reads."""
        settlements = self._take_outbox()
        if settlements and self._bytes >= self._prefetch_bytes:
            # The next turn sees how much room they leave. To claim in this one saves little where messages are large.
            rooms, self._again = {}, True
        else:
            rooms, self._again = self._rooms(Counter(queue for _, _, queue in settlements)), False
        ready: list[str] = []
        due: list[str] = []
        if any(rooms.values()):
            now = time.time()
            open_queues = [name for name, room in rooms.items() if room]
            sides = self._sides(open_queues)
            states = self._store.look([*open_queues, *sides])
            ready = [state.name for state in states if state.ready]
            due = [state.name for state in states if state.due_at is not None and state.due_at <= now]
            self._due_at = min((state.due_at for state in states if state.due_at is not None), default=None)
        if not settlements and not ready and not due:
            return []
        try:
            with self._store.transaction() as tx:
                self._settle(tx, settlements)
                self._upkeep.keep_lease(tx)
                promoted = sum(self._store.promote(tx, name) for name in due)
                wanted = {name: room for name, room in rooms.items() if name in {*ready, *due}}
                aside = next((name for name in ready if name not in rooms), None)
                if aside is not None:  # first what others have put aside for us: it came before the rest
                    claimed = self._claim_aside(tx, aside, sides[aside], rooms)
                else:
                    claimed = self._claim_in_order(tx, wanted) if self._strict else self._claim_by_weight(tx, wanted)
        except BaseException:
            self._put_back_in_outbox(settlements)
            raise
        self._after(settlements, promoted > len(claimed))
        if ready or due:  # also if nothing was claimed, since more may follow an expired or taken one
            self._again = True
        return claimed

    def _sides(self, queues: Sequence[str]) -> Mapping[str, str]:
        """The side queues to look into in this turn -> the queues that they belong to."""
        now = time.monotonic()
        if self._projects is None or now < self._sides_at:
            return {}
        self._sides_at = now + SIDES_INTERVAL
        return self._projects.side_queues(queues)

    def _claim_aside(self, tx: Transaction, side: str, queue: str, rooms: Mapping[str, int]) -> list[Claimed]:
        rows = self._claim(tx, side, min(CHUNK, rooms[queue]), [])
        self._sides_at = 0.0  # there may be more
        return [dataclasses.replace(row, queue=queue) for row in rows]

    def _claim_in_order(self, tx: Transaction, rooms: Mapping[str, int]) -> list[Claimed]:
        claimed: list[Claimed] = []
        for name, room in rooms.items():
            wanted = min(room, CHUNK - len(claimed))
            rows = self._claim(tx, name, wanted, claimed)
            claimed += rows
            if len(rows) == wanted:
                break  # this queue may have more, and messages of later queues would fill the slots before them
        return claimed

    def _claim_by_weight(self, tx: Transaction, rooms: Mapping[str, int]) -> list[Claimed]:
        queues = list(rooms)
        room = min(CHUNK, *rooms.values()) if rooms else 0
        claimed: list[Claimed] = []
        while len(claimed) < room and queues:
            picks = self._order.plan(room - len(claimed), queues)
            rows: dict[str, deque[Claimed]] = {}
            for name in dict.fromkeys(picks):
                wanted = picks.count(name)
                rows[name] = deque(self._claim(tx, name, wanted, claimed))
                if len(rows[name]) < wanted:
                    queues.remove(name)
                    self._order.empty(name)
            claimed += [rows[name].popleft() for name in picks if rows[name]]
        return claimed

    def _claim(self, tx: Transaction, queue: str, count: int, claimed: Sequence[Claimed]) -> list[Claimed]:
        """Claim up to ``count`` messages, as far as their bytes have room beside those ``claimed`` in this turn."""
        room = self._prefetch_bytes - self._bytes - sum(row.unread_bytes or len(row.body) for row in claimed)
        if room <= 0:
            return []
        return self._store.claim(tx, queue, self._upkeep.session.id, count, room, largest=LARGE_BYTES)

    def _deliver(self, row: Claimed) -> None:
        if row.unread_bytes:
            with _raising_loss():
                whole = self._store.with_body(row)
            if whole is None:
                return
            row = whole
        tag = row.tag
        try:
            head = decode_message(row.head)
            origin = head["properties"].get("delivery_info") or {}
            exchange, routing_key = origin.get("exchange") or "", origin.get("routing_key") or ""
            envelope = envelope_of(head, row.body)
            content: Envelope | KeptText = KeptText(envelope, row.head, row.body)
        except (ValueError, KeyError, TypeError, AttributeError) as exc:
            # Without headers it is later treated as any other malformed message.
            logger.error("A message of queue %s (row %d) has a head that cannot be read: %r", row.queue, row.id, exc)
            exchange, routing_key = "", ""
            content = envelope = Envelope(row.body, None, None, {}, {})
        if self._projects is not None and not self._projects.is_ours(envelope.headers):
            with _raising_loss():
                foreign = self._projects.foreign(row, envelope.headers)
            if foreign is not None:
                self._foreign.append(foreign)
                return
        if row.id not in self._tags:
            self._out[row.queue] += 1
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
            )
        )

    def _put_aside(self) -> None:
        """Give the messages of other projects to their workers."""
        foreign, self._foreign = self._foreign, []
        if foreign and self._projects is not None:
            with _raising_loss():
                self._projects.put_aside(foreign)
            self._upkeep.ring()

    # --- the outbox ---------------------------------------------------------------------------------------------

    def _take_outbox(self, timeout: float | None = None) -> list[_Settled]:
        most = min(len(self._outbox), CHUNK)
        if self._bytes > CLAIM_BYTES:  # to delete large messages takes as long as to read them
            most = min(most, max(1, CLAIM_BYTES * len(self._tags) // self._bytes))
        if self._bytes > LARGE_BYTES:
            self._delete_large(most, timeout)
        return [self._outbox.popleft() for _ in range(most)]

    def _delete_large(self, among: int, timeout: float | None) -> None:
        """Write the acks of large messages ``among`` the first of the outbox, each in a transaction of its own."""
        for place in range(among):
            tag, settlement, queue = self._outbox[place]
            size = self._sizes.get(parse_tag(tag)[0], 0)
            if settlement is not Settlement.ACK or size <= LARGE_BYTES:
                continue
            if self._store.write(partial(self._store.remove, tags=[tag]), size, timeout):
                self._outbox[place] = tag, None, queue

    def _put_back_in_outbox(self, settlements: Sequence[_Settled]) -> None:
        self._outbox.extendleft(reversed(settlements))

    def _write_outbox(self, timeout: float | None = None) -> None:
        while settlements := self._take_outbox(timeout):
            try:
                with self._store.transaction(timeout) as tx:
                    self._settle(tx, settlements)
            except BaseException:
                self._put_back_in_outbox(settlements)
                raise
            self._after(settlements, False)

    def _settle(self, tx: Transaction, settlements: Sequence[_Settled]) -> None:
        acked = [tag for tag, settlement, _ in settlements if settlement is Settlement.ACK]
        requeued = [tag for tag, settlement, _ in settlements if settlement is Settlement.REQUEUE]
        stale = len(acked) - self._store.remove(tx, acked)
        self._store.give_back(tx, requeued)
        if stale:
            logger.warning("%d messages were acked after their lease had run out: others may have run them too", stale)

    def _after(self, settlements: Sequence[_Settled], more_is_ready: bool) -> None:
        """``settlements`` are committed: count them, and wake other consumers if there are messages for them."""
        for tag, _, queue in settlements:
            row = parse_tag(tag)[0]
            if self._tags.get(row) == tag:
                del self._tags[row]
                self._bytes -= self._sizes.pop(row)
                self._out[queue] -= 1
        if more_is_ready or any(settlement is Settlement.REQUEUE for _, settlement, _ in settlements):
            self._upkeep.ring()

    def _declare(self, tx: Transaction, names: Sequence[str]) -> None:
        for name in names:
            if name in self._specs:
                declare(self._store, tx, self._specs[name])


@contextlib.contextmanager
def _raising_loss() -> Iterator[None]:
    """Raise ConnectionLostError for errors of the file. The consumer then opens it anew, which tells what is wrong."""
    try:
        yield
    except (BrokerError, StateFolderError) as exc:
        raise ConnectionLostError(str(exc)) from exc
