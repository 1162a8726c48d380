"""Browses a RabbitMQ queue. The only way to read messages is to have them delivered.

Messages are received but not acked, so they are invisible to other clients until ``Browser.release`` is called. A
classic queue then restores their order, but a quorum queue does not. Quorum queues also count each delivery.

Fetching 110,000 messages one at a time takes half a minute, so they are consumed instead. Each block of messages gets
its own channel, because RabbitMQ scans all of a channel's unacked messages for every ack.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

from amqp.exceptions import NotFound

from greenworker.base.records import record
from greenworker.broker.amqp.channel import AmqpRawMessage
from greenworker.broker.amqp.codec import make_decoder
from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.errors import BrokerError

BLOCK_SIZE = 2_000  # messages per channel, unless that would take more than MAX_CHANNELS
MAX_CHANNELS = 1_000
MAX_BLOCK_SIZE = 65_535  # basic.qos has a 16-bit count
IDLE_TIMEOUT = 0.1  # seconds without a message before we ask the broker whether there are more
CONSUMER_TAG = "browser"  # the consumer tag
CLOSE_PAUSE = 0.05  # seconds; quorum queues lose acks sent just before their channel closes


class MessageBlock:
    """The channel that holds a block of messages, whose tags are 1, 2, 3 and so on."""

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self._acked_to = 0

    def ack(self, tags: Sequence[int]) -> None:
        """Delete messages by ascending ``tags``. A run that continues the acked prefix is acked in one method."""
        before = self._acked_to
        singles = [tag for number, tag in enumerate(tags, before + 1) if tag != number]
        if len(singles) < len(tags):
            self._acked_to = before + len(tags) - len(singles)
            self.channel.basic_ack(self._acked_to, multiple=True)
        for tag in singles:
            self.channel.basic_ack(tag)


@record
class BrowsedMessage:
    """A browsed message. ``content`` decodes it on demand, and ``block`` deletes it by ``tag``."""

    block: MessageBlock
    tag: int
    route: bytes  # exchange and routing key, as short strings
    content: AmqpRawMessage

    @property
    def routing_key(self) -> str:
        """The routing key that the message was delivered with."""
        return self.route[2 + self.route[0] :].decode("utf-8", "replace")


class Browser:
    """Browses queues on a dedicated connection. Not thread-safe.

    Every method may raise py-amqp's errors or OSError, after which the connection must be closed.
    """

    def __init__(self, connection: AmqpConnection) -> None:
        self._connection = connection
        self._query_channel = connection.channel()
        self._decode = make_decoder().decode
        self._blocks: list[MessageBlock] = []
        self._received: deque[BrowsedMessage] = deque()

    def count(self, queue: str) -> int | None:
        """Return the number of ready messages in the queue, or None if it does not exist."""
        try:
            return int(self._query_channel.queue_declare(queue, passive=True).message_count)
        except NotFound:  # py-amqp has reopened the channel
            return None

    def purge(self, queue: str) -> int:
        """Delete the ready messages of a queue, and return how many there were."""
        try:
            return int(self._query_channel.queue_purge(queue))
        except NotFound:
            return 0

    def read(self, queue: str) -> Iterator[BrowsedMessage]:
        """Yield the messages that are currently in the queue."""
        left = self.count(queue) or 0
        size = min(MAX_BLOCK_SIZE, max(BLOCK_SIZE, left // MAX_CHANNELS + 1))
        while left > 0:
            wanted = min(size, left)
            received = 0
            for message in self._consume(queue, wanted):
                received += 1
                yield message
            if received < wanted:
                return
            left -= received

    def release(self) -> None:
        """Requeue all messages that were read and not deleted."""
        blocks, self._blocks = self._blocks, []
        for block in blocks:
            block.channel.basic_qos(0, 1, False)  # a round trip: its reply means that all acks have arrived
        if blocks:
            time.sleep(CLOSE_PAUSE)
        for block in blocks:
            key = _sink_key(block.channel)  # a closed channel has no id
            block.channel.close()
            del self._connection.sinks[key]
        self._received.clear()

    def _consume(self, queue: str, wanted: int) -> Iterator[BrowsedMessage]:
        """Yield up to ``wanted`` messages from a new channel."""
        block = MessageBlock(self._connection.channel())
        self._blocks.append(block)
        channel, received = block.channel, self._received
        reading = True

        def on_message(tag: int, redelivered: bool, route: bytes, properties: bytes, body: bytes) -> None:
            if reading:  # otherwise the caller has stopped iterating, and the rest is requeued later
                received.append(BrowsedMessage(block, tag, route, AmqpRawMessage(self._decode, properties, body)))

        self._connection.sinks[_sink_key(channel)] = on_message
        channel.basic_qos(0, wanted, False)
        channel.basic_consume(queue, CONSUMER_TAG)
        received_at = time.monotonic()
        try:
            while wanted > 0:
                if received:
                    wanted -= 1
                    yield received.popleft()
                    received_at = time.monotonic()
                elif not self._wait(channel, queue):
                    return
                elif time.monotonic() - received_at > self._connection.reply_timeout:
                    raise BrokerError(f"queue {queue} has messages, but RabbitMQ does not deliver them")
        finally:
            reading = False

    def _wait(self, channel: Any, queue: str) -> bool:
        """Wait briefly for messages. Return False if there are no more."""
        try:
            self._connection.drain_events(timeout=IDLE_TIMEOUT)
        except TimeoutError:
            if not self.count(queue):
                channel.basic_qos(0, 1, False)  # a round trip: messages in transit arrive before its reply
                return bool(self._received)
        return True


def _sink_key(channel: Any) -> tuple[int, bytes]:
    return channel.channel_id, CONSUMER_TAG.encode()
