"""Reads all messages of a queue on RabbitMQ, where messages can only be read by having them delivered.

They are received but not acked, so nobody else sees them until ``Browser.put_back`` is called. In a classic queue they
are then at their old places, in a quorum queue in any order. Quorum queues also count the deliveries of each message.

To get 110,000 messages one by one takes half a minute. So they are consumed, each block of them over a channel of its
own, since RabbitMQ looks for an acked message among all unacked ones of the channel.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

from amqp.exceptions import NotFound

from greenworker.base.records import record
from greenworker.broker.amqp.channel import Received
from greenworker.broker.amqp.codec import make_decoder
from greenworker.broker.amqp.connection import Connection
from greenworker.errors import BrokerError

BLOCK = 2_000  # messages over one channel, unless that would take more than CHANNELS
CHANNELS = 1_000
LARGEST_BLOCK = 65_535  # basic.qos counts in 16 bits
SILENCE = 0.1  # seconds without a message after which the broker is asked whether there are more
CONSUMER = "browser"  # the consumer's tag
CLOSE_PAUSE = 0.05  # seconds: quorum queues lose acks that come right before their channel is closed


class Block:
    """The channel of some messages, whose tags are 1, 2, 3 and so on."""

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self._acked_to = 0

    def ack(self, tags: Sequence[int]) -> None:
        """Delete messages. ``tags`` rise. Those that follow what was acked before are acked together."""
        before = self._acked_to
        singles = [tag for number, tag in enumerate(tags, before + 1) if tag != number]
        if len(singles) < len(tags):
            self._acked_to = before + len(tags) - len(singles)
            self.channel.basic_ack(self._acked_to, multiple=True)
        for tag in singles:
            self.channel.basic_ack(tag)


@record
class Found:
    """A message that was read, and is decoded when ``content`` is. Its ``block`` deletes it by its ``tag``."""

    block: Block
    tag: int
    route: bytes  # exchange and routing key, two short strings
    content: Received

    @property
    def routing_key(self) -> str:
        """The routing key that it came with."""
        return self.route[2 + self.route[0] :].decode("utf-8", "replace")


class Browser:
    """Used by one caller, over a connection that nobody else uses. All methods may raise py-amqp's errors and OSError.

    If one does, the connection must be closed.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._questions = connection.channel()
        self._decode = make_decoder().decode
        self._blocks: list[Block] = []
        self._came: deque[Found] = deque()

    def count(self, queue: str) -> int | None:
        """How many messages of the queue nobody has taken; None if there is no such queue."""
        try:
            return int(self._questions.queue_declare(queue, passive=True).message_count)
        except NotFound:  # py-amqp has opened the channel again
            return None

    def purge(self, queue: str) -> int:
        """Delete what nobody has taken from a queue; returns how many messages there were."""
        try:
            return int(self._questions.queue_purge(queue))
        except NotFound:
            return 0

    def read(self, queue: str) -> Iterator[Found]:
        """The messages that are in the queue now."""
        left = self.count(queue) or 0
        size = min(LARGEST_BLOCK, max(BLOCK, left // CHANNELS + 1))
        while left > 0:
            wanted = min(size, left)
            came = 0
            for found in self._consume(queue, wanted):
                came += 1
                yield found
            if came < wanted:
                return
            left -= came

    def put_back(self) -> None:
        """Have the broker put back what was read and not deleted."""
        blocks, self._blocks = self._blocks, []
        for block in blocks:
            block.channel.basic_qos(0, 1, False)  # for its reply: then all acks have arrived
        if blocks:
            time.sleep(CLOSE_PAUSE)
        for block in blocks:
            key = _sink_key(block.channel)  # a closed channel has no number
            block.channel.close()
            del self._connection.sinks[key]
        self._came.clear()

    def _consume(self, queue: str, wanted: int) -> Iterator[Found]:
        """Up to ``wanted`` messages, over a new channel."""
        block = Block(self._connection.channel())
        self._blocks.append(block)
        channel, came = block.channel, self._came
        reads = True

        def take(tag: int, redelivered: bool, route: bytes, properties: bytes, body: bytes) -> None:
            if reads:  # else the caller has found what it looked for, and the rest is put back
                came.append(Found(block, tag, route, Received(self._decode, properties, body)))

        self._connection.sinks[_sink_key(channel)] = take
        channel.basic_qos(0, wanted, False)
        channel.basic_consume(queue, CONSUMER)
        heard_at = time.monotonic()
        try:
            while wanted > 0:
                if came:
                    wanted -= 1
                    yield came.popleft()
                    heard_at = time.monotonic()
                elif not self._wait(channel, queue):
                    return
                elif time.monotonic() - heard_at > self._connection.reply_timeout:
                    raise BrokerError(f"queue {queue} has messages, but RabbitMQ does not deliver them")
        finally:
            reads = False

    def _wait(self, channel: Any, queue: str) -> bool:
        """Wait a moment for messages. Returns False if there are no more."""
        try:
            self._connection.drain_events(timeout=SILENCE)
        except TimeoutError:
            if not self.count(queue):
                channel.basic_qos(0, 1, False)  # what was on its way comes before its reply
                return bool(self._came)
        return True


def _sink_key(channel: Any) -> tuple[int, bytes]:
    return channel.channel_id, CONSUMER.encode()
