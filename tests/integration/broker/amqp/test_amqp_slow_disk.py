"""A source that closes gives a quorum queue the time to store its last acks."""

from __future__ import annotations

from contextlib import closing

import pytest

from greenworker.broker.delivery import QueueSpec
from tests.support.broker.amqp_scenes import publish
from tests.support.broker.sources import PumpedSource

STALL_DISK = "sys:suspend(ra_log_wal), timer:apply_after(250, sys, resume, [ra_log_wal]), ok."


@pytest.mark.full
def test_acks_before_a_close_survive_a_slow_disk(rabbitmq, rabbitmq_url):
    queue = QueueSpec("q", type="quorum")
    publish(rabbitmq_url, queue, range(200))
    with closing(PumpedSource(rabbitmq_url, [queue], 1_000)) as consumer:
        deliveries = consumer.take(200)
        consumer.source.stop()
        rabbitmq.evaluate(STALL_DISK)
        for delivery in deliveries[1::2]:  # with gaps, so that each needs its own ack
            delivery.ack()
    with closing(PumpedSource(rabbitmq_url, [queue], 1_000)) as consumer:
        consumer.pump_until(lambda: set(consumer.numbers) >= set(range(0, 200, 2)))
        consumer.pump_for(0.2)
        assert sorted(consumer.numbers) == list(range(0, 200, 2))
