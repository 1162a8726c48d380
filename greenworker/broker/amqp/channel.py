"""The channels over which task messages come, and on which they are settled.

RabbitMQ limits unsettled messages either for a whole channel, whose consumers share the limit, or for each consumer
(its window). A window is fixed when the consumer starts. To change it, a new consumer is started with the new window,
and then the old one is cancelled: that leaves neither a gap nor duplicates.

Settlements wait in the channel, and go out together, in one write for all channels. Rules that they keep:

* Tags below the lowest unsettled one are settled by one ``multiple`` method, the others by single ones. Single acks in
  any order cost the broker little while there are up to about 1,000 unacked deliveries. Single requeues cost it much: a
  classic queue looks for the place of each, and took two minutes for 100,000.
* The multiple method names a tag that is settled in this very flush. To name one that was settled before is an error
  (406), which closes the channel.
* If there are acks and requeues, the fewer ones are written first, each by itself, so that the ``multiple`` method of
  the others does not cover them. So are all discards, which are rare.
* The unsettled tags are remembered, whose number the prefetch limits. To remember the settled tags above the lowest
  unsettled one instead would take more and more memory while a single task runs.
"""

from __future__ import annotations

import logging
import struct
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from amqp.exceptions import ChannelError, FrameSyntaxError
from amqp.spec import Basic

from greenworker.broker.amqp.codec import make_decoder
from greenworker.broker.amqp.connection import Connection
from greenworker.broker.delivery import ACK, Delivery, Envelope, QueueSpec, Settlement
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

_NO_PROPERTIES = b"\0\0"  # no flag is set
UNREADABLE = (struct.error, IndexError, ValueError, FrameSyntaxError, RecursionError)

_METHOD_FRAME = struct.Struct(">BHIHHQBB")  # frame header, class and method, delivery tag, bits, frame end
_METHOD_BYTES = 13
_BASIC, _ACK_METHOD, _NACK_METHOD = 60, 80, 120
# The bits: multiple is 1 in both methods, requeue is 2 in basic.nack. A nack without that one is a discard.
_SINGLE, _MULTIPLE, _REQUEUE = 0, 1, 2
_FRAME_END = 0xCE
_NO_TAG = 1 << 64  # above every delivery tag


class Settlements:
    """The settlements of one channel, which take effect when ``frames`` are written to its connection.

    ``put`` is called from any greenlet or thread (a deque's append is atomic), everything else by the loop.
    ``bytes``: how many the bodies of its unsettled messages have.
    """

    __slots__ = ("_channel_id", "_unsettled", "_waiting", "bytes")

    def __init__(self, channel_id: int) -> None:
        self.bytes = 0
        self._channel_id = channel_id
        self._waiting: deque[tuple[int, Settlement]] = deque()
        # tag -> size of the body, in the order of delivery: the first is the lowest
        self._unsettled: OrderedDict[int, int] = OrderedDict()

    @property
    def unsettled(self) -> int:
        """How many deliveries have no settlement on the wire yet."""
        return len(self._unsettled)

    def delivered(self, tag: int, size: int) -> None:
        """The broker handed over ``tag``, with a body of ``size`` bytes; tags come in rising order."""
        self._unsettled[tag] = size
        self.bytes += size

    def put(self, tag: int, settlement: Settlement) -> None:
        """Settle ``tag`` at the next flush. Only the first settlement of a tag counts."""
        self._waiting.append((tag, settlement))

    def frames(self) -> bytes:
        """The frames for all that waits; nothing waits afterwards."""
        if not self._waiting:
            return b""
        acked, requeued, discarded = self._take()
        lowest = next(iter(self._unsettled), _NO_TAG)
        frames = [self._frame(_NACK_METHOD, tag, _SINGLE) for tag in discarded]
        if len(requeued) > len(acked):
            frames += [self._frame(_ACK_METHOD, tag, _SINGLE) for tag in acked]
            frames += self._together(_NACK_METHOD, requeued, lowest, _REQUEUE)
        else:
            frames += [self._frame(_NACK_METHOD, tag, _REQUEUE) for tag in requeued]
            frames += self._together(_ACK_METHOD, acked, lowest, _SINGLE)
        return b"".join(frames)

    def _together(self, method: int, tags: list[int], lowest: int, bits: int) -> list[bytes]:
        """As few frames as possible for ``tags``; ``lowest`` is the lowest unsettled tag."""
        prefix = [tag for tag in tags if tag < lowest]
        frames = [self._frame(method, tag, bits) for tag in tags if tag > lowest]
        if prefix:
            frames.append(self._frame(method, max(prefix), bits | _MULTIPLE))
        return frames

    def _take(self) -> tuple[list[int], list[int], list[int]]:
        """Tags to ack, to requeue and to discard, each of them unsettled until now."""
        acked: list[int] = []
        requeued: list[int] = []
        discarded: list[int] = []
        unsettled, waiting = self._unsettled, self._waiting
        for _ in range(len(waiting)):
            tag, settlement = waiting.popleft()
            try:
                self.bytes -= unsettled.pop(tag)
            except KeyError:
                continue  # settled twice by two native threads at the same moment: the first one counts
            if settlement is ACK:
                acked.append(tag)
            else:
                (discarded if settlement is Settlement.DISCARD else requeued).append(tag)
        return acked, requeued, discarded

    def _frame(self, method: int, tag: int, bits: int) -> bytes:
        return _METHOD_FRAME.pack(1, self._channel_id, _METHOD_BYTES, _BASIC, method, tag, bits, _FRAME_END)


class Received:
    """A message as RabbitMQ has sent it; implements delivery.Unread."""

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
            found = self._decode(self._properties)
        except UNREADABLE as exc:
            # RabbitMQ does not check them. Without properties the message has no task: it is treated as malformed.
            logger.error("A message has properties that cannot be read: %r", exc)
            found, self._properties = {}, _NO_PROPERTIES  # so that this is logged only once
        content_type = found.pop("content_type", None)
        content_encoding = found.pop("content_encoding", None)
        headers = found.pop("application_headers", None)
        return Envelope(self._body, content_type, content_encoding, {} if headers is None else headers, found)


class Reception:
    """What the channels of one connection share.

    Written by the loop, read by the channels: ``receive`` is called with each new delivery; ``count``, if there is one,
    with the queue of each delivery that is settled, in any greenlet or thread. While ``returning``, messages that come
    go back; that is so for good once we have ``stopped``. ``channels``: those that are open.
    """

    __slots__ = ("channels", "connection", "count", "decode", "receive", "returning", "stopped", "vanished", "wake")

    def __init__(
        self,
        connection: Connection,
        receive: Callable[[Delivery], None],
        wake: Callable[[], None],
        vanished: Callable[[str], None],
    ) -> None:
        """``wake`` ends the wait of the loop, which then writes settlements. ``vanished`` is told the name of a queue
        whose consumer the broker has ended.
        """
        self.connection = connection
        self.receive = receive
        self.wake = wake
        self.vanished = vanished
        self.count: Callable[[str], None] | None = None
        self.decode = make_decoder().decode
        self.channels: list[_SettledChannel] = []
        self.returning = self.stopped = False

    def stop(self) -> None:
        """Take no more messages."""
        self.returning = self.stopped = True

    def close(self) -> None:
        """The connection is lost or closed, and with it all channels."""
        for channel in self.channels:
            channel.closed = True


class _QueueSink:
    """Receives the messages of one consumer, and makes Deliveries of them."""

    __slots__ = ("_channel", "_exchange", "_queue", "_reception", "_route", "_routing_key")

    def __init__(self, channel: TaskChannel, reception: Reception, queue: str) -> None:
        self._channel = channel
        self._reception = reception
        self._queue = queue
        # The last message's route and what was decoded from it, because the next one nearly always has the same.
        self._route = b""
        self._exchange = ""
        self._routing_key = ""

    def __call__(self, tag: int, redelivered: bool, route: bytes, properties: bytes, body: bytes) -> None:
        channel, reception = self._channel, self._reception
        channel.settlements.delivered(tag, len(body))
        if reception.returning:
            channel.settlements.put(tag, Settlement.REQUEUE)
            return
        if route != self._route:
            self._read_route(route)
        delivery = Delivery(
            tag,
            self._queue,
            Received(reception.decode, properties, body),
            self._exchange,
            self._routing_key,
            redelivered,
            channel,
        )
        reception.receive(delivery)

    def _read_route(self, route: bytes) -> None:
        end = 1 + route[0]
        self._route = route
        self._exchange = route[1:end].decode("utf-8", "replace")
        self._routing_key = route[end + 1 :].decode("utf-8", "replace")


class _SettledChannel:
    """What both kinds of channels have in common. Used by the loop only, except for ``settle`` and ``closed``.

    ``closed``: the connection is lost, or the channel was abandoned. Settlements are ignored then.
    """

    def __init__(self, reception: Reception) -> None:
        self._reception = reception
        self._channel = reception.connection.channel()
        self._id: int = self._channel.channel_id
        self.settlements = Settlements(self._id)
        self.closed = False
        reception.channels.append(self)

    def round_trip(self) -> None:
        """Wait until the broker has handled everything that was written to this channel."""
        self._channel.flow(True)  # the cheapest method with a reply; it changes nothing

    def abandon(self) -> None:
        """Close the channel: the broker takes unsettled messages back."""
        self.closed = True
        self._reception.channels.remove(self)
        self._channel.close()


class SideChannel(_SettledChannel):
    """Gets single messages from queues that are not consumed (basic.get)."""

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            self.settlements.put(delivery.tag, settlement)  # type: ignore[arg-type]  # ours are numbers
            self._reception.wake()

    def fetch(self, queue: str, count: int, origin: str, hand_out: Callable[[Delivery], None]) -> int:
        """Get up to ``count`` messages of ``queue``, which must exist, and pass them to ``hand_out`` as deliveries of
        ``origin``.

        Returns how many there were.
        """
        for number in range(count):
            message = self._channel.basic_get(queue)
            if message is None:
                return number
            self.settlements.delivered(message.delivery_info["delivery_tag"], len(message.body))
            hand_out(self._delivery(message, origin))
        return count

    def _delivery(self, message: Any, origin: str) -> Delivery:
        info, properties = message.delivery_info, dict(message.properties)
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
        )


class ConsumeRefusedError(BrokerError):
    """The broker does not let us consume ``queue``, and has closed the channel on which we asked."""

    def __init__(self, queue: str, reason: ChannelError) -> None:
        self.queue = queue
        super().__init__(str(reason))


class TaskChannel(_SettledChannel):
    """Consumes queues."""

    def __init__(self, reception: Reception, number: int) -> None:
        super().__init__(reception)
        self._number = number
        self._generation = 0
        self._shared_limit = 0  # 0: none
        self._consumers: dict[str, tuple[str, int]] = {}  # queue name -> consumer tag, its own window (0: none)

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            reception = self._reception
            self.settlements.put(delivery.tag, settlement)  # type: ignore[arg-type]  # ours are numbers
            if reception.count is not None:
                reception.count(delivery.queue)
            reception.wake()

    def consume_shared(self, queues: Sequence[QueueSpec], limit: int) -> None:
        """Consume ``queues`` with one limit over all of them.

        For a single queue, the limit is the window of its consumer, which costs RabbitMQ less. After the first change
        of the limit, it is the channel's.
        """
        has_changed = self._shared_limit or any(window != limit for _, window in self._consumers.values())
        if len(queues) == 1 and not has_changed:
            self._consume(queues[0], limit)
            return
        if limit != self._shared_limit:
            if not self._shared_limit:
                # New consumers get no window of their own. (After the next call, this would remove the shared limit.)
                self._channel.basic_qos(0, 0, False)
            self._channel.basic_qos(0, limit, True)
            self._shared_limit = limit
        for queue in queues:
            self._consume(queue, 0)

    def consume_windows(self, queues: Sequence[QueueSpec], windows: Mapping[str, int]) -> None:
        """Consume ``queues``, each with a window of its own."""
        if self._shared_limit:
            # To set a window for new consumers removes the shared limit, and the old consumers would receive all that
            # is in their queues. So they are cancelled first: only this change leaves a gap.
            self.cancel_all()
            self._channel.basic_qos(0, 0, True)
            self._shared_limit = 0
        for queue in queues:
            self._consume(queue, windows[queue.name])

    def cancel(self, queue: str) -> None:
        """Stop consuming ``queue``, if it was consumed."""
        consumer = self._consumers.pop(queue, None)
        if consumer is not None:
            self._end(consumer[0])

    def cancel_all(self) -> None:
        """Stop consuming."""
        for queue in list(self._consumers):
            self.cancel(queue)

    def abandon(self) -> None:
        for tag, _ in self._consumers.values():
            self._forget(tag)
        super().abandon()

    def _consume(self, spec: QueueSpec, window: int) -> None:
        queue = spec.name
        old = self._consumers.get(queue)
        if old is not None and old[1] == window:
            return
        if window:
            self._channel.basic_qos(0, window, False)  # holds for consumers that start after it
        self._generation += 1
        tag = f"{queue[:50]}.{self._number}.{self._generation}"
        self._reception.connection.sinks[self._id, tag.encode()] = _QueueSink(self, self._reception, queue)
        self._consumers[queue] = (tag, window)
        try:
            self._channel.basic_consume(
                queue, tag, on_cancel=self._on_cancelled_by_broker, arguments=spec.consumer_arguments
            )
        except ChannelError as exc:
            if exc.method_sig != Basic.Consume:
                raise
            raise ConsumeRefusedError(queue, exc) from exc
        if old is not None:
            self._end(old[0])

    def _end(self, tag: str) -> None:
        self._channel.basic_cancel(tag)
        # Only now, because messages may be delivered until the broker has answered.
        self._forget(tag)

    def _on_cancelled_by_broker(self, tag: str) -> None:
        """The queue is gone, or a task has run for longer than the ``consumer_timeout`` of RabbitMQ 4.3.

        In the second case, a quorum queue keeps the consumer until we answer. Without an answer, it would deliver to it
        again when that task is settled, and nobody here would know whose messages these are.
        """
        self._channel.basic_cancel(tag, nowait=True)
        self._forget(tag)
        for queue, (own_tag, _) in list(self._consumers.items()):
            if own_tag == tag:
                del self._consumers[queue]
                self._reception.vanished(queue)

    def _forget(self, tag: str) -> None:
        self._reception.connection.sinks.pop((self._id, tag.encode()), None)
