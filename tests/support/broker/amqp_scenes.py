"""Helpers for AMQP test programs: sources, publishers, messages and pumping."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from greenworker.broker.amqp.declare import declare
from greenworker.broker.amqp.publisher import AmqpPublisher
from greenworker.broker.amqp.source import AmqpSource
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
from greenworker.broker.drivers import make_source, open_any
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.broker.source import SourceOptions
from greenworker.green.backends import get_backend
from tests.support.polling import wait_until

DEADLINE = 30.0


def envelope(number: int, **properties: Any) -> Envelope:
    """Return a Celery protocol 2 message with ``number`` as its id and only argument."""
    return Envelope(
        body=json.dumps([[number], {}, {"callbacks": None, "errbacks": None, "chain": None, "chord": None}]).encode(),
        content_type="application/json",
        content_encoding="utf-8",
        headers={"id": str(number), "task": "shop.add", "retries": 0, "lang": "py", "eta": None},
        properties={"correlation_id": str(number), "priority": 0, "delivery_mode": 2, **properties},
    )


def number_of(delivery: Delivery) -> int:
    """Return the number that was passed to ``envelope``."""
    return int(delivery.envelope.headers["id"])


def open_publisher(*urls: str, timeout: float = 10.0, connections: int = 4, **connecting: Any) -> AmqpPublisher:
    """Return a publisher for the given RabbitMQ URLs."""
    return AmqpPublisher(urls, ConnectionOptions(**connecting), PublisherOptions(timeout, connections))


def publish(url: str, queue: QueueSpec, numbers: Sequence[int], **properties: Any) -> None:
    """Declare ``queue`` and publish numbered messages to it."""
    connection = open_any([url], ConnectionOptions())
    declare(connection.connection, queue)
    connection.release()
    publisher = open_publisher(url)
    for at in range(0, len(numbers), 500):
        publisher.publish(
            [Outgoing(envelope(number, **properties), queue.name, queue=queue) for number in numbers[at : at + 500]]
        )
    publisher.close()


def open_source(
    pool: str, url: str, on_delivery: Callable[[Delivery], None], *, strict_order: bool = False, **connecting: Any
) -> AmqpSource:
    """Return a source that uses the waiter of ``pool``."""
    options = SourceOptions(strict_order=strict_order)
    made = make_source(url, ConnectionOptions(**connecting), on_delivery, get_backend(pool).make_waiter(), options)
    assert isinstance(made, AmqpSource)
    return made


def pump_until(source: AmqpSource, condition: Callable[[], bool], timeout: float = DEADLINE) -> None:
    """Pump ``source`` until ``condition`` holds."""
    wait_until(condition, timeout, step=lambda: source.pump(0.2))


def pump_quiet(source: AmqpSource, seconds: float) -> None:
    """Pump for ``seconds``, during which no delivery is expected."""
    deadline = time.monotonic() + seconds
    while (left := deadline - time.monotonic()) > 0:
        source.pump(left)


def in_background(call: Callable[[], object]) -> threading.Thread:
    """Run ``call`` in a thread, which is green if the process is patched."""
    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    return thread
