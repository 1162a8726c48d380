"""A new consumer starts with an empty window. Repeated changes must not pull a backlog into the worker that way."""

from __future__ import annotations

from contextlib import closing

import pytest

from greenworker.broker.amqp.source import AmqpSource
from greenworker.broker.delivery import Delivery, QueueSpec
from tests.support.broker.amqp_scenes import number_of, open_source, publish, pump_until

PREFETCH = 20
BACKLOG = 600
ROUNDS = 10
OTHER = QueueSpec("other", weight=2)  # different weights need windows, on any version of RabbitMQ
QUEUES = {
    "classic": QueueSpec("q"),
    "quorum": QueueSpec("q", type="quorum"),
    "single_consumer": QueueSpec("q", arguments={"x-single-active-consumer": True}),
}


def count_taken(source: AmqpSource) -> int:
    """Return how many messages of the backlog the broker has delivered."""
    with source.connection.channel() as channel:
        return BACKLOG - channel.queue_declare("q", passive=True).message_count


def check_all_arrive_once(source: AmqpSource, got: list[Delivery]) -> None:
    numbers = []

    def ack() -> bool:
        while got:
            delivery = got.pop()
            numbers.append(number_of(delivery))
            delivery.ack()
        return len(numbers) >= BACKLOG

    pump_until(source, ack)
    assert sorted(numbers) == list(range(BACKLOG))


@pytest.mark.parametrize("kind", QUEUES)
@pytest.mark.parametrize("change", ["other_queue", "more_queues", "prefetch", "pause"])
def test_backlog_stays_on_broker(change: str, kind: str, rabbitmq_url: str) -> None:
    queue = QUEUES[kind]
    publish(rabbitmq_url, queue, range(BACKLOG))
    got: list[Delivery] = []
    with closing(open_source("threads", rabbitmq_url, got.append)) as source:
        source.start([queue, OTHER] if change == "prefetch" else [queue], PREFETCH)
        pump_until(source, lambda: len(got) == PREFETCH)
        for number in range(ROUNDS):
            if change == "other_queue":
                source.add_queue(OTHER)
                source.cancel_queue(OTHER.name)
            elif change == "more_queues":
                source.add_queue(QueueSpec(f"other{number}", weight=2))
            elif change == "prefetch":
                source.set_prefetch(PREFETCH - number % 2)
            else:
                source.cancel_queue(queue.name)
                source.add_queue(queue)
            source.pump(0)
            count_taken(source)  # a round trip, to receive what is in transit
        pump_until(source, lambda: count_taken(source) <= 4 * PREFETCH, timeout=10)  # requeues take a moment
        check_all_arrive_once(source, got)


@pytest.mark.parametrize("kind", ["classic", "single_consumer"])
def test_postponed_change_follows_once_messages_are_settled(kind: str, rabbitmq_url: str) -> None:
    publish(rabbitmq_url, QUEUES[kind], range(BACKLOG))
    got: list[Delivery] = []
    with closing(open_source("threads", rabbitmq_url, got.append, strict_order=True)) as source:
        source.start([QUEUES[kind]], PREFETCH)
        pump_until(source, lambda: len(got) == PREFETCH)
        (channel,) = source._channels
        for prefetch in 10, 5:
            source.set_prefetch(prefetch)
            source.pump(0)
        assert channel.window("q") == 10
        for delivery in got:
            delivery.ack()
        pump_until(source, lambda: channel.window("q") == 5)
