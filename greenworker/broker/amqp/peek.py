"""Looks for a task in a queue of RabbitMQ, which shows a message only by delivering it.

The messages are fetched one by one, as few as need be, and go back to their places when the channel is closed. They are
marked as redelivered then.

The rule this file keeps: it touches no queue that is not proved to be a classic one. A quorum queue counts each
delivery, and from RabbitMQ 4 on drops a message at the 21st, so equal calls could cost the task that they stand for.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

from amqp.exceptions import ChannelError, NotFound

from greenworker.broker.amqp.channel import UNREADABLE
from greenworker.broker.amqp.connection import Connection
from greenworker.broker.amqp.declare import queue_arguments
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import PEEKED, SEARCHED, SEARCHED_BYTES, Miss, is_younger
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)


class Peeker:
    """Used by one caller at a time. After py-amqp's errors and OSError, the connection must be closed."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._questions = connection.channel()  # of its own, since a missing queue closes it
        self._refused: set[str] = set()  # queues; RabbitMQ logs an error each time

    def count(self, queue: str) -> int:
        """How many messages of ``queue`` nobody has; 0 if there is no such queue."""
        try:
            return int(self._questions.queue_declare(queue, passive=True).message_count)
        except NotFound:  # py-amqp has opened the channel again
            return 0

    def look(self, queue: QueueSpec, task_id: str, sent_at: float) -> Miss | None:
        """See broker/publisher.Peek. Also raises BrokerError, after which the connection must be closed, too."""
        waiting = self.count(queue.name)
        if not waiting or queue.type != "classic" or not queue.declare or queue.private or queue.name in self._refused:
            return None if waiting else Miss(frozenset())
        channel = self._connection.channel()
        try:
            miss = _search(_messages(channel, queue), queue, waiting, task_id, sent_at)
        except ChannelError as exc:  # it is of another type, has other arguments, or our user may not read it
            logger.info("Queue %s cannot be looked into for unique tasks that others have deleted: %s", queue.name, exc)
            self._refused.add(queue.name)
            miss = None
        except UNREADABLE as exc:
            raise BrokerError(f"queue {queue.name!r} has a message whose properties cannot be read: {exc!r}") from exc
        channel.close()  # when RabbitMQ answers, the messages are back
        return miss


def _messages(channel: Any, queue: QueueSpec) -> Iterator[Any]:
    """Those that wait, in order. AMQP tells nobody a queue's type, but a declaration with another is refused."""
    arguments = {**queue_arguments(queue), "x-queue-type": "classic"}
    channel.queue_declare(queue.name, durable=queue.durable, auto_delete=queue.auto_delete, arguments=arguments)
    channel.auto_decode = False
    while (message := channel.basic_get(queue.name)) is not None:
        yield message


def _search(messages: Iterator[Any], queue: QueueSpec, waiting: int, task_id: str, sent_at: float) -> Miss | None:
    is_in_order = queue.max_priority is None
    if waiting >= PEEKED and not is_in_order:
        return None
    size, ids = 0, set[str]()
    for number, message in enumerate(messages, 1):
        size += len(message.body)
        ids.add(str((message.headers or {}).get("id")))
        if task_id in ids:
            return None
        if waiting >= SEARCHED and is_in_order:  # too many to take them all, if their times can tell
            timestamp = message.properties.get("timestamp")
            if is_younger(timestamp, sent_at):
                return Miss(timestamp=timestamp if number == 1 else None)
            if waiting >= PEEKED or (timestamp is not None and is_younger(sent_at - 1, timestamp)):  # whole seconds
                return None
        if number == PEEKED or size > SEARCHED_BYTES:
            return None
    return Miss(frozenset(ids))
