"""Keeps account for a source: which queues it consumes, which messages are unsettled, how many more may be taken, and
which settlements are still to be sent.

If the line breaks while settlements are being sent, it is in doubt whether Redis has made them. They are sent again,
which does no harm, because a tag can be settled only once. But if Redis then does not find a tag, that does not mean
that the lease had run out: the first try may have settled it.
"""

from __future__ import annotations

import sys
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field, replace

from greenworker.broker.delivery import Channel, Delivery, QueueSpec, Settlement
from greenworker.broker.redis.consumer.connections import Problem
from greenworker.broker.redis.consumer.session import Session, Take, Taken, TakeResult, Wanted
from greenworker.broker.redis.message import KeptText, unpack
from greenworker.broker.source import room_by_queue

BATCH = 200  # messages taken at once; after each batch the tasks get a turn
BATCH_BYTES = 2 * 1024 * 1024  # with so many, no further one: to read them takes some 20 ms
OUTBOX_CHUNK = 1_000  # settlements in one script


class Intake:
    """Used by the consumer's loop alone."""

    def __init__(self, *, strict_order: bool) -> None:
        self.prefetch = 1
        self.prefetch_bytes = sys.maxsize
        self.stopped = False  # if True, no more messages are taken
        self.more = True  # whether the queues may have messages: the bell rang, or the last take was a full one
        self._strict = strict_order
        self._specs: dict[str, QueueSpec] = {}  # the consumed queues, in order
        self._credits: dict[str, int] = {}  # queue -> credit in the round robin by weight (see scripts.TAKE)
        self._unsettled: dict[str, Taken] = {}  # by tag
        self._bytes = 0  # of all these
        self._out: Counter[str] = Counter()  # queue -> number of its unsettled messages
        self._arrived: deque[Taken] = deque()  # messages that were taken and not handed out yet
        self._problem = Problem("A queue's key in Redis cannot be taken from: %s")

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
        """Consume ``queue``, too."""
        self._specs[queue.name] = queue
        self.more = True

    def remove(self, name: str) -> None:
        """Take no more messages from the queue. Those that were handed out stay."""
        self._specs.pop(name, None)
        self._credits.pop(name, None)

    def recall(self) -> Sequence[str]:
        """Hand out none of the messages that came from queues that are not consumed any more; returns their tags."""
        consumed = () if self.stopped else self._specs
        recalled = [taken.tag for taken in self._arrived if taken.queue not in consumed]
        self._arrived = deque(taken for taken in self._arrived if taken.queue in consumed)
        return recalled

    # --- taking

    @property
    def has_room(self) -> bool:
        """Whether the prefetch allows to take a message now."""
        return not self.stopped and self._bytes < self.prefetch_bytes and any(self._rooms(Counter()).values())

    def plan(self, session: Session, settling: Iterable[str], *, look: bool) -> Take | None:
        """The next call that takes messages; None if there is no room, or no sign of messages.

        ``settling``: tags that are settled in the same turn, and so make room. ``look``: take without a sign, too.
        """
        if self.stopped or not (self.more or look):
            return None
        leaving = [self._unsettled[tag] for tag in settling if tag in self._unsettled]
        room_bytes = self.prefetch_bytes - self._bytes
        if room_bytes <= 0:
            room_bytes += sum(len(message.raw) for message in leaving)
            if room_bytes <= 0:
                return None
        rooms = self._rooms(Counter(message.queue for message in leaving))
        wanted = [
            Wanted(name, room, self._specs[name].weight, self._credits.get(name, 0))
            for name, room in rooms.items()
            if room
        ]
        if not wanted:
            return None
        room = sum(each.most for each in wanted) if self._strict else wanted[0].most
        return session.take(wanted, min(BATCH, room), strict=self._strict, room_bytes=min(BATCH_BYTES, room_bytes))

    def took(self, take: Take, result: TakeResult) -> None:
        """Record ``result``, the reply to ``take``."""
        before = self._bytes
        for message in result.taken:
            self._add(message)
        self._arrived += result.taken
        self._credits.update((name, credit) for name, credit in result.credits.items() if name in self._specs)
        self.more = take.filled(result.taken) or self._bytes - before >= take.room_bytes
        self._problem.now(result.problem)

    def fetched(self, taken: Sequence[Taken], origin: str) -> None:
        """Record messages that ``RedisSource.fetch`` took from a side queue of ``origin``."""
        for message in taken:
            arrived = replace(message, queue=origin, fetched_from=message.queue)
            self._add(arrived)
            self._arrived.append(arrived)

    def hand_out(self, on_delivery: Callable[[Delivery], None], source: Channel) -> bool:
        """Pass all messages that have arrived to ``on_delivery``; returns whether there were any."""
        arrived = bool(self._arrived)
        while self._arrived:
            taken = self._arrived.popleft()
            received = unpack(taken.raw, taken.queue)
            envelope = received.envelope
            readable = envelope.body is not taken.raw  # else it is kept as it is: to read it again would log it again
            on_delivery(
                Delivery(
                    tag=taken.tag,
                    queue=taken.queue,
                    content=KeptText(envelope, taken.raw, taken.queue) if readable else envelope,
                    exchange=received.exchange,
                    routing_key=taken.fetched_from or received.routing_key,
                    redelivered=received.redelivered,
                    channel=source,
                )
            )
        return arrived

    def _add(self, message: Taken) -> None:
        self._unsettled[message.tag] = message
        self._out[message.queue] += 1
        self._bytes += len(message.raw)

    def _rooms(self, settling: Counter[str]) -> dict[str, int]:
        return room_by_queue(self.names, self.prefetch, self._out, settling, strict=self._strict)

    # --- unsettled messages

    def __len__(self) -> int:
        return len(self._unsettled)

    def __contains__(self, tag: object) -> bool:
        return tag in self._unsettled

    @property
    def unsettled(self) -> Iterable[str]:
        """The tags of the messages that were taken and are not settled."""
        return self._unsettled.keys()

    def settled(self, tags: Iterable[str]) -> None:
        """Record that the messages of these tags are settled, by the source or by the publisher."""
        for tag in tags:
            message = self._unsettled.pop(tag, None)
            if message is not None:
                self._out[message.queue] -= 1
                self._bytes -= len(message.raw)

    def clear(self) -> None:
        """Forget all messages: the session is over."""
        for collection in (self._unsettled, self._out, self._arrived):
            collection.clear()
        self._bytes = 0


@dataclass(slots=True)
class Settled:
    """A batch of tags by settlement. Those in ``replaced`` were settled by the publisher, or are not ours any more."""

    acked: list[str] = field(default_factory=list)
    requeued: list[str] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)


class Outbox:
    """Settlements that are still to be sent. Any greenlet or thread may ``put`` one, the loop does the rest."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[str, Settlement | None]] = deque()
        self._in_doubt: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def put(self, tag: str, settlement: Settlement | None) -> None:
        """Add a settlement. None means that nothing is to be sent to Redis, only its place here becomes free."""
        self._waiting.append((tag, settlement))

    def take(self) -> Settled:
        """Remove the next batch from the outbox and return it."""
        batch = Settled()
        lists = {Settlement.ACK: batch.acked, Settlement.REQUEUE: batch.requeued, None: batch.replaced}
        for _ in range(min(len(self._waiting), OUTBOX_CHUNK)):
            tag, settlement = self._waiting.popleft()
            lists[settlement].append(tag)
        return batch

    def put_back(self, batch: Settled, unsettled: Container[str]) -> None:
        """Have ``batch`` sent again, before all others, because Redis did not answer it.

        Only tags that are still ``unsettled`` are sent again; from now on they are in doubt.
        """
        kinds = ((batch.acked, Settlement.ACK), (batch.requeued, Settlement.REQUEUE), (batch.replaced, None))
        again = [(tag, settlement) for tags, settlement in kinds for tag in tags if tag in unsettled]
        self._in_doubt.update(tag for tag, _ in again)
        self._waiting.extendleft(reversed(again))

    def certain(self, tags: Iterable[str]) -> int:
        """How many of ``tags`` are not in doubt, so that Redis must still have them unless their lease ran out."""
        return sum(tag not in self._in_doubt for tag in tags)

    def answered(self, tags: Iterable[str]) -> None:
        """Redis has answered: ``tags`` are settled, and not in doubt any more."""
        self._in_doubt.difference_update(tags)

    def clear(self) -> None:
        """Forget all settlements: the session is over."""
        self._waiting.clear()
        self._in_doubt.clear()
