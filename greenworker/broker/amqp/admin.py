"""Reading dead letters and purging queues on RabbitMQ. Both browse queues, which means having messages delivered.

Browsed messages are received but not acked, so they are invisible to other clients until ``Browser.release`` is called.
A classic queue then restores their order, but a quorum queue does not. Quorum queues also count each delivery, which is
why dead-letter queues are declared without a delivery limit.

Fetching 110,000 messages one at a time takes half a minute, so they are consumed instead. Each block of messages gets
its own channel, because RabbitMQ scans all of a channel's unacked messages for every ack.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import logging
import math
import time
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from amqp.exceptions import AccessRefused, AMQPError, NotFound, ResourceLocked

from greenworker.base.records import record
from greenworker.broker.amqp.channel import AmqpRawMessage
from greenworker.broker.amqp.codec import PropertyDecoder
from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.broker.amqp.declare import is_missing
from greenworker.broker.amqp.delays import MAX_LEVEL, copies_of, level_name, relay_of, relay_suffix, routing_suffix
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.amqp.publisher import AmqpPublisher
from greenworker.broker.amqp.task_stores import lock_queue
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.dead_letters import DeadLetter
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.broker.purger import Matches, QueueUnavailableError
from greenworker.errors import BrokerError, PublishError
from greenworker.protocol.message import BROKER_HEADERS, as_sent
from greenworker.protocol.redelivery import RESUMED, RETURNED, mark_returned

logger = logging.getLogger(__name__)

BLOCK_SIZE = 2_000  # messages per channel, unless that would take more than MAX_CHANNELS
MAX_CHANNELS = 1_000
MAX_BLOCK_SIZE = 65_535  # basic.qos has a 16-bit count
IDLE_TIMEOUT = 0.1  # seconds without a message before we ask the broker whether there are more
CONSUMER_TAG = "browser"
PURGE_FAILED = "RabbitMQ did not finish the purge"
REPUBLISH_BATCH = 250  # messages; this many may exist twice if the process is killed before it has acked them
MAX_REMEMBERED = 50_000  # messages among which a duplicate is recognized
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
    redelivered: bool

    def envelope(self) -> Envelope:
        """Return the message, ready to be republished."""
        envelope = as_sent(self.content.read())
        return mark_returned(envelope) if self.redelivered else envelope

    @property
    def routing_key(self) -> str:
        """The routing key that the message was delivered with."""
        return self.route[2 + self.route[0] :].decode("utf-8", "replace")


class Browser:
    """Browses queues on a dedicated connection. Not thread-safe.

    Every method may raise py-amqp's errors or OSError, after which the connection must be closed.
    """

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        # No heartbeats: we would not send any while waiting for the user to answer a prompt.
        options = dataclasses.replace(connecting, heartbeat=0)
        self.connection: AmqpConnection = open_first(urls, options, math.inf, open_amqp).connection
        self._query_channel = self.connection.channel()
        self._decode = PropertyDecoder().decode
        self._blocks: list[MessageBlock] = []
        self._received: deque[BrowsedMessage] = deque()

    def count(self, queue: str) -> int | None:
        """Return the number of ready messages in the queue, or None if it does not exist.

        Raise QueueUnavailableError if its node is down.
        """
        try:
            return int(self._query_channel.queue_declare(queue, passive=True).message_count)
        except NotFound as exc:  # py-amqp has reopened the channel
            if is_missing(exc):
                return None
            problem = f"queue {queue} is unavailable until its RabbitMQ node is back: {exc.reply_text}"
            raise QueueUnavailableError(problem) from exc

    def purge(self, queue: str) -> int:
        """Delete the ready messages of a queue, and return how many there were."""
        try:
            # Purging takes 10 ms even if the queue is empty, because RabbitMQ waits for its disk.
            return int(self._query_channel.queue_purge(queue)) if self.count(queue) else 0
        except NotFound:
            return 0

    def read(self, queue: str) -> Iterator[BrowsedMessage]:
        """Yield the messages that are currently in the queue.

        Ack none until you have finished reading. The broker would refill that block with messages that are not yielded.
        """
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

    def take(self, queue: str, wanted: int) -> list[BrowsedMessage]:
        """Return up to ``wanted`` messages in a block of their own, which the broker does not refill."""
        messages = list(self._consume(queue, wanted))
        self._blocks[-1].channel.basic_cancel(CONSUMER_TAG)
        return messages

    def lock(self, name: str) -> bool:
        """Take a lock until the connection closes. Return False if another client has it."""
        try:
            self._query_channel.queue_declare(f"{name}.lock", exclusive=True)
        except ResourceLocked:
            return False
        return True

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
            del self.connection.sinks[key]
        self._received.clear()

    def _consume(self, queue: str, wanted: int) -> Iterator[BrowsedMessage]:
        """Yield up to ``wanted`` messages from a new channel."""
        block = MessageBlock(self.connection.channel())
        self._blocks.append(block)
        channel, received = block.channel, self._received
        reading = True

        def on_message(tag: int, redelivered: bool, route: bytes, properties: bytes, body: bytes) -> None:
            if reading:  # otherwise the caller has stopped iterating, and the rest is requeued later
                content = AmqpRawMessage(self._decode, properties, body)
                received.append(BrowsedMessage(block, tag, route, content, redelivered))

        self.connection.sinks[_sink_key(channel)] = on_message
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
                elif time.monotonic() - received_at > self.connection.reply_timeout:
                    raise BrokerError(f"queue {queue} has messages, but RabbitMQ does not deliver them")
        finally:
            reading = False

    def _wait(self, channel: Any, queue: str) -> bool:
        """Wait briefly for messages. Return False if there are no more."""
        try:
            self.connection.drain_events(timeout=IDLE_TIMEOUT)
        except TimeoutError:
            if not self.count(queue):
                channel.basic_qos(0, 1, False)  # a round trip: messages in transit arrive before its reply
                return bool(self._received)
        return True


class AmqpDeadQueue:
    """The DeadQueue (broker/dead_letters.py) for RabbitMQ. A dead letter's handle is a BrowsedMessage.

    Dead letters are released as early as possible, and reacquired when they are to be moved. With ``exclusive``,
    readers take turns until ``close``, instead of each seeing only what the others do not hold.
    """

    def __init__(
        self,
        urls: Sequence[str],
        name: str,
        connecting: ConnectionOptions,
        options: PublisherOptions,
        *,
        exclusive: bool = False,
    ) -> None:
        self._name = name
        self._lock_timeout = options.timeout if exclusive else None
        self._error_prefix = f"queue {name}" if exclusive else f"dead letters of {name}"
        self._publisher = AmqpPublisher(urls, connecting, options)
        self._browser = Browser(urls, dataclasses.replace(connecting, reply_timeout=options.timeout))

    def browse(self) -> Iterator[DeadLetter]:
        with _translate_errors(self._error_prefix):
            if self._lock_timeout is not None:
                if self._browser.count(self._name) is None:
                    return
                lock_queue(self._browser.connection, self._name, time.monotonic() + self._lock_timeout)
            for found in self._browser.read(self._name):
                yield DeadLetter(found.content.read(), found)

    def release(self) -> None:
        with _translate_errors(self._error_prefix):
            self._browser.release()

    def reacquire(self, letters: Sequence[DeadLetter]) -> Sequence[DeadLetter]:
        wanted = Counter(_identity(letter.envelope) for letter in letters)
        found = []
        for letter in self.browse() if letters else ():
            identity = _identity(letter.envelope)
            if wanted[identity]:
                wanted[identity] -= 1
                found.append(letter)
                if len(found) == len(letters):
                    break
        return found

    def move(self, letters: Sequence[DeadLetter], successors: Sequence[Outgoing]) -> int:
        try:
            self._publisher.publish(successors)
        except PublishError as exc:  # dead letters whose successors were confirmed must still be removed
            missing = successors if exc.unpublished is None else exc.unpublished
            pairs = zip(letters, successors, strict=True)
            self.drop([letter for letter, successor in pairs if successor not in missing])
            raise
        return self.drop(letters)

    def drop(self, letters: Sequence[DeadLetter]) -> int:
        tags: defaultdict[MessageBlock, list[int]] = defaultdict(list)
        for letter in letters:
            tags[letter.handle.block].append(letter.handle.tag)
        with _translate_errors(self._error_prefix):
            for block, block_tags in tags.items():
                block.ack(sorted(block_tags))
        return len(letters)

    def close(self) -> None:
        self._publisher.close()
        with contextlib.suppress(OSError, AMQPError, BrokerError):  # a lost connection needs no closing
            self._browser.release()
            self._browser.connection.close()


def peek(urls: Sequence[str], connecting: ConnectionOptions, queues: Sequence[str]) -> dict[str, Envelope]:
    """See Driver.peek. It takes only one message of each queue, because RabbitMQ marks those as redelivered."""
    with _translate_errors("reading the first message of side queues"):
        browser = Browser(urls, connecting)
        with contextlib.closing(browser.connection):  # which requeues them
            filled = [queue for queue in queues if browser.count(queue)]
            return {queue: message.content.read() for queue in filled for message in browser.take(queue, 1)}


def _identity(envelope: Envelope) -> tuple[str | bytes, str]:
    """Return a key that stays the same across redeliveries, although RabbitMQ sorts the headers and adds some."""
    headers = {name: value for name, value in envelope.headers.items() if name not in BROKER_HEADERS}
    return envelope.body, json.dumps(headers, sort_keys=True, default=repr)


class AmqpPurger:
    """The Purger (broker/purger.py) for RabbitMQ. It also purges the delay queues, which all queues share."""

    republishes = True  # requeueing would count as a delivery against each message

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, options: PublisherOptions) -> None:
        self._publisher = AmqpPublisher(urls, connecting, options)
        self._browser = Browser(urls, connecting)

    def count(self, queues: Sequence[str]) -> list[int | None]:
        with _translate_errors("cannot count the messages on RabbitMQ"):
            return [self._browser.count(queue) for queue in queues]

    def purge(self, queues: Sequence[str]) -> list[int]:
        with _translate_errors(PURGE_FAILED):
            return [self._browser.purge(queue) for queue in queues]

    def purge_matching(self, queue: str, matches: Matches) -> int:
        def successor(envelope: Envelope) -> Outgoing | None:
            return None if matches(envelope) else Outgoing(envelope, queue)

        with _translate_errors(PURGE_FAILED):
            return sum(taken - published for taken, published in self._republish(queue, successor))

    def move(self, side: str, origin: QueueSpec) -> Iterator[int]:
        """One client at a time does it, which also drops duplicates.

        A worker that is killed between moving a message here and acking it causes a second copy, marked as returned.
        """
        seen: OrderedDict[int, None] = OrderedDict()
        stamp = {RESUMED: repr(time.time())}

        def successor(envelope: Envelope) -> Outgoing | None:
            headers = envelope.headers
            key = hash((str(headers.get("id")), str(headers.get("retries")), envelope.body))
            if RETURNED in headers and key in seen:
                logger.info("Task %r was moved to queue %s twice; dropping the duplicate", headers.get("id"), side)
                return None
            seen[key] = None
            if len(seen) > MAX_REMEMBERED:
                seen.popitem(last=False)
            return Outgoing(dataclasses.replace(envelope, headers={**headers, **stamp}), origin.name, queue=origin)

        with _translate_errors(f"queue {side}"):
            if self._browser.lock(side):
                yield from (published for _, published in self._republish(side, successor))

    def keep(self, queue: QueueSpec) -> None:
        """Use a queue, so that a policy with ``expires`` does not delete it.

        Counting is enough for a classic queue, but a quorum queue must deliver a message. That one is published again,
        because requeueing would count towards a policy's ``delivery-limit``.
        """
        with _translate_errors(f"queue {queue.name}"), contextlib.suppress(QueueUnavailableError):  # it cannot expire
            if self._browser.count(queue.name) and queue.type == "quorum":
                list(self._republish(queue.name, lambda envelope: Outgoing(envelope, queue.name), limit=1))

    def _republish(
        self, queue: str, successor: Callable[[Envelope], Outgoing | None], limit: int | None = None
    ) -> Iterator[tuple[int, int]]:
        """Replace or delete each message that is in the queue now. Yield the numbers taken and published per batch."""
        left = limit or self._browser.count(queue) or 0
        while left > 0 and (batch := self._browser.take(queue, min(left, REPUBLISH_BATCH))):
            left -= len(batch)
            successors = [(each, successor(each.envelope())) for each in batch]
            outgoing = [new for _, new in successors if new is not None]
            unpublished: Sequence[Outgoing] = outgoing
            try:
                self._publisher.publish(outgoing)
                unpublished = ()
            except PublishError as exc:
                unpublished = outgoing if exc.unpublished is None else exc.unpublished
                raise
            finally:
                batch[0].block.ack([each.tag for each, new in successors if new not in unpublished])
                self._browser.release()
            yield len(batch), len(outgoing)

    def purge_delayed(self, queues: Sequence[QueueSpec], matches: Matches | None = None) -> Counter[str]:
        """Scan the levels from highest to lowest, the direction in which messages move.

        Messages for other queues are requeued, and may be late by as long as the scan takes.
        """
        deleted: Counter[str] = Counter()
        # Celery's clients use the queue's own routing key, unless its exchange is direct.
        names = {binding.routing_key: queue.name for queue in queues for binding in queue.bindings}
        names |= {suffix: queue.name for queue in queues for suffix in (queue.name, relay_suffix(queue.name))}
        with _translate_errors(PURGE_FAILED):
            for level in range(MAX_LEVEL, -1, -1):
                if self._browser.count(level_name(level)):
                    deleted += self._purge_level(level_name(level), names, matches)
                    self._browser.release()
            for queue in queues:  # messages that became due while the queue was missing
                deleted[queue.name] += 0 if matches else self._browser.purge(relay_of(queue.name))
            for queue in queues:
                self._purge_copies(copies_of(queue.name), matches)
        return +deleted

    def _purge_copies(self, name: str, matches: Matches | None) -> None:
        with contextlib.suppress(AccessRefused):  # then this user's workers have made no copies
            if matches is None:
                self._browser.purge(name)
                return
            _ack_all([message for message in self._browser.read(name) if matches(message.content.read())])
            self._browser.release()

    def count_delayed(self) -> int:
        with _translate_errors("cannot count the delayed messages"):
            return sum(self._browser.count(level_name(level)) or 0 for level in range(MAX_LEVEL + 1))

    def _purge_level(self, level: str, names: Mapping[str, str], matches: Matches | None) -> Counter[str]:
        """Delete the messages whose final routing key is in ``names``, which maps it to the name of its queue."""
        deleted: Counter[str] = Counter()
        messages = []
        for message in self._browser.read(level):
            name = names.get(routing_suffix(message.routing_key))
            if name and (matches is None or matches(message.content.read())):
                deleted[name] += 1
                messages.append(message)
        _ack_all(messages)
        return deleted

    def close(self) -> None:
        self._publisher.close()
        self._browser.connection.close_nowait()


def _ack_all(messages: Sequence[BrowsedMessage]) -> None:
    """Delete browsed messages, which are in the order in which they were read."""
    for block, of_block in itertools.groupby(messages, key=lambda message: message.block):
        block.ack([message.tag for message in of_block])


@contextlib.contextmanager
def _translate_errors(prefix: str) -> Iterator[None]:
    try:
        yield
    except (OSError, AMQPError) as exc:
        raise BrokerError(f"{prefix}: {type(exc).__name__}: {exc}") from exc


def _sink_key(channel: Any) -> tuple[int, bytes]:
    return channel.channel_id, CONSUMER_TAG.encode()
