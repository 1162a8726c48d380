"""Stores revoked tasks in durable RabbitMQ queues, which are read without being emptied.

A reader consumes all messages. If there are several, it compacts them into one in a transaction, so the queue stays
short no matter how many revokes are added. It then closes the connection, and RabbitMQ requeues whatever was not acked.
While one worker reads, others would find the queue empty, so readers take a lock: an exclusive queue, which RabbitMQ
deletes when its owner's connection closes.

Rejected alternatives: a stream allows concurrent readers, but needs RabbitMQ 3.9 and is bounded in segments, not in
tasks. A fanout exchange with one queue per worker stores nothing for a worker that starts for the first time.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

import amqp
from amqp.exceptions import AMQPError, NotFound, ResourceLocked

from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.amqp.publisher import AmqpPublisherConnection
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.task_stores import MAX_REVOKES, REVOKED, RevokedTasks
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

QUEUE = QueueSpec("greenworker.revoked", arguments={"x-max-length": 10_000}, internal=True)
LOCK_RETRY_DELAY = 0.02  # seconds between attempts to acquire the lock
HEARTBEAT = 10.0  # seconds; a stalled reader loses the lock after two heartbeats


def topic_queue(topic: str) -> QueueSpec:
    """Return the queue that holds the entries of ``topic``."""
    return replace(QUEUE, name=f"greenworker.{topic}")


class AmqpRevokes:
    """The RevokeStore (broker/task_stores.py) for a failover list of AMQP URLs."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, topic: str = REVOKED) -> None:
        self._urls = urls
        self._connecting = connecting
        self._queue = topic_queue(topic)

    def add(self, revokes: RevokedTasks, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        envelope = Envelope(_encode(revokes), "application/json", "utf-8", {}, {})
        connection = AmqpPublisherConnection(self._urls, self._connecting, deadline)
        try:
            connection.publish([Outgoing(envelope, self._queue.name, queue=self._queue)], deadline)
        except (AMQPError, OSError) as exc:
            raise BrokerError(f"queue {self._queue.name}: {exc}") from exc
        finally:
            connection.drop()

    def read(self, timeout: float, remove: Collection[str] = ()) -> RevokedTasks:
        """See RevokeStore. Also delete the ids in ``remove``, if RabbitMQ accepts messages."""
        deadline = time.monotonic() + timeout
        connecting = replace(self._connecting, heartbeat=HEARTBEAT)
        connection: AmqpConnection = open_first(self._urls, connecting, deadline, open_amqp).connection
        connection.reply_timeout = max(0.1, deadline - time.monotonic())
        try:
            connection.channel().queue_declare(self._queue.name, passive=True)
            lock_queue(connection, self._queue.name, deadline)
            return _read(connection, self._queue.name, deadline, remove)
        except NotFound:
            return RevokedTasks()  # nothing has ever been revoked
        except (AMQPError, OSError) as exc:
            raise BrokerError(f"queue {self._queue.name}: {exc}") from exc
        finally:
            connection.close_gracefully()  # RabbitMQ requeues the messages before it deletes the lock


def lock_queue(connection: AmqpConnection, queue: str, deadline: float) -> None:
    """Acquire the lock, which ``connection`` holds until it closes. Raise BrokerError at the monotonic ``deadline``."""
    channel = connection.channel()
    while True:
        try:
            channel.queue_declare(f"{queue}.lock", exclusive=True)
            return
        except ResourceLocked:
            if time.monotonic() > deadline:
                raise BrokerError(f"queue {queue}: timed out waiting for another client to finish reading it") from None
            time.sleep(LOCK_RETRY_DELAY)


def _consume_all(channel: Any, queue: str, deadline: float) -> list[Any]:
    """Return the messages of a queue whose lock the caller holds, without acking them."""
    count = channel.queue_declare(queue, passive=True).message_count
    messages: list[Any] = []
    if count:
        channel.basic_consume(queue, callback=messages.append)
    while len(messages) < count:
        channel.connection.drain_events(timeout=max(0.1, deadline - time.monotonic()))
    return messages


def _read(connection: AmqpConnection, queue: str, deadline: float, remove: Collection[str]) -> RevokedTasks:
    channel = connection.channel()
    channel.tx_select()
    messages = _consume_all(channel, queue, deadline)
    last = messages[-1].delivery_tag if messages else None  # later messages are left alone
    contents = [_decode(message, queue) for message in messages]
    ids = tuple(each for each in _newest(contents, "ids") if each not in remove)
    revokes = RevokedTasks(ids, _newest(contents, "stamps"))
    if len(contents) > 1 or (contents and remove):
        try:
            _compact(channel, queue, revokes, last)
        except (AMQPError, OSError) as exc:  # RabbitMQ is not accepting messages: leave the queue as it is
            logger.debug("Cannot compact the messages of %s: %s", queue, exc)
    return revokes


def _compact(channel: Any, queue: str, revokes: RevokedTasks, last: Any) -> None:
    properties = {"content_type": "application/json", "content_encoding": "utf-8", "delivery_mode": 2}
    channel.basic_publish(amqp.Message(_encode(revokes), **properties), "", queue)
    channel.basic_ack(last, multiple=True)
    channel.tx_commit()


def _newest(contents: Sequence[RevokedTasks], kind: str) -> tuple[str, ...]:
    """Return the newest MAX_REVOKES distinct ids or stamps (``kind``) from all messages, oldest first."""
    newest_first = dict.fromkeys(name for each in reversed(contents) for name in reversed(getattr(each, kind)))
    return tuple(newest_first)[:MAX_REVOKES][::-1]


def _encode(revokes: RevokedTasks) -> str:
    return json.dumps({"ids": list(revokes.ids), "stamps": list(revokes.stamps)})


def _decode(message: Any, queue: str) -> RevokedTasks:
    try:
        content = json.loads(message.body)
        return RevokedTasks([str(each) for each in content["ids"]], [str(each) for each in content["stamps"]])
    except (ValueError, KeyError, TypeError) as exc:
        logger.warning("Skipping a message in queue %s that is not from greenworker: %r", queue, exc)
        return RevokedTasks()
