"""A source's bookkeeping: consumed queues, unsettled messages, free prefetch capacity, and unsent settlements.

If the connection fails while settlements are in flight, they are in doubt: Redis may or may not have applied them. They
are resent, which is safe because a tag can be settled only once. But if Redis then does not find a tag, that does not
mean that the lease had expired: the first attempt may have settled it.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field, replace

from greenworker.broker.delivery import Channel, Delivery, Envelope, QueueSpec, Settlement
from greenworker.broker.redis.consumer.connections import KeyErrorLog
from greenworker.broker.redis.consumer.session import QueueQuota, RedisSession, TakeCall, TakenMessage, TakeResult
from greenworker.broker.redis.message import RedisStoredMessage, unpack
from greenworker.broker.source import SourceOptions
from greenworker.broker.unsettled import Outbox, PrefetchCounts

BATCH = 200  # messages per take; tasks get to run between batches
BATCH_BYTES = 2 * 1024 * 1024  # a batch ends at this size, which takes about 20 ms to decode
OUTBOX_CHUNK = 1_000  # settlements per script call


class Prefetcher:
    """Decides how many messages to take, and tracks them until they are settled. Used only by the consumer's loop."""

    def __init__(self, options: SourceOptions) -> None:
        self.stopped = False  # if True, no more messages are taken
        self.more = True  # whether the queues may have messages: there was a wakeup, or the last take was full
        self._strict = options.strict_order
        self._by_priority = options.by_priority
        # With a prefetch for each queue, low priorities would get in while the prefetch of the high ones is used up.
        is_per_queue = options.strict_order and not options.by_priority
        self.counts = PrefetchCounts(is_per_queue=is_per_queue, room=options.room, max_bytes=options.prefetch_bytes)
        self._specs: dict[str, QueueSpec] = {}  # the consumed queues, in order
        self._credits: dict[str, int] = {}  # queue -> credit in the weighted round robin (see scripts.TAKE)
        self._unsettled: dict[str, TakenMessage | RedisStoredMessage] = {}  # by tag
        self._arrived: deque[TakenMessage] = deque()  # taken from Redis, but not dispatched yet
        self._key_errors = KeyErrorLog("Cannot consume from a queue's key in Redis: %s")

    # --- queues

    @property
    def queues(self) -> Sequence[QueueSpec]:
        """The consumed queues."""
        return tuple(self._specs.values())

    @property
    def names(self) -> Sequence[str]:
        """The names of the consumed queues."""
        return tuple(self._specs)

    def add(self, queue: QueueSpec) -> None:
        """Start consuming ``queue``."""
        self._specs[queue.name] = queue
        self.more = True

    def remove(self, name: str) -> None:
        """Stop consuming the queue. Messages that were already dispatched are not affected."""
        self._specs.pop(name, None)
        self._credits.pop(name, None)

    def recall(self) -> Sequence[str]:
        """Withdraw the undispatched messages of queues that are no longer consumed, and return their tags."""
        consumed = () if self.stopped else self._specs
        recalled = [taken.tag for taken in self._arrived if taken.queue not in consumed]
        self._arrived = deque(taken for taken in self._arrived if taken.queue in consumed)
        return recalled

    # --- taking

    @property
    def wanted(self) -> Sequence[str]:
        """The names of the queues from which the prefetch limits allow taking another message."""
        if self.stopped or self._is_full or self.counts.free_bytes <= 0:
            return ()
        return tuple(name for name, capacity in self._capacities(Counter()).items() if capacity)

    @property
    def _is_full(self) -> bool:
        """The quick answer under a backlog, when the loop asks several times for each task."""
        return len(self._unsettled) >= self.counts.max_messages and not self.counts.is_per_queue

    @property
    def has_bad_key(self) -> bool:
        """Whether the last take found a queue's key that is not a list."""
        return bool(self._key_errors.last)

    def plan(self, session: RedisSession, settling: Sequence[str], lines: Sequence[str] = ()) -> TakeCall | None:
        """Return the next call that takes messages, or None if there is no capacity or no sign of messages.

        ``settling`` are the tags settled in the same round trip, which frees capacity. See RedisSession.take for
        ``lines``.
        """
        if self.stopped or not self.more or (self._is_full and not settling):
            return None
        leaving = [self._unsettled[tag] for tag in settling if tag in self._unsettled]
        free_bytes = self.counts.free_bytes
        if free_bytes <= 0:
            free_bytes += sum(message.size for message in leaving)
            if free_bytes <= 0:
                return None
        capacities = self._capacities(Counter(message.queue for message in leaving))
        wanted = [
            QueueQuota(name, capacity, self._specs[name].weight, self._credits.get(name, 0))
            for name, capacity in capacities.items()
            if capacity
        ]
        if not wanted:
            return None
        limits = [each.limit for each in wanted]
        capacity = sum(limits) if self.counts.is_per_queue else max(limits)
        return session.take(
            wanted,
            min(BATCH, capacity),
            strict=self._strict,
            by_priority=self._by_priority,
            capacity_bytes=min(BATCH_BYTES, free_bytes),
            lines=lines,
        )

    def record_take(self, take: TakeCall, result: TakeResult) -> None:
        """Record ``result``, the reply to ``take``."""
        before = self.counts.bytes
        self.record(result.taken)
        self._credits.update((name, credit) for name, credit in result.credits.items() if name in self._specs)
        self.more = take.filled(result.taken) or self.counts.bytes - before >= take.capacity_bytes
        self._key_errors.report(result.problem)

    def record(self, taken: Sequence[TakenMessage]) -> None:
        """Record messages that were taken from Redis, so that ``dispatch`` passes them on."""
        for message in taken:
            self._add(message)
        self._arrived += taken

    def fetched(self, taken: Sequence[TakenMessage], origin: str) -> None:
        """Record messages that ``RedisSource.fetch`` took from a side queue of ``origin``."""
        self.record([replace(message, queue=origin, fetched_from=message.queue) for message in taken])

    def dispatch(self, on_delivery: Callable[[Delivery], None], source: Channel) -> bool:
        """Pass all arrived messages to ``on_delivery``. Return whether there were any."""
        arrived = bool(self._arrived)
        while self._arrived:
            taken = self._arrived.popleft()
            received = unpack(taken.raw, taken.queue)
            envelope = received.envelope
            content: Envelope | RedisStoredMessage = envelope
            if envelope.body is not taken.raw:  # otherwise it is unreadable, and decoding again would log again
                content = RedisStoredMessage(envelope, taken.raw, taken.queue)
                if taken.tag in self._unsettled:
                    self._unsettled[taken.tag] = content  # which frees ``taken``
            on_delivery(
                Delivery(
                    tag=taken.tag,
                    queue=taken.queue,
                    content=content,
                    exchange=received.exchange,
                    routing_key=taken.fetched_from or received.routing_key,
                    redelivered=received.redelivered,
                    channel=source,
                    fetched_from=taken.fetched_from,
                )
            )
        return arrived

    def _add(self, message: TakenMessage) -> None:
        self._unsettled[message.tag] = message
        self.counts.add(message.queue, len(message.raw))

    def _capacities(self, settling: Counter[str]) -> dict[str, int]:
        if self.counts.room is not None and self._arrived:  # ``room`` does not know of undispatched messages
            return {}
        return self.counts.capacities(self.names, settling)

    # --- unsettled messages

    def __len__(self) -> int:
        return len(self._unsettled)

    @property
    def undispatched(self) -> int:
        """The number of messages that were taken and have not been passed on yet."""
        return len(self._arrived)

    def __contains__(self, tag: object) -> bool:
        return tag in self._unsettled

    @property
    def unsettled(self) -> Iterable[str]:
        """The tags of the messages that were taken and not yet settled."""
        return self._unsettled.keys()

    def settled(self, tags: Iterable[str]) -> None:
        """Record that the source or the publisher has settled these messages."""
        for tag in tags:
            message = self._unsettled.pop(tag, None)
            if message is not None:
                self.counts.remove(message.queue, message.size)

    def clear(self) -> None:
        """Forget all messages, because the session has ended."""
        for collection in (self._unsettled, self.counts, self._arrived):
            collection.clear()


@dataclass(slots=True)
class Settled:
    """A batch of tags, grouped by settlement. ``replaced`` were settled by the publisher, or are no longer ours."""

    acked: list[str] = field(default_factory=list)
    requeued: list[str] = field(default_factory=list)
    released: list[str] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)
    in_doubt: bool = False  # whether some of them were sent before, without a reply

    def by_settlement(self) -> dict[Settlement, list[str]]:
        return {
            Settlement.ACK: self.acked,
            Settlement.REQUEUE: self.requeued,
            Settlement.RELEASE: self.released,
            Settlement.REPLACED: self.replaced,
        }


class RedisOutbox:
    """Unsent settlements. Any greenlet or thread may ``put`` one; only the loop calls the other methods."""

    def __init__(self) -> None:
        self._waiting: Outbox[tuple[str, Settlement]] = Outbox()
        self._in_doubt = False  # whether the next batch starts with resent settlements

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def put(self, tag: str, settlement: Settlement) -> None:
        """Add a settlement. REPLACED sends nothing to Redis, and only frees the message's prefetch capacity."""
        self._waiting.append((tag, settlement))

    def take(self) -> Settled:
        """Remove and return the next batch."""
        batch, self._in_doubt = Settled(in_doubt=self._in_doubt), False
        lists = batch.by_settlement()
        for tag, settlement in self._waiting.take(OUTBOX_CHUNK):
            lists[settlement].append(tag)
        return batch

    def resend(self, batch: Settled, unsettled: Container[str]) -> None:
        """Return ``batch`` to the front of the outbox, because Redis did not confirm it.

        Only tags that are still ``unsettled`` are resent.
        """
        again = [(tag, kind) for kind, tags in batch.by_settlement().items() for tag in tags if tag in unsettled]
        self._in_doubt = bool(again)
        self._waiting.put_back(again)

    def clear(self) -> None:
        """Forget all settlements, because the session has ended."""
        self._waiting.clear()
