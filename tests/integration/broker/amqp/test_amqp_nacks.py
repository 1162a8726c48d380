"""A nacked message is sent again while its quorum queue starts, but a full queue refuses it without a delay."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from greenworker.broker.amqp import publisher as module
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.errors import RefusedError
from tests.support.broker.amqp_scenes import envelope, open_publisher, publish
from tests.support.broker.sources import PumpedSource

QUORUM = QueueSpec("q", type="quorum")


class Time:
    """Stands in for the publisher's ``time``. It passes only in ``sleep``, which also calls ``on_sleep``."""

    def __init__(self, now):
        self.began, self.slept, self.on_sleep = now, 0.0, lambda: None

    def monotonic(self):
        return self.began + self.slept

    def sleep(self, seconds):
        self.slept += seconds
        self.on_sleep()


@pytest.fixture
def publisher(rabbitmq_url):
    with closing(open_publisher(rabbitmq_url, timeout=60.0)) as publisher:
        yield publisher


@pytest.fixture
def clock(monkeypatch):
    clock = Time(module.time.monotonic())
    monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.fixture
def start_queue(rabbitmq, rabbitmq_url):
    """Leave QUORUM as it is during its creation: declared, but without a process. Return a function that starts it."""
    publish(rabbitmq_url, QUORUM, [])
    server = f"{{'{rabbitmq_url.rpartition('/')[2]}_q', node()}}"
    rabbitmq.evaluate(f"ok = ra:stop_server(quorum_queues, {server}).")

    def start():
        rabbitmq.evaluate(
            f"ra:restart_server(quorum_queues, {server}), {{ok, _, _}} = ra:members({server}, 20000), ok."
        )

    yield start
    start()


def received(url, queue):
    with closing(PumpedSource(url, [queue], 100)) as consumer:
        consumer.pump_until(lambda: consumer.got)
        consumer.pump_for(0.1)
        return consumer.numbers


def test_message_waits_for_its_queue_to_start(rabbitmq_url, publisher, start_queue, clock):
    clock.on_sleep = start_queue
    publisher.publish([Outgoing(envelope(1), "q", queue=QUORUM)])
    assert clock.slept > 0
    assert received(rabbitmq_url, QUORUM) == [1]


def test_queue_that_does_not_start_refuses_the_message(publisher, start_queue, clock):
    message = Outgoing(envelope(1), "q", queue=QUORUM)
    with pytest.raises(RefusedError, match="without a leader") as caught:
        publisher.publish([message])
    assert (caught.value.unpublished, caught.value.temporary) == ([message], True)
    assert clock.slept == pytest.approx(module.QUEUE_START_TIMEOUT, abs=2 * module.RETRY_DELAY)


def test_full_queue_refuses_without_a_delay(publisher, clock):
    queue = QueueSpec("q", arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    messages = [Outgoing(envelope(number), "q", queue=queue) for number in (1, 2)]
    with pytest.raises(RefusedError, match="is its queue full") as caught:
        publisher.publish(messages)
    assert (caught.value.unpublished, clock.slept) == (messages[1:], 0)


def test_other_queues_of_an_exchange_get_no_second_copy(rabbitmq_url, publisher):
    queue = QueueSpec("q", exchange="orders", routing_key="new")
    publish(
        rabbitmq_url, replace(queue, name="full", arguments={"x-max-length": 0, "x-overflow": "reject-publish"}), []
    )
    with pytest.raises(RefusedError):
        publisher.publish([Outgoing(envelope(1), "new", "orders", queue)])
    assert received(rabbitmq_url, queue) == [1]
