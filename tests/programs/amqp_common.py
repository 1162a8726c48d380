"""Helpers and state shared by the programs that use RabbitMQ. Their first argument is its URL."""

import sys

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BrokerError, PublishError
from tests.support.broker.amqp_scenes import envelope, number_of, open_source, pump_quiet, pump_until
from tests.support.patched import POOL

URL = sys.argv[1]
got = []
queue = QueueSpec("q")


def refusal(*args, **connecting):
    """Return the error of a connection attempt that must fail."""
    try:
        open_source(POOL, *args, got.append, **connecting)
    except BrokerError as exc:
        return exc
    raise AssertionError("it connected")


def outgoing(*numbers, queue=queue, **fields):
    return [Outgoing(envelope(number), "q", queue=queue, **fields) for number in numbers]


def failure(publisher, messages, **kwargs):
    """Return the error message of a publish that must fail."""
    try:
        publisher.publish(messages, **kwargs)
    except PublishError as exc:
        return str(exc)
    raise AssertionError("published")


def fetch(url, count, prefetch=10_000):
    """Consume and ack the messages on ``queue``, and return their numbers."""
    source = open_source(POOL, url, got.append)
    source.start([queue], prefetch)
    pump_until(source, lambda: len(got) >= count)
    pump_quiet(source, 0.2)
    for delivery in got:
        delivery.ack()
    source.close()
    return sorted(map(number_of, got))
