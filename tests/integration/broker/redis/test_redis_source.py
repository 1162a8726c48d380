"""RedisSource on a real Redis: deliveries, settlements, prefetch, order of queues, waiting."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable

import pytest
from redis.exceptions import ResponseError

from greenworker.broker.delivery import Delivery, QueueSpec
from greenworker.broker.redis.consumer.prefetch import BATCH
from greenworker.broker.redis.consumer.source import RedisSource
from greenworker.broker.redis.keys import UNACKED, UNACKED_INDEX
from greenworker.errors import BrokerError
from tests.support import speed
from tests.support.broker.redis_scenes import Consumer, Keys, consuming, open_publisher, outgoing, publish
from tests.support.greenproc import POOLS, run_patched
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.tiers import quick_only


def test_unacked_stores_message_verbatim(redis_url: str) -> None:
    """kombu does the same. Re-encoding with cjson would turn [] into {} and 1.0 into 1."""
    raw = '{"body": "W10=", "content-type": "application/json", "content-encoding": "utf-8", "headers": {"x": [], '
    raw += '"y": 1.0, "task": "t"}, "properties": {"body_encoding": "base64", "delivery_tag": "k\\u00e9"}}'
    keys = Keys(redis_url)
    keys.redis.lpush("q", raw)
    with consuming(redis_url) as consumer:
        consumer.take(1)
        [(tag, entry)] = keys.redis.hgetall(UNACKED).items()
        assert entry.decode() == f'[{raw}, "", "q"]'
        score = keys.redis.zscore(UNACKED_INDEX, tag)
        assert abs(score - time.time()) < 5


@pytest.mark.parametrize("pool", quick_only(POOLS, "gevent"))
def test_ack_is_sent_without_waiting_for_next_delivery(pool: str, redis_url: str) -> None:
    """With a prefetch of 1, each message arrives only after the previous ack, so any polling delay would show."""
    printed = run_patched(
        pool,
        load_program("redis_source/prompt_settlement"),
        redis_url,
    )
    speed.at_most(json.loads(printed) / 300, 0.02, "seconds a message")


@pytest.mark.parametrize("pool", quick_only(POOLS, "gevent"))
def test_idle_source_wakes_for_any_priority_without_polling(pool: str, redis_url: str) -> None:
    printed = run_patched(
        pool,
        load_program("redis_source/idle_source"),
        redis_url,
    )
    longest, asked = json.loads(printed)
    speed.at_most(longest, 0.2, "seconds to wake up")
    # It asks for leases and messages once a second at most, with two scripts.
    speed.at_most(asked, 8, "scripts that an idle source ran")


def test_source_keeps_order_respects_prefetch_and_requeues_on_close(redis_url: str) -> None:
    publish(redis_url, range(10))
    keys = Keys(redis_url)
    consumer = Consumer(redis_url, prefetch=4)
    consumer.pump_until(lambda: len(consumer.got) == 4)
    consumer.pump_for(0.3)
    assert consumer.numbers == [0, 1, 2, 3]
    consumer.got[1].ack()
    consumer.pump_until(lambda: len(consumer.got) == 5)
    assert (keys.waiting(), keys.unacked) == (5, 4)
    consumer.source.set_prefetch(6)
    consumer.pump_until(lambda: len(consumer.got) == 7)
    consumer.close()
    assert (keys.waiting(), keys.unacked) == (9, 0)
    with consuming(redis_url) as again:
        again.pump_until(lambda: len(again.got) == 9)
        assert again.numbers == [0, *range(2, 10)]
        assert [delivery.redelivered for delivery in again.got] == [True] * 6 + [False] * 3
    assert keys.left() == {"q"}


def test_next_batch_is_requested_before_current_one_is_delivered(redis_url: str) -> None:
    """Redis then fetches the batch while the tasks run."""
    publish(redis_url, range(BATCH + 1))
    keys = Keys(redis_url)
    with consuming(redis_url, prefetch=2 * BATCH) as consumer:

        def receive(delivery: Delivery) -> None:
            wait_until(lambda: keys.waiting() == 0)
            consumer.got.append(delivery)

        consumer.source.on_delivery = receive
        consumer.take(BATCH + 1)


@pytest.mark.parametrize("end", [RedisSource.stop, lambda source: source.cancel_queue("q")])
def test_undelivered_messages_are_requeued_when_consuming_stops(
    end: Callable[[RedisSource], None], redis_url: str
) -> None:
    publish(redis_url, range(BATCH + 1))
    keys = Keys(redis_url)
    with consuming(redis_url, prefetch=2 * BATCH) as consumer:
        consumer.source.pump(0.0)
        assert (keys.unacked, consumer.got) == (BATCH, [])
        end(consumer.source)
        consumer.pump_until(lambda: keys.waiting() == BATCH + 1, timeout=5.0)
        assert consumer.got == []
        assert consumer.source.unsettled == 0


def test_priorities_follow_kombu_order(redis_url: str) -> None:
    publisher = open_publisher(redis_url)
    publisher.publish([outgoing(priority, priority=priority) for priority in (9, 0, 3, 5, 6, 2)])
    publisher.close()
    with consuming(redis_url) as consumer:
        consumer.pump_until(lambda: len(consumer.got) == 6)
        assert consumer.numbers == [0, 2, 3, 5, 6, 9]


def test_queues_are_served_by_weight(redis_url: str) -> None:
    specs = [QueueSpec("light"), QueueSpec("heavy", weight=3), QueueSpec("empty", weight=5)]
    for spec in specs[:2]:
        publish(redis_url, range(400), spec)
    with consuming(redis_url, specs, prefetch=50) as consumer:
        order: list[str] = []
        while len(order) < 240:
            [delivery] = consumer.take(1)
            order.append(delivery.queue)
            delivery.ack()
    for start in range(40, 240, 40):
        share = Counter(order[start : start + 40])["heavy"] / 40
        assert 0.65 < share < 0.85, f"3 of 4 should be heavy's, got {share} from {start} on"


def test_strict_order_serves_first_queue_first_even_if_second_is_full(redis_url: str) -> None:
    first, second = QueueSpec("first"), QueueSpec("second")
    publish(redis_url, range(20), second)
    publish(redis_url, range(5), first)
    with consuming(redis_url, [first, second], prefetch=10, strict_order=True) as consumer:
        got = consumer.take(15)
        assert [delivery.queue for delivery in got] == ["first"] * 5 + ["second"] * 10
        publish(redis_url, [99], first)
        [delivery] = consumer.take(1)
        assert delivery.queue == "first", "the second queue's window is full of unsettled messages"


def test_close_flushes_acks_after_failed_reconnect(redis_url: str) -> None:
    def fail() -> None:
        raise ConnectionError

    publish(redis_url, [1])
    consumer = Consumer(redis_url)
    consumer.take(1)[0].ack()
    consumer.source._connection.disconnect("for a test")
    assert not consumer.source._connection.reconnect(fail)
    consumer.close()
    assert Keys(redis_url).left() == set()


def test_close_flushes_acks_after_refused_command(redis_url: str) -> None:
    publish(redis_url, [1])
    consumer = Consumer(redis_url)
    consumer.take(1)[0].ack()
    consumer.source._refusal.begin(ResponseError("NOPERM no permissions to access a key"))
    consumer.close()
    assert Keys(redis_url).left() == set()


def test_parked_messages_are_delivered_when_due(redis_url: str) -> None:
    publisher = open_publisher(redis_url)
    keys = Keys(redis_url)
    with consuming(redis_url) as consumer:
        parked_at = time.monotonic()
        publisher.publish([outgoing(1, delay=0.8, priority=3), outgoing(2, delay=3_600.0)])
        assert keys.waiting() == 0
        [delivery] = consumer.take(1)
        took = time.monotonic() - parked_at
        assert took > 0.7
        speed.at_most(took, 3.0, "seconds until it is delivered")
        assert delivery.envelope == outgoing(1, priority=3).envelope
        delivery.ack()
    publisher.close()
    assert keys.left() == {"greenworker:parked"}


def test_flushed_script_is_reloaded(redis_url: str) -> None:
    with consuming(redis_url) as consumer:
        publish(redis_url, [1])
        [delivery] = consumer.take(1)
        Keys(redis_url).redis.script_flush()
        delivery.ack()
        publish(redis_url, [2])
        consumer.take(1)
        assert Keys(redis_url).unacked == 1


def test_a_fanout_queue_is_refused(redis_url: str) -> None:
    with pytest.raises(BrokerError, match="queue f: tasks cannot be consumed from a fanout exchange"):
        Consumer(redis_url, [QueueSpec("f", exchange="all", exchange_type="fanout")])
