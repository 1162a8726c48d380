"""Decides what is consumed: which queues, over which channels, and how many messages may be unsettled at a time.

The prefetch is kept in one of two ways. With a shared limit, each channel has one limit for all its queues (classic
queues, RabbitMQ before 4). With windows, each queue has a limit of its own, and an Arranger limits what is handed out
(quorum queues, RabbitMQ 4, queues whose type is not known, and queues with weights or in strict order).

A larger prefetch takes more channels. When a delivery is acked, RabbitMQ searches for it among all unacked ones of the
channel, from the oldest on. If tasks end in another order than they were delivered, an ack costs the broker 15 us with
1,000 unacked deliveries, and 238 us with 10,000. Besides, a limit has only 16 bits.

The prefetch is smaller while messages are so large that it would not fit into ``prefetch_bytes``. RabbitMQ counts
messages, not bytes. (To read no more would not do: it closes the connection of a client that reads nothing for 30 s.)
So where memory is short, the prefetch begins small, and grows while messages are small. If they suddenly become large,
it shrinks, and what is on its way by then goes back to the broker.

Nothing here is called for each message, nor in each turn of the loop: the source looks at ``due_at``, ``is_small`` and
``prefetch_bytes``.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from amqp.exceptions import ChannelError

from greenworker.base.clock import backoff
from greenworker.broker.amqp.channel import ConsumeRefusedError, Reception, SideChannel, TaskChannel
from greenworker.broker.amqp.connection import Connection
from greenworker.broker.amqp.declare import MissingQueueError, declare, is_classic, try_to_consume
from greenworker.broker.amqp.delays import DelayTopology
from greenworker.broker.amqp.queue_scheduler import PATIENCE, Arranger
from greenworker.broker.delivery import Delivery, QueueSpec
from greenworker.broker.source import AMPLE_BYTES
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

SHORTEST_DELAY, LONGEST_DELAY = 1.0, 30.0  # seconds between two tries to consume a queue
MAX_WINDOW = 65_535  # basic.qos counts in 16 bits, and 0 would mean unlimited
CHEAP_SHARE = 2_000  # most unacked deliveries on one channel, unless that would take more than MANY_CHANNELS
GROWTH = 4  # how many times as many messages are taken at a time, when those that came were small
EXPECTED_BYTES = 1024 * 1024  # the size of the first messages, for all we know
MANY_CHANNELS = 32  # more would cost more at every start than they save: a consumer for each queue on each of them


class Consumption:
    """Used by the loop only.

    If a method raises an error of py-amqp, the connection is lost.
    """

    def __init__(
        self,
        connection: Connection,
        on_delivery: Callable[[Delivery], None],
        wake: Callable[[], None],
        *,
        strict_order: bool,
        waits_for_queues: bool,
        on_taken_back: Callable[[], None],
        prefetch_bytes: int,
    ) -> None:
        """``wake`` ends the loop's wait. ``on_taken_back`` is called when all unsettled messages go back to the broker,
        before they come again.
        """
        self.reception = Reception(connection, on_delivery, wake, self._vanished)
        self.due_at = 0.0  # monotonic time from which ``maintain`` has something to do; 0 after each change
        self.prefetch_bytes = prefetch_bytes  # anyone may change it
        self.is_small = False  # whether the prefetch is smaller than it was set, because of the size of messages
        self.arranger: Arranger | None = None  # None: one limit is shared by all queues
        self._connection = connection
        self._on_delivery = on_delivery
        self._strict = strict_order
        self._waits_for_queues = waits_for_queues
        self._on_taken_back = on_taken_back
        self._queues: dict[str, QueueSpec] = {}
        self._absent = AbsentQueues()
        self._channels: list[TaskChannel] = []
        self._side_channel: SideChannel | None = None  # made when it is first needed
        # The channel for questions about queues, made when it is first needed. It is apart, because an error closes it.
        self._inquiries: Any = None
        self._wanted_prefetch = 0  # written by set_prefetch, applied at the next turn
        self._prefetch = 0
        # How many messages fit into prefetch_bytes, by the sizes that have come
        self._fitting = math.inf if prefetch_bytes >= AMPLE_BYTES else max(1, prefetch_bytes // EXPECTED_BYTES)
        self._binds_delays = False

    # --- which queues -------------------------------------------------------------------------------------------

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        """Declare and consume ``queues``. Raises MissingQueueError if we must not declare one and it is missing."""
        classic = [self._declare(queue) for queue in queues]
        self._bind_delays_again([queue for queue in queues if queue.name not in self._absent])
        self._queues = {queue.name: queue for queue in queues}
        self._choose_limit(all(classic))
        self._wanted_prefetch = max(1, prefetch)
        self._prefetch = self._find_prefetch()
        self._apply()

    def add(self, queue: QueueSpec, *, retry: bool) -> None:
        """Consume one more queue. If the broker refuses it, raise BrokerError, or with ``retry`` try it again later."""
        self.due_at = 0.0
        if retry:
            self._queues[queue.name] = queue
            self._try_queues([queue.name])
            return
        try:
            classic = self._prepare(queue)
        except ChannelError as exc:  # such as for a reserved name
            raise BrokerError(f"queue {queue.name}: RabbitMQ refuses it: {exc}") from exc
        self._queues[queue.name] = queue
        self._choose_limit(classic)
        self._apply()

    def cancel(self, name: str) -> None:
        """Stop consuming a queue. Its messages that were handed out are still ours to run and settle."""
        self._queues.pop(name, None)
        self._absent.discard(name)
        for channel in self._channels:
            channel.cancel(name)
        self._give_back_waiting(name)
        if self.arranger is not None:
            self._apply()  # its share goes to the others

    def cancel_all(self) -> None:
        """Stop consuming. Messages that have not been handed out go back to the broker."""
        for channel in self._channels:
            channel.cancel_all()
        self._give_back_waiting()

    def fetch(self, queue: str, count: int, origin: str) -> int | None:
        """Hand out up to ``count`` messages of a queue that is not consumed, as deliveries of ``origin``.

        Returns how many there were; None if we have stopped.
        """
        if self.reception.stopped:
            return None
        if not self._has_backlog(queue):
            return 0
        if self._side_channel is None:
            self._side_channel = SideChannel(self.reception)
        return self._side_channel.fetch(queue, count, origin, self._on_delivery)

    def bind_delays(self) -> None:
        """Bind each queue to Celery's delay exchanges; queues that are absent now, when they are back.

        Raises BrokerError if the broker refuses.
        """
        try:
            topology = DelayTopology(self._connection)
            for name, queue in self._queues.items():
                if name not in self._absent:
                    topology.bind(queue)
            self._binds_delays = True
        except ChannelError as exc:
            raise BrokerError(f"the delay exchanges: {exc}") from exc

    def _vanished(self, name: str) -> None:
        """The broker has ended the consumer of a queue."""
        if name in self._queues:
            self._absent.gone(name)
            self.due_at = 0.0
            self.reception.wake()

    def _declare(self, queue: QueueSpec) -> bool:
        """Declare ``queue``; returns whether it is certainly a classic one.

        If the broker refuses it, it counts as absent and is tried again later.
        """
        try:
            return declare(self._connection, queue) and is_classic(self._connection, queue)
        except (ChannelError, MissingQueueError) as exc:
            if isinstance(exc, MissingQueueError) and not self._waits_for_queues:
                raise
            self._absent.refused(queue.name, exc)
            return False

    def _try_queues(self, names: Sequence[str]) -> None:
        """Consume these queues, too. Those that the broker refuses count as absent and are tried again later."""
        for name in names:
            try:
                classic = self._prepare(self._queues[name])
            except (ChannelError, MissingQueueError) as exc:
                self._absent.refused(name, exc)
                continue
            if name in self._absent:
                self._absent.discard(name)
                logger.info("Queue %s is back, consuming.", name)
            self._choose_limit(classic)
            self._apply()

    def _prepare(self, queue: QueueSpec) -> bool:
        """Declare a queue that is about to be consumed beside others; returns whether it is certainly a classic one.

        Raises ChannelError if the broker refuses it. That closes only the channel on which we asked, while a refusal on
        a channel that consumes would send the messages of all running tasks back.
        """
        classic = declare(self._connection, queue) and is_classic(self._connection, queue)
        self._bind_delays_again([queue])
        if not queue.auto_delete:  # it would be gone after the try
            try_to_consume(self._connection, queue.name)
        return classic

    def _bind_delays_again(self, queues: Sequence[QueueSpec]) -> None:
        """Bind queues to the delay exchanges again, as they may have been deleted while we did not consume them.
        Without that, messages for them that are being held back there would be lost.
        """
        topology = DelayTopology(self._connection)
        if self._binds_delays:
            for queue in queues:
                topology.bind(queue)
        elif topology.exists():
            for queue in queues:
                with contextlib.suppress(ChannelError):  # if we lack the right, no messages there are for us
                    topology.bind(QueueSpec(queue.name))

    # --- how many messages --------------------------------------------------------------------------------------

    @property
    def unsettled(self) -> int:
        """How many deliveries were handed out and are not settled yet."""
        waiting = 0 if self.arranger is None else self.arranger.waiting
        return sum(channel.settlements.unsettled for channel in self.reception.channels) - waiting

    def set_prefetch(self, count: int) -> None:
        """Change the limit, at the next turn."""
        self._wanted_prefetch = max(1, count)
        self.due_at = 0.0

    def _find_prefetch(self) -> int:
        """What the prefetch is to be now, by what was wanted and by what fits."""
        self.is_small = self._fitting < self._wanted_prefetch
        return int(min(self._wanted_prefetch, self._fitting))

    def adapt_to_sizes(self, size: int) -> None:
        """Take fewer messages at a time if those that came are too large, and more again if they are not.

        ``size``: how many bytes the bodies of all unsettled ones have.
        """
        limit, prefetch = self.prefetch_bytes, self._prefetch
        count = sum(channel.settlements.unsettled for channel in self.reception.channels)
        if size > limit:
            fitting = max(1, min(count, prefetch) * limit // size)
            if fitting * 2 <= prefetch:
                self._shrink(fitting)
        elif count * 2 >= prefetch:  # else it is not the prefetch that keeps others from coming
            fitting = min(prefetch * GROWTH, count * limit // max(1, size))
            if fitting >= min(prefetch * 2, self._wanted_prefetch):
                self._fitting = fitting
                self.due_at = 0.0

    def _shrink(self, fitting: int) -> None:
        reception = self.reception
        self._fitting = fitting
        self._prefetch = self._find_prefetch()
        reception.returning = True  # what comes before RabbitMQ knows the new limit
        try:
            self._apply()
        finally:
            reception.returning = reception.stopped

    def hand_out(self, looked_at: float) -> float:
        """Pass on deliveries that wait in the Arranger, as many as the prefetch allows.

        ``looked_at`` as in Arranger.release. Returns in how many seconds to call this again, even if no message comes
        before.
        """
        arranger = self.arranger
        if arranger is None:
            return math.inf
        if arranger.waiting and not self.reception.stopped:
            arranger.release(self._prefetch - self.unsettled, self._prefetch, looked_at)
        return PATIENCE if arranger.awaiting else math.inf

    def _give_back_waiting(self, queue: str | None = None) -> None:
        if self.arranger is not None:
            for delivery in self.arranger.take_all(queue):
                delivery.requeue()

    def _choose_limit(self, classic: bool) -> None:
        """Change from the shared limit to windows if the queues need that. There is no change back.

        ``classic``: whether the queues that were just declared certainly are classic ones.
        """
        if self.arranger is None and not (classic and self._shared_limit_works()):
            self._arrange()

    def _shared_limit_works(self) -> bool:
        queues = self._queues.values()
        major = str(self._connection.server_properties.get("version", "")).partition(".")[0]
        return (
            not self._strict
            # A later change to windows cancels all consumers for a moment, which an auto-delete queue does not survive.
            and all(queue.type == "classic" and not queue.auto_delete for queue in queues)
            and len({queue.weight for queue in queues}) <= 1
            and major.isdigit()
            and int(major) < 4
        )

    def _arrange(self) -> None:
        arranger = self.arranger = Arranger(self._on_delivery, self._has_backlog, strict=self._strict)
        self.reception.receive, self.reception.count = arranger.add, arranger.settled

    def _has_backlog(self, queue: str) -> bool:
        """Ask the broker whether messages wait in ``queue``. False if it does not exist, or we must not ask."""
        try:
            if self._inquiries is None:
                self._inquiries = self._connection.channel()
            return bool(self._inquiries.queue_declare(queue, passive=True).message_count)
        except ChannelError:  # py-amqp has opened the channel again
            return False

    # --- over which channels ------------------------------------------------------------------------------------

    def maintain(self) -> None:
        """Apply a new prefetch, and try absent queues again."""
        prefetch = self._find_prefetch()
        if prefetch != self._prefetch:
            self._prefetch = prefetch
            self._apply()
        if not self.reception.stopped:
            self._try_queues(self._absent.due())
        self.due_at = math.inf if self.reception.stopped else self._absent.next_at

    def replace_channels(self) -> None:
        """Consume over new channels. The broker takes back what is unsettled on the old ones, and delivers it again."""
        for channel in list(self.reception.channels):
            channel.abandon()
        self._channels, self._side_channel = [], None
        if self.arranger is not None:
            self._arrange()  # a new, empty one, since the deliveries in the old one come again, too
        self._on_taken_back()
        self.due_at = 0.0
        self._apply()

    def _apply(self) -> None:
        """Bring channels, limits and consumers in line with queues and prefetch."""
        if self.reception.stopped:
            return
        try:
            self._consume()
        except ConsumeRefusedError as exc:
            self._absent.refused(exc.queue, exc)
            self.replace_channels()  # the refusal has closed one of them, with all its consumers

    def _consume(self) -> None:
        shares = split_prefetch(self._prefetch)
        while len(self._channels) < len(shares):
            self._channels.append(TaskChannel(self.reception, len(self._channels) + 1))
        for channel in self._channels[len(shares) :]:  # these have no share now, and a limit of 0 would mean unlimited
            channel.cancel_all()
        consumed = [queue for name, queue in self._queues.items() if name not in self._absent]
        if self.arranger is not None:
            windows = [split_windows(share, consumed, strict=self._strict) for share in shares]
            self.arranger.set_queues(
                {name: queue.weight for name, queue in self._queues.items()},
                {queue.name: sum(each[queue.name] for each in windows) for queue in consumed},
            )
            for channel, each in zip(self._channels, windows, strict=False):
                channel.consume_windows(consumed, each)
            return
        for channel, share in zip(self._channels, shares, strict=False):
            channel.consume_shared(consumed, share)


class AbsentQueues:
    """The queues that cannot be consumed at the moment, and when to try each again, at longer and longer intervals.

    The other queues are consumed meanwhile.
    """

    def __init__(self) -> None:
        self._due: dict[str, float] = {}  # name -> monotonic time of the next try
        self._delays: dict[str, Iterator[float]] = {}  # for queues that the broker has refused, which is logged once

    def __contains__(self, name: str) -> bool:
        return name in self._due

    def gone(self, name: str) -> None:
        """The broker has ended our consumer. The queue is tried again at once."""
        if name not in self._due:
            logger.warning(
                "RabbitMQ has ended the consumer of queue %s, which is consumed again: the queue was deleted or moved "
                "to another node, or a task runs for longer than the consumer_timeout",
                name,
            )
            self._due[name] = 0.0

    def refused(self, name: str, reason: Exception) -> None:
        """The broker does not let us consume the queue: another consumer has it exclusively, or it is missing and we
        must not declare it, or we lack the right.
        """
        if name not in self._delays:
            logger.error("Queue %s cannot be consumed, it is tried again until it can: %s", name, reason)
            self._delays[name] = backoff(SHORTEST_DELAY, LONGEST_DELAY)
        self._due[name] = time.monotonic() + next(self._delays[name])

    def discard(self, name: str) -> None:
        """The queue is consumed again, or is not wanted any more. Harmless if it is not here."""
        self._due.pop(name, None)
        self._delays.pop(name, None)

    def due(self) -> list[str]:
        """The queues to try now."""
        now = time.monotonic()
        return [name for name, at in self._due.items() if at <= now]

    @property
    def next_at(self) -> float:
        """The monotonic time of the next try."""
        return min(self._due.values(), default=math.inf)


def split_prefetch(prefetch: int) -> list[int]:
    """The share of each channel, as equal as possible.

    Shares are at most 2,000 until there are 32 channels. After that they grow to 65,535 before there are more channels.
    """
    channels = max(1, min(MANY_CHANNELS, math.ceil(prefetch / CHEAP_SHARE)), math.ceil(prefetch / MAX_WINDOW))
    share, rest = divmod(prefetch, channels)
    return [share + (number < rest) for number in range(channels)]


def split_windows(prefetch: int, queues: Sequence[QueueSpec], *, strict: bool) -> dict[str, int]:
    """The window of each queue: how many of its messages may be unsettled.

    That is the whole ``prefetch``, since all messages that are handed out may be of one queue, and in addition the
    queue's share of it, which waits in the Arranger meanwhile. In strict order that share is the whole prefetch, too.
    """
    if len(queues) == 1:
        return {queues[0].name: prefetch}
    total = sum(queue.weight for queue in queues)
    shares = {queue.name: prefetch if strict else math.ceil(prefetch * queue.weight / total) for queue in queues}
    return {name: min(MAX_WINDOW, prefetch + share) for name, share in shares.items()}
