"""The embedded broker's task path: deliveries, settlements, prefetch, order."""

from __future__ import annotations

import threading
import time
from collections import Counter
from pathlib import Path

import pytest

from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.source import SourceOptions
from greenworker.broker.sql.store import QueueDeclaration
from greenworker.broker.sqlite.store import MessageRow, QueueStore
from tests.support.broker.queue_file import QUEUE, Consumer, count, outgoing, publish

# --- deliveries and settlements -----------------------------------------------------------------------------------


def test_acks_are_written_together_with_the_next_claim(path: Path, consumer: Consumer) -> None:
    publish(path, *[outgoing(str(number)) for number in range(250)])
    for delivery in consumer.take(100):
        delivery.ack()
    assert count(path) == 250
    assert len(consumer.take(100)) == 100
    assert count(path) == 150


def test_a_settlement_does_not_wait_for_the_next_delivery(path: Path) -> None:
    rounds = 10
    consumer = Consumer(path, prefetch=1)
    publish(path, *[outgoing()] * rounds)
    started = time.monotonic()
    for _ in range(rounds):
        (delivery,) = consumer.take(1)
        consumer.settle_down()
        threading.Timer(0.02, delivery.ack).start()
        while consumer.source.unsettled and not consumer.got:
            consumer.source.pump(60.0)
    took = time.monotonic() - started
    assert took < rounds * 0.5  # a poll would find each only after about a second
    assert count(path) == 0
    consumer.close()


def test_a_requeue_wakes_other_consumers(path: Path, consumer: Consumer) -> None:
    publish(path, outgoing())
    (delivery,) = consumer.take(1)
    other = Consumer(path)
    other.settle_down()
    consumer.source.stop()
    delivery.requeue()
    consumer.source.flush()
    assert other.waiter.wait(other.source._maintenance.wakeup.fileno(), 5.0)
    assert other.take(1)[0].redelivered
    other.close()


def test_large_bodies_arrive_intact_in_size_limited_batches(path: Path, consumer: Consumer) -> None:
    publish(path, *[outgoing(b"x" * 1_500_000)] * 3)
    consumer.source.pump(0.0)
    assert len(consumer.got) == 2  # 2 MiB a batch
    assert len(consumer.take(3)[2].envelope.body) == 1_500_000


@pytest.mark.parametrize(
    "head",
    [
        '{"properties": {"delivery_info": "text"}}',
        '{"properties": {"delivery_info": ["text"]}}',
        '{"properties": {}, "headers": {"x": {"__type__": "decimal", "__value__": "12,50"}}}',
    ],
)
def test_message_with_unreadable_head_is_delivered_as_malformed(path: Path, consumer: Consumer, head: str) -> None:
    store = QueueStore(path)
    with store.transaction() as tx:
        store.put(tx, [MessageRow(QUEUE.name, 0, head, "body")])
    store.close()
    (delivery,) = consumer.take(1)
    assert delivery.envelope == Envelope("body", None, None, {}, {})
    assert (delivery.exchange, delivery.routing_key) == ("", "")


# --- order --------------------------------------------------------------------------------------------------------


def test_messages_are_ordered_by_priority_then_fifo(path: Path, consumer: Consumer) -> None:
    publish(path, *[outgoing(f"{priority}{name}", priority=priority) for name in "ab" for priority in (0, 9, 5)])
    publish(path, outgoing("none"))
    consumer.settle_down()
    assert consumer.bodies() == ["9a", "9b", "5a", "5b", "0a", "0b", "none"]


@pytest.mark.parametrize("prefetch", [40, 1_000])
def test_deliveries_are_proportional_to_queue_weights(path: Path, prefetch: int) -> None:
    big, small = QueueSpec("big", weight=3), QueueSpec("small", weight=1)
    consumer = Consumer(path, [big, small], prefetch=prefetch)
    publish(path, *[outgoing("b", big)] * 1_000, *[outgoing("s", small)] * 1_000)
    taken: Counter[str] = Counter()
    for _ in range(1_000):
        (delivery,) = consumer.take(1)
        taken[delivery.queue] += 1
        if prefetch < 1_000:
            delivery.ack()
    assert abs(taken["big"] - 750) <= 1
    assert taken.total() == 1_000
    consumer.close()


def test_equal_queues_alternate_and_empty_queue_is_skipped(path: Path) -> None:
    one, two, none = QueueSpec("one"), QueueSpec("two"), QueueSpec("none")
    consumer = Consumer(path, [none, one, two], prefetch=10)
    publish(path, *[outgoing("1", one)] * 20, *[outgoing("2", two)] * 4)
    consumer.settle_down()
    assert Counter(consumer.bodies()) == {"1": 6, "2": 4}
    assert consumer.bodies()[:4].count("1") == 2
    consumer.close()


def test_strict_order_serves_first_queue_regardless_of_second(path: Path) -> None:
    first, second = QueueSpec("first", weight=1), QueueSpec("second", weight=9)
    consumer = Consumer(path, [first, second], prefetch=20, options=SourceOptions(strict_order=True))
    publish(path, *[outgoing("2", second)] * 30, *[outgoing("1", first)] * 15)
    consumer.settle_down()
    assert consumer.bodies() == ["1"] * 15 + ["2"] * 20
    publish(path, *[outgoing("1", first)] * 10)  # the second queue's full window does not limit the first
    consumer.settle_down()
    assert consumer.bodies()[35:] == ["1"] * 5
    consumer.got[0].ack()
    consumer.settle_down()
    assert consumer.bodies()[40:] == ["1"]
    assert consumer.source.unsettled == 40
    consumer.close()


def test_strict_order_skips_later_queues_while_first_has_backlog(path: Path) -> None:
    first, second = QueueSpec("first"), QueueSpec("second")
    consumer = Consumer(path, [first, second], prefetch=10, options=SourceOptions(strict_order=True))
    publish(path, *[outgoing("1", first)] * 30, *[outgoing("2", second)] * 5)
    for _ in range(20):
        consumer.settle_down()
        assert consumer.bodies() == ["1"] * 10
        consumer.got.pop(0).ack()
    consumer.settle_down()
    assert consumer.bodies() == ["1"] * 10  # its last messages, but the window is still full
    consumer.got.pop(0).ack()
    consumer.settle_down()
    assert consumer.bodies() == ["1"] * 9 + ["2"] * 5
    consumer.close()


# --- plans and sizes ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "query",
    [
        "SELECT m.id FROM messages m JOIN contents c ON c.id = m.id WHERE m.queue = 'q' AND m.owner IS NULL"
        " AND m.visible_at IS NULL ORDER BY m.priority DESC, m.id LIMIT 1",
        "SELECT min(visible_at) FROM messages WHERE queue = 'q' AND visible_at IS NOT NULL",
        "SELECT id FROM messages WHERE queue = 'q' AND visible_at IS NOT NULL AND visible_at <= 1 ORDER BY visible_at",
        "SELECT id FROM messages WHERE owner = 1 LIMIT 100",
        "SELECT value, EXISTS (SELECT 1 FROM messages WHERE queue = value AND owner IS NULL AND visible_at IS NULL),"
        " (SELECT min(visible_at) FROM messages WHERE queue = value AND visible_at IS NOT NULL) FROM json_each('[]')",
        "SELECT 1 FROM messages WHERE expires_at IS NOT NULL AND owner IS NULL AND expires_at <= 1",
    ],
)
def test_no_query_on_the_message_path_scans_or_sorts(path: Path, query: str) -> None:
    store = QueueStore(path, create=True)
    plan = [row[3] for row in store.read(f"EXPLAIN QUERY PLAN {query}")]
    store.close()
    assert not [step for step in plan if "TEMP B-TREE" in step or step.startswith("SCAN m")], plan


def test_size_and_purge_cover_only_waiting_messages(path: Path) -> None:
    consumer = Consumer(path, prefetch=10)
    publish(path, *[outgoing()] * 260, *[outgoing(delay=60)] * 5)
    consumer.take(10)
    store = QueueStore(path)
    assert store.size("celery") == 250
    assert store.size("celery", limit=100) == 100
    assert store.purge("celery") == 255
    assert count(path) == 10  # unsettled deliveries are not purged
    store.close()
    consumer.close()


def test_deleting_empty_queue_does_not_scan_other_messages(path: Path) -> None:
    """``max_running`` leaves thousands of empty queues. Cost is measured in hundreds of SQLite VM steps."""
    store = QueueStore(path, create=True)
    steps = []
    with store.transaction() as tx:
        tx.set_progress_handler(lambda: steps.append(1), 100)
        for others in (10, 5_000):
            store.declare_queue(tx, QueueDeclaration("side"))
            store.put(tx, [MessageRow("celery", 0, "{}", "")] * others)
            steps.clear()
            store.drop_if_empty(tx, "side")
            assert len(steps) < 10, f"{others} messages elsewhere"
        store.declare_queue(tx, QueueDeclaration("side"))
        store.put(tx, [MessageRow("side", 0, "{}", "", delay=60.0)])
        store.drop_if_empty(tx, "side")
        assert store.route(tx, "", "side") == ["side"], "one is parked there"
    store.close()
