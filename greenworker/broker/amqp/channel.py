"""The channels on which task messages are received and settled.

RabbitMQ limits unsettled messages either per channel, where the consumers share the limit, or per consumer (its
window). A window is fixed when the consumer starts. To enlarge it, we add a consumer for the difference. To reduce it,
we start a new consumer and then cancel the old ones, which causes neither a gap nor duplicates.

Settlements are buffered per channel and flushed for all channels in a single write, according to these rules:

* Tags below the lowest unsettled tag are settled with one ``multiple`` method, the rest individually. Individual acks
  in any order are cheap for the broker up to about 1,000 unacked deliveries. Individual requeues are expensive: a
  classic queue searches for each message's position, and took two minutes for 100,000.
* The ``multiple`` method must name a tag that is settled in the same flush. Naming an already settled tag is an error
  (406) that closes the channel.
* If a flush has both acks and requeues, the smaller group is written first, individually, so that the larger group's
  ``multiple`` method does not cover it. Discards, which are rare, are also written first.
* We track the unsettled tags, whose number is bounded by the prefetch. Tracking the settled tags above the lowest
  unsettled one instead would use unbounded memory while one long task runs.
"""

from __future__ import annotations

import logging
import struct
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from amqp.exceptions import ChannelError, FrameSyntaxError
from amqp.spec import Basic

from greenworker.broker.amqp.codec import PropertyDecoder
from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, Settlement
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

_NO_PROPERTIES = b"\0\0"  # no flag is set
# What decoding raises if the properties of a message are malformed.
UNREADABLE = (struct.error, IndexError, ValueError, FrameSyntaxError, RecursionError)

_METHOD_FRAME = struct.Struct(">BHIHHQBB")  # frame header, class and method, delivery tag, bits, frame end
_METHOD_BYTES = 13  # the size of its payload: class (2), method (2), delivery tag (8) and bits (1)
_BASIC = 60  # the id of the class "basic" in AMQP 0-9-1
_ACK_METHOD = 80  # the id of basic.ack
_NACK_METHOD = 120  # the id of basic.nack
_SINGLE = 0  # no bit is set, so the method settles only its own tag
_MULTIPLE = 1  # the bit that makes either method settle all lower tags too
_REQUEUE = 2  # the bit that makes basic.nack requeue; without it, the message is discarded
_FRAME_END = 0xCE  # the last byte of every frame
_NO_TAG = 1 << 64  # greater than any delivery tag


class Settlements:
    """One channel's settlements. They take effect when ``frames`` are written to its connection.

    ``put`` may be called from any greenlet or thread (deque.append is atomic), everything else only from the consumer
    loop. ``bytes`` is the total body size of the unsettled messages.
    """

    __slots__ = ("_channel_id", "_pending", "_unsettled", "bytes")

    def __init__(self, channel_id: int) -> None:
        self.bytes = 0
        self._channel_id = channel_id
        self._pending: deque[tuple[int, Settlement]] = deque()
        # tag -> body size, in delivery order, so the first tag is the lowest
        self._unsettled: OrderedDict[int, int] = OrderedDict()

    @property
    def unsettled(self) -> int:
        """The number of deliveries whose settlement has not been written yet."""
        return len(self._unsettled)

    def delivered(self, tag: int, size: int) -> None:
        """Record the delivery of ``tag`` with a body of ``size`` bytes. Tags must arrive in ascending order."""
        self._unsettled[tag] = size
        self.bytes += size

    def put(self, tag: int, settlement: Settlement) -> None:
        """Settle ``tag`` at the next flush. Only the first settlement of a tag takes effect."""
        self._pending.append((tag, settlement))

    def frames(self) -> bytes:
        """Drain the pending settlements and return their frames."""
        if not self._pending:
            return b""
        acked, requeued, discarded = self._take()
        lowest = next(iter(self._unsettled), _NO_TAG)
        frames = [self._frame(_NACK_METHOD, tag, _SINGLE) for tag in discarded]
        # One frame for many tags settles all lower ones too. So it must come last, and only the larger kind gets one.
        if len(requeued) > len(acked):
            frames += [self._frame(_ACK_METHOD, tag, _SINGLE) for tag in acked]
            frames += self._batch_frames(_NACK_METHOD, requeued, lowest, _REQUEUE)
        else:
            frames += [self._frame(_NACK_METHOD, tag, _REQUEUE) for tag in requeued]
            frames += self._batch_frames(_ACK_METHOD, acked, lowest, _SINGLE)
        return b"".join(frames)

    def _batch_frames(self, method: int, tags: list[int], lowest: int, bits: int) -> list[bytes]:
        """Return the fewest frames that settle ``tags``. ``lowest`` is the lowest unsettled tag."""
        prefix = [tag for tag in tags if tag < lowest]
        frames = [self._frame(method, tag, bits) for tag in tags if tag > lowest]
        if prefix:
            frames.append(self._frame(method, max(prefix), bits | _MULTIPLE))
        return frames

    def _take(self) -> tuple[list[int], list[int], list[int]]:
        """Drain the pending settlements and return the tags to ack, to requeue and to discard."""
        acked: list[int] = []
        requeued: list[int] = []
        discarded: list[int] = []
        unsettled = self._unsettled
        pending = self._pending
        for _ in range(len(pending)):
            tag, settlement = pending.popleft()
            try:
                self.bytes -= unsettled.pop(tag)
            except KeyError:
                continue  # two native threads raced to settle it; the first one wins
            if settlement is Settlement.ACK:
                acked.append(tag)
            elif settlement is Settlement.DISCARD:
                discarded.append(tag)
            else:
                requeued.append(tag)
        return acked, requeued, discarded

    def _frame(self, method: int, tag: int, bits: int) -> bytes:
        return _METHOD_FRAME.pack(1, self._channel_id, _METHOD_BYTES, _BASIC, method, tag, bits, _FRAME_END)


class AmqpRawMessage:
    """A message as RabbitMQ sent it. Implements delivery.RawMessage."""

    __slots__ = ("_body", "_decode", "_properties")

    def __init__(self, decode: Callable[[bytes], dict[str, Any]], properties: bytes, body: bytes) -> None:
        self._decode = decode
        self._properties = properties
        self._body = body

    @property
    def size(self) -> int:
        return len(self._body)

    @property
    def raw(self) -> tuple[bytes, bytes]:
        return self._properties, self._body

    def read(self) -> Envelope:
        try:
            properties = self._decode(self._properties)
        except UNREADABLE as exc:
            # RabbitMQ does not validate properties. Without them the message names no task and counts as malformed.
            logger.error("Cannot decode the properties of a message: %r", exc)
            properties = {}
            self._properties = _NO_PROPERTIES  # so that this is logged only once
        content_type = properties.pop("content_type", None)
        content_encoding = properties.pop("content_encoding", None)
        headers = properties.pop("application_headers", None)
        if headers is None:
            headers = {}
        return Envelope(self._body, content_type, content_encoding, headers, properties)


class ReceiverState:
    """State shared by the channels of one connection. Written by the consumer loop and read by the channels.

    * ``receive`` is called with each new delivery.
    * ``on_settled``, if set, is called with the queue of each delivery that frees a window, in any thread.
    * ``requeuing``: incoming messages are requeued immediately. This is permanent once ``stopped`` is set.
    * ``max_bytes``, if set: a message that takes its channel's unsettled messages beyond this size is requeued too.
    * ``channels``: the open channels.
    """

    __slots__ = (
        "channels",
        "connection",
        "decode",
        "max_bytes",
        "on_cancelled",
        "on_settled",
        "receive",
        "requeuing",
        "stopped",
        "wake",
    )

    def __init__(
        self,
        connection: AmqpConnection,
        receive: Callable[[Delivery], None],
        wake: Callable[[], None],
        on_cancelled: Callable[[str], None],
    ) -> None:
        """``wake`` wakes the consumer loop, so that it writes settlements.

        ``on_cancelled`` is called with the name of a queue whose consumer the broker has cancelled.
        """
        self.connection = connection
        self.receive = receive
        self.wake = wake
        self.on_cancelled = on_cancelled
        self.on_settled: Callable[[str], None] | None = None
        self.decode = PropertyDecoder().decode
        self.channels: list[_BaseChannel] = []
        self.requeuing = False
        self.stopped = False
        self.max_bytes = 0

    def stop(self) -> None:
        """Stop accepting messages."""
        self.requeuing = True
        self.stopped = True

    def close(self) -> None:
        """Mark all channels as closed, because the connection is lost or closed."""
        for channel in self.channels:
            channel.closed = True


class _QueueSink:
    """One consumer, which turns its messages into Deliveries. With ``requeuing``, it requeues them instead."""

    __slots__ = (
        "_channel",
        "_exchange",
        "_receiver",
        "_route",
        "_routing_key",
        "is_cancelled",
        "queue",
        "requeuing",
        "window",
    )

    def __init__(self, channel: TaskChannel, receiver: ReceiverState, queue: str, window: int) -> None:
        self.window = window  # 0 means none
        self.requeuing = False
        self.is_cancelled = False
        self._channel = channel
        self._receiver = receiver
        self.queue = queue
        # Cache of the last message's route and its decoded parts: the next message almost always has the same.
        self._route = b""
        self._exchange = ""
        self._routing_key = ""

    def __call__(self, tag: int, redelivered: bool, route: bytes, properties: bytes, body: bytes) -> None:
        channel = self._channel
        receiver = self._receiver
        channel.settlements.delivered(tag, len(body))
        # A single message is never too large, or it could not be received at all.
        is_excess = receiver.max_bytes and channel.settlements.bytes > max(receiver.max_bytes, len(body))
        if receiver.requeuing or self.requeuing or is_excess:
            channel.settlements.put(tag, Settlement.REQUEUE)
            return
        channel.holders[tag] = self
        if route != self._route:
            self._read_route(route)
        delivery = Delivery(
            tag,
            self.queue,
            AmqpRawMessage(receiver.decode, properties, body),
            self._exchange,
            self._routing_key,
            redelivered,
            channel,
        )
        receiver.receive(delivery)

    def _read_route(self, route: bytes) -> None:
        end = 1 + route[0]
        self._route = route
        self._exchange = route[1:end].decode("utf-8", "replace")
        self._routing_key = route[end + 1 :].decode("utf-8", "replace")


class _BaseChannel:
    """Base class of both kinds of channel. Only ``settle`` and ``closed`` may be used outside the consumer loop.

    ``closed`` means that the connection is lost or the channel was abandoned. Settlements are then ignored.
    """

    def __init__(self, receiver: ReceiverState) -> None:
        self._receiver = receiver
        self._channel = receiver.connection.channel()
        self._id: int = self._channel.channel_id
        self.settlements = Settlements(self._id)
        self.closed = False
        receiver.channels.append(self)

    def round_trip(self, frames: bytes) -> None:
        """Write ``frames``, and wait until the broker has processed everything written to this channel."""
        self._receiver.connection.round_trip(self._id, frames)

    def abandon(self) -> None:
        """Close the channel, which makes the broker requeue its unsettled messages."""
        self.closed = True
        self._receiver.channels.remove(self)
        self._channel.close()


class SideChannel(_BaseChannel):
    """Fetches individual messages from queues that are not consumed (basic.get)."""

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            self.settlements.put(delivery.tag, settlement)  # type: ignore[arg-type]  # AMQP tags are ints
            self._receiver.wake()

    def fetch(self, queue: str, count: int, origin: str, on_delivery: Callable[[Delivery], None]) -> int:
        """Pass up to ``count`` messages from ``queue`` to ``on_delivery``, as deliveries of ``origin``.

        Return how many there were. The queue must exist.
        """
        for number in range(count):
            message = self._channel.basic_get(queue)
            if message is None:
                return number
            self.settlements.delivered(message.delivery_info["delivery_tag"], len(message.body))
            on_delivery(self._delivery(message, queue, origin))
        return count

    def _delivery(self, message: Any, queue: str, origin: str) -> Delivery:
        info = message.delivery_info
        properties = dict(message.properties)
        envelope = Envelope(
            message.body,
            properties.pop("content_type", None),
            properties.pop("content_encoding", None),
            properties.pop("application_headers", None) or {},
            properties,
        )
        return Delivery(
            info["delivery_tag"],
            origin,
            envelope,
            info["exchange"],
            info["routing_key"],
            bool(info["redelivered"]),
            self,
            fetched_from=queue,
        )


class ConsumeRefusedError(BrokerError):
    """The broker refused to let us consume ``queue``, and closed the channel that we asked on."""

    def __init__(self, queue: str, reason: ChannelError) -> None:
        self.queue = queue
        super().__init__(str(reason))


class TaskChannel(_BaseChannel):
    """A channel that consumes task queues. ``holders`` maps each unsettled tag to its consumer."""

    def __init__(self, receiver: ReceiverState, number: int) -> None:
        super().__init__(receiver)
        self._number = number
        self._generation = 0
        self._shared_limit = 0  # 0 means none
        self._consumers: defaultdict[str, dict[str, _QueueSink]] = defaultdict(dict)  # by queue name and consumer tag
        self.holders: dict[object, _QueueSink] = {}

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            receiver = self._receiver
            self.settlements.put(delivery.tag, settlement)  # type: ignore[arg-type]  # AMQP tags are ints
            consumer = self.holders.pop(delivery.tag, None)
            # The message of a cancelled consumer frees nothing of any window.
            if receiver.on_settled is not None and consumer is not None and not consumer.is_cancelled:
                receiver.on_settled(delivery.queue)
            receiver.wake()

    def consume_shared(self, queues: Sequence[QueueSpec], limit: int) -> None:
        """Consume ``queues`` with one limit shared by all of them.

        A single queue uses its consumer's window as the limit, which is cheaper for RabbitMQ. Once the limit has
        changed, it uses the channel's limit too. So it does after a pause, since a new window would not count the
        messages that are still here.
        """
        has_other_window = any(self.window(queue) not in {0, limit} for queue in self._consumers)
        has_changed = self._shared_limit or has_other_window
        if len(queues) == 1 and not has_changed and not self._has_left_over():
            self._replace(queues[0], limit)
            return
        if limit != self._shared_limit:
            if not self._shared_limit:
                # Give new consumers no window. This must come first, or it would remove the shared limit again.
                self._channel.basic_qos(0, 0, False)
            self._channel.basic_qos(0, limit, True)
            self._shared_limit = limit
        for queue in queues:
            self._replace(queue, 0)

    def consume_windows(self, queues: Sequence[QueueSpec], windows: Mapping[str, int]) -> None:
        """Consume ``queues``, each with its own window. A window of 0 stops consuming the queue."""
        if self._shared_limit:
            # Setting a window for new consumers removes the shared limit, and the old consumers would then receive
            # their entire queues. So they are cancelled first. This is the only change that leaves a gap.
            self.cancel_all()
            self._channel.basic_qos(0, 0, True)
            self._shared_limit = 0
        for queue in queues:
            window = windows[queue.name]
            current = self.window(queue.name)
            if not window:
                self.cancel(queue.name)
            elif window > current and not queue.has_single_consumer:
                self._consume(queue, window - current)
            elif window != current:
                self._replace(queue, window)

    def window(self, queue: str) -> int:
        """Return the sum of the windows of the consumers of ``queue``."""
        return sum(consumer.window for consumer in self._consumers[queue].values())

    def count_held(self, queue: str) -> tuple[int, int]:
        """Count the unsettled messages of ``queue``: those of its active consumers, and those of cancelled ones."""
        holders = [consumer.is_cancelled for consumer in self.holders.copy().values() if consumer.queue == queue]
        return holders.count(False), holders.count(True)

    def idle_consumers(self, queue: str) -> list[str]:
        """Return the tags of the consumers of ``queue`` that hold no message."""
        holding = set(self.holders.copy().values())  # a copy, because other threads settle
        return [tag for tag, consumer in self._consumers[queue].items() if consumer not in holding]

    def cancel_if_idle(self, queue: str, tag: str) -> None:
        """Cancel a consumer unless it holds a message, and requeue the messages that are in transit to it."""
        if tag in self.idle_consumers(queue):
            self._consumers[queue][tag].requeuing = True
            self._cancel_consumer(queue, tag)

    def cancel(self, queue: str) -> None:
        """Stop consuming ``queue``, if it is being consumed."""
        for tag in list(self._consumers[queue]):
            self._cancel_consumer(queue, tag)

    def cancel_all(self) -> None:
        """Stop consuming all queues."""
        for queue in list(self._consumers):
            self.cancel(queue)

    def abandon(self) -> None:
        for consumers in self._consumers.values():
            for tag in consumers:
                self._remove_sink(tag)
        super().abandon()

    def _has_left_over(self) -> bool:
        """Return whether a cancelled consumer has unsettled messages."""
        return any(consumer.is_cancelled for consumer in self.holders.copy().values())

    def _replace(self, spec: QueueSpec, window: int) -> None:
        old = dict(self._consumers[spec.name])
        old_windows = [consumer.window for consumer in old.values()]
        if old_windows == [window]:
            return
        if spec.has_single_consumer and not spec.auto_delete:
            # A classic queue does not start delivering its backlog to a waiting consumer that becomes the active one.
            self.cancel(spec.name)
            self._consume(spec, window)
        else:
            self._consume(spec, window)
            for tag in old:
                self._cancel_consumer(spec.name, tag)

    def _consume(self, spec: QueueSpec, window: int) -> None:
        queue = spec.name
        if window:
            self._channel.basic_qos(0, window, False)  # applies to consumers started after this
        self._generation += 1
        tag = f"{queue[:50]}.{self._number}.{self._generation}"
        consumer = _QueueSink(self, self._receiver, queue, window)
        self._consumers[queue][tag] = consumer
        self._receiver.connection.sinks[self._id, tag.encode()] = consumer
        try:
            self._channel.basic_consume(
                queue, tag, on_cancel=self._on_cancelled_by_broker, arguments=spec.consumer_arguments
            )
        except ChannelError as exc:
            if exc.method_sig != Basic.Consume:
                raise
            raise ConsumeRefusedError(queue, exc) from exc

    def _cancel_consumer(self, queue: str, tag: str) -> None:
        consumer = self._consumers[queue].pop(tag, None)
        if consumer is not None:
            consumer.is_cancelled = True
        self._channel.basic_cancel(tag)
        # The sink is removed last, because deliveries may arrive until the broker has replied.
        self._remove_sink(tag)

    def _on_cancelled_by_broker(self, tag: str) -> None:
        """Handle basic.cancel: the queue is gone, or a task exceeded the ``consumer_timeout`` of RabbitMQ 4.3.

        In the second case, a quorum queue keeps the consumer until we reply. Without a reply it would resume delivering
        once that task is settled, to a consumer tag that we no longer know.
        """
        self._channel.basic_cancel(tag, nowait=True)
        self._remove_sink(tag)
        for queue, consumers in self._consumers.items():
            if consumers.pop(tag, None) is not None:
                self._receiver.on_cancelled(queue)

    def _remove_sink(self, tag: str) -> None:
        self._receiver.connection.sinks.pop((self._id, tag.encode()), None)
