"""Takes messages off a queue of RabbitMQ for a moment, since it shows one only by delivering it.

They go back to their places, marked as redelivered. Meanwhile nobody else sees or counts them.

The rule this file keeps: it touches no queue that is not proved to be a classic one. A quorum queue counts each
delivery, and from RabbitMQ 4 on drops a message at the 21st, so equal calls could cost the task that they stand for.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any

from amqp.exceptions import ChannelError, NotFound

from greenworker.base.records import record
from greenworker.base.threads import Pacer
from greenworker.broker.amqp.browse import Browser
from greenworker.broker.amqp.channel import UNREADABLE
from greenworker.broker.amqp.connection import Connection
from greenworker.broker.amqp.declare import queue_arguments
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError

ONE_BY_ONE = 100  # messages, after which the others may be consumed: that is ten times as fast, and takes thousands
SMALL_BYTES = 16_384  # what the first ones may have on average for that


@record
class Waiting:
    """How many ``messages`` of a queue nobody has, and how many ``consumers`` there are."""

    messages: int = 0
    consumers: int = 0


@record
class Shown:
    """A message that waits.

    ``is_fresh``: it has been on the queue since its ``timestamp``; it was not held back, or with a worker.
    ``behind``: how many more there are, if that is known.
    """

    task_id: str
    timestamp: float | None
    size: int
    is_fresh: bool = False
    behind: int = 0


class Peeker:
    """Used by one caller at a time. After any error but a ChannelError, the connection must be closed."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._questions = connection.channel()  # of its own, since a missing queue closes it
        self._browser = Browser(connection)

    def waiting(self, queue: str) -> Waiting:
        """Nothing waits if there is no such queue."""
        try:
            found = self._questions.queue_declare(queue, passive=True)
        except NotFound:  # py-amqp has opened the channel again
            return Waiting()
        return Waiting(int(found.message_count), int(found.consumer_count))

    @contextmanager
    def showing(self, queue: QueueSpec, *, may_consume: bool) -> Iterator[Iterator[Shown]]:
        """The messages of a queue that exists, in order. They are back when the block has ended.

        Raises ChannelError if it is of another type, has other arguments, or our user may not read it.
        """
        channel = self._connection.channel()
        channel.auto_decode = False
        # AMQP tells nobody a queue's type, but a declaration with another is refused.
        arguments = {**queue_arguments(queue), "x-queue-type": "classic"}
        try:
            channel.queue_declare(queue.name, durable=queue.durable, auto_delete=queue.auto_delete, arguments=arguments)
            with closing(self._messages(channel, queue.name, may_consume)) as messages:
                yield messages
        except ChannelError:  # py-amqp has opened the channel again
            self._put_back(channel)
            raise
        self._put_back(channel)

    def _put_back(self, channel: Any) -> None:
        self._browser.put_back()
        channel.close()  # when RabbitMQ answers, the messages are back

    def _messages(self, channel: Any, queue: str, may_consume: bool) -> Generator[Shown, None, None]:
        size = 0
        for count, shown in enumerate(_fetched(channel, queue), 1):
            yield shown
            size += shown.size
            if may_consume and count == ONE_BY_ONE and size <= count * SMALL_BYTES:
                yield from self._consumed(queue)
                return

    def _consumed(self, queue: str) -> Iterator[Shown]:
        pacer = Pacer()
        for found in self._browser.read(queue):
            envelope = found.content.read()
            task_id = _id_in(envelope.headers, envelope.properties)
            yield Shown(task_id, envelope.properties.get("timestamp"), found.content.size)
            pacer.step()


def _fetched(channel: Any, queue: str) -> Iterator[Shown]:
    try:
        while (message := channel.basic_get(queue)) is not None:
            headers, told = message.headers or {}, message.delivery_info
            is_fresh = not (told["redelivered"] or headers.get("eta") or "x-death" in headers)
            task_id, timestamp = _id_in(headers, message.properties), message.properties.get("timestamp")
            yield Shown(task_id, timestamp, len(message.body), is_fresh, told["message_count"])
    except UNREADABLE as exc:
        raise BrokerError(f"queue {queue!r} has a message whose properties cannot be read: {exc!r}") from exc


def _id_in(headers: Mapping[str, Any], properties: Mapping[str, Any]) -> str:
    return str(headers.get("id") or properties.get("correlation_id"))  # protocol 1 has no headers
