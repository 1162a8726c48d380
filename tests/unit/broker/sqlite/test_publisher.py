"""The embedded broker's publisher: replacing deliveries, exchanges, concurrent threads, missing queues."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.source import SourceOptions
from greenworker.broker.sqlite.publisher import SqlitePublisher
from greenworker.broker.sqlite.store import CHUNK
from greenworker.errors import PublishError
from tests.support.broker.queue_file import Consumer, count, envelope, outgoing, publish


def replacement(delivery: object, message: Outgoing) -> Replacement:
    return Replacement(delivery, message)  # type: ignore[arg-type]


def test_replace_is_atomic(path: Path, consumer: Consumer) -> None:
    publish(path, outgoing("first try"))
    (delivery,) = consumer.take(1)
    publisher = SqlitePublisher(path)
    publisher.replace([replacement(delivery, outgoing("second try", delay=0.2))])
    assert delivery.settled is Settlement.REPLACED
    assert count(path) == count(path, "visible_at IS NOT NULL") == 1
    consumer.source.pump(0.0)
    assert consumer.source.unsettled == 0
    assert consumer.take(1)[0].envelope.body == "second try"
    publisher.close()


def test_failed_replace_leaves_delivery_unsettled(path: Path, consumer: Consumer) -> None:
    publish(path, outgoing())
    (delivery,) = consumer.take(1)
    publisher = SqlitePublisher(path)
    with pytest.raises(PublishError):
        publisher.replace([replacement(delivery, Outgoing(envelope(), "no such queue"))])
    assert delivery.settled is None
    delivery.ack()
    consumer.source.flush()
    assert count(path) == 0
    publisher.close()


def test_committed_chunks_are_not_reported_as_unpublished(path: Path) -> None:
    consumer, publisher, total = Consumer(path, prefetch=500), SqlitePublisher(path), 2 * CHUNK
    publish(path, *[outgoing(str(number)) for number in range(total)])
    deliveries = consumer.take(total)
    refused = Outgoing(envelope(), "no such queue")
    replacements = [replacement(delivery, outgoing("second", delay=60.0)) for delivery in deliveries[:-1]]
    with pytest.raises(PublishError) as caught:
        publisher.replace([*replacements, replacement(deliveries[-1], refused)])
    assert list(caught.value.unpublished or ()) == [*[each.outgoing for each in replacements[CHUNK:]], refused]
    assert [delivery.settled for delivery in deliveries] == [Settlement.REPLACED] * CHUNK + [None] * CHUNK
    with pytest.raises(PublishError) as caught:
        publisher.publish([*[outgoing("third")] * CHUNK, refused])
    assert caught.value.unpublished == [refused]
    assert count(path) == total + CHUNK
    publisher.close()
    consumer.close()


def test_delivery_taken_over_by_another_consumer_is_not_replaced(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    stuck = Consumer(path, options=SourceOptions(lease_timeout=0.2))
    publish(path, outgoing("original"))
    (delivery,) = stuck.take(1)
    other = Consumer(path)
    other.take(1)
    publisher = SqlitePublisher(path)
    with caplog.at_level(logging.WARNING):
        publisher.replace([replacement(delivery, outgoing("twice"))])
    assert "another consumer has it" in caplog.text
    assert count(path) == 1
    stuck.source.pump(0.0)
    assert stuck.source.unsettled == 0, "it takes room here for ever"
    publisher.close()
    stuck.close()
    other.close()


def test_a_settled_delivery_is_not_replaced(path: Path, consumer: Consumer) -> None:
    publish(path, outgoing())
    (delivery,) = consumer.take(1)
    delivery.requeue()
    publisher = SqlitePublisher(path)
    publisher.replace([replacement(delivery, outgoing("second"))])
    assert consumer.take(1)[0].envelope.body == "[]"
    assert count(path) == 1
    publisher.close()


def test_missing_queue_error_lists_existing_queues(path: Path, consumer: Consumer) -> None:
    publisher = SqlitePublisher(path)
    with pytest.raises(PublishError, match=r"'selery'.*celery"):
        publisher.publish([Outgoing(envelope(), "selery")])
    publisher.close()


def test_exchanges_route_by_type(path: Path) -> None:
    specs = [
        QueueSpec("d1", exchange="direct", routing_key="red"),
        QueueSpec("d2", exchange="direct", routing_key="blue"),
        QueueSpec("t1", exchange="topic", exchange_type="topic", routing_key="a.*"),
        QueueSpec("t2", exchange="topic", exchange_type="topic", routing_key="#"),
        QueueSpec("f1", exchange="fanout", exchange_type="fanout"),
        QueueSpec("f2", exchange="fanout", exchange_type="fanout"),
    ]
    consumer = Consumer(path, specs)
    publisher = SqlitePublisher(path)

    def reached(exchange: str, routing_key: str) -> list[str]:
        publisher.publish([Outgoing(envelope(), routing_key, exchange)])
        consumer.settle_down()
        queues = sorted(delivery.queue for delivery in consumer.got)
        assert {(delivery.exchange, delivery.routing_key) for delivery in consumer.got} == {(exchange, routing_key)}
        consumer.got.clear()
        return queues

    assert reached("direct", "red") == ["d1"]
    assert reached("topic", "a.b") == ["t1", "t2"]
    assert reached("topic", "x") == ["t2"]
    assert reached("fanout", "whatever") == ["f1", "f2"]
    with pytest.raises(PublishError):
        publisher.publish([Outgoing(envelope(), "green", "direct")])
    publisher.close()
    consumer.close()
