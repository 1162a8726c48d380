"""Copies of the messages that are parked on RabbitMQ, from which they can be listed.

The delay queues cannot be read for that. They are quorum queues, which would reorder their messages and count the
deliveries. So each queue has a classic queue of copies, which expire when their originals are due. No task depends on
a copy.

RabbitMQ deletes an expired message only at the head of a queue, so it may count towards the bounds until it is read.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace

from amqp.exceptions import AccessRefused, AMQPError

from greenworker.broker.amqp.admin import Browser
from greenworker.broker.amqp.delays import MAX_DELAY, copies_of
from greenworker.broker.amqp.publisher import AmqpPublisherConnection
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BrokerError

LOCK_TIMEOUT = 0.3  # seconds; ``inspect`` waits for one second by default
LOCK_RETRY_DELAY = 0.05
ARGUMENTS = {
    "x-max-length": 100_000,
    "x-max-length-bytes": 128 * 1024 * 1024,
    # The next three override policies. An expired copy must not reach the project's dead-letter exchange.
    "x-overflow": "drop-head",
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": "greenworker.nowhere",
}


def add_copies(urls: Sequence[str], connecting: ConnectionOptions, parked: Sequence[Outgoing], timeout: float) -> None:
    """See Driver.list_as_parked. It has its own connection, because a refusal closes that."""
    deadline = time.monotonic() + timeout
    copies = [_copy(message) for message in parked]
    connection = AmqpPublisherConnection(urls, connecting, deadline)
    try:
        connection.publish(copies, deadline)
    except (AMQPError, OSError) as exc:
        raise BrokerError(f"queue {copies[0].routing_key}: {exc}") from exc
    finally:
        connection.drop()


def _copy(message: Outgoing) -> Outgoing:
    queue = QueueSpec(copies_of(message.routing_key), arguments=ARGUMENTS, internal=True)
    expiration = str(int(min(message.delay, MAX_DELAY) * 1_000))
    envelope = replace(message.envelope, properties={**message.envelope.properties, "expiration": expiration})
    return Outgoing(envelope, queue.name, queue=queue)


def read_copies(
    urls: Sequence[str], connecting: ConnectionOptions, queues: Sequence[str]
) -> Iterator[tuple[str, Envelope]]:
    """See Driver.read_parked.

    Readers take turns, or each would see only what the others do not hold. One that does not get its turn soon skips
    that queue. All nodes are asked at once, so another one is then listing it.
    """
    try:
        browser = Browser(urls, connecting)
        with closing(browser.connection):  # which requeues the copies, and then releases the locks
            deadline = time.monotonic() + LOCK_TIMEOUT
            for queue in sorted(queues):
                name = copies_of(queue)
                if browser.count(name) is not None and _lock(browser, name, deadline):
                    yield from ((queue, message.content.read()) for message in browser.read(name))
    except AccessRefused:  # then this user's workers have made no copies, and have said so if they tried
        return
    except (AMQPError, OSError) as exc:
        raise BrokerError(f"cannot read the copies of parked tasks: {exc}") from exc


def _lock(browser: Browser, name: str, deadline: float) -> bool:
    while not browser.lock(name):
        if time.monotonic() > deadline:
            return False
        time.sleep(LOCK_RETRY_DELAY)
    return True
