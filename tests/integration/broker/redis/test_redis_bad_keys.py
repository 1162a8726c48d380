"""Redis keys with contents that RedisSource cannot use: no message is lost, and other queues are still consumed."""

from __future__ import annotations

import pytest

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.redis.keys import PARKED, SESSIONS, UNACKED, UNACKED_INDEX
from tests.support.broker.redis_scenes import QUEUE, Consumer, Keys, consuming, open_publisher, outgoing, publish


def test_queue_is_consumed_although_binding_fails(redis_url: str) -> None:
    Keys(redis_url).redis.set("_kombu.binding.shop", "somebody's")
    with consuming(redis_url, [QueueSpec("q", exchange="shop")]) as consumer:
        publish(redis_url, [1])
        consumer.take(1)


def test_garbage_is_delivered_as_malformed_message_and_can_be_requeued(redis_url: str) -> None:
    keys = Keys(redis_url)
    no_base64 = b'{"body": 5, "properties": {"body_encoding": "base64"}}'
    no_decimal = b'{"body": "", "headers": {"x": {"__type__": "decimal", "__value__": "12,50"}}, "properties": {}}'
    texts = [b"\xff\xfe", b"[1, 2", b"{}", b'"text"', b'{"properties": 3, "body": ""}', no_base64, no_decimal]
    for text in texts:
        keys.redis.lpush("q", text)
    consumer = Consumer(redis_url)
    consumer.pump_until(lambda: len(consumer.got) == len(texts))
    assert [delivery.envelope.body for delivery in consumer.got] == texts
    assert all(delivery.envelope.content_type is None for delivery in consumer.got)
    consumer.close()
    assert keys.unacked == 0
    assert keys.redis.lrange("q", 0, -1)[::-1][:2] == texts[:2]
    assert keys.waiting() == len(texts)


def test_queue_key_of_wrong_type_does_not_stop_source_or_other_queues(
    redis_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    keys = Keys(redis_url)
    keys.redis.set("q", "somebody's")
    publish(redis_url, [1], QueueSpec("other"))
    with consuming(redis_url, [QUEUE, QueueSpec("other")]) as consumer:
        assert [delivery.queue for delivery in consumer.take(1)] == ["other"]
        keys.redis.delete("q")
        publish(redis_url, [2])
        consumer.take(1)
    assert caplog.text.count("Cannot consume from a queue's key in Redis: q: WRONGTYPE") == 1


def test_message_that_cannot_be_requeued_stays_in_unacked(redis_url: str, caplog: pytest.LogCaptureFixture) -> None:
    """Neither a requeue nor a sweep may lose a message because its queue's key has the wrong type."""
    keys = Keys(redis_url)
    publish(redis_url, range(3))
    publish(redis_url, range(3, 5), QueueSpec("other"))
    consumer = Consumer(redis_url, [QUEUE, QueueSpec("other")])
    consumer.pump_until(lambda: len(consumer.got) == 5)
    keys.redis.set("q", "somebody's")
    consumer.close()
    assert keys.unacked == 3
    assert keys.waiting("other") == 2
    assert "q is not a list" in caplog.text
    with consuming(redis_url, [QUEUE, QueueSpec("other")], lease_timeout=1.0) as heir:
        assert {delivery.queue for delivery in heir.take(2)} == {"other"}
        heir.pump_for(2.5)  # long enough for several sweeps
        assert keys.unacked == 5
        keys.redis.delete("q")
        keys.redis.zadd(SESSIONS, {consumer.source._session.id: 0})  # skip the retry delay
        heir.take(3)
        assert caplog.text.count("q is not a list") == 2, "once for each source"


def test_parked_message_stays_parked_while_queue_key_has_wrong_type(
    redis_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    keys = Keys(redis_url)
    publisher = open_publisher(redis_url)
    publisher.publish([outgoing(1, delay=0.1), outgoing(2, QueueSpec("other"), delay=0.2)])
    publisher.close()
    keys.redis.set("q", "somebody's")
    with consuming(redis_url, [QueueSpec("other")]) as consumer:
        assert [delivery.queue for delivery in consumer.take(1)] == ["other"]
        assert keys.parked == 1
        keys.redis.delete("q")
        [member] = keys.redis.zrange(PARKED, 0, -1)
        keys.redis.zadd(PARKED, {member: 0})  # skip the retry delay of one minute
        consumer.pump_until(lambda: keys.waiting() == 1, timeout=8.0)
    assert caplog.text.count("q is not a list") == 1


@pytest.mark.parametrize("key", [UNACKED, UNACKED_INDEX])
def test_messages_stay_queued_while_unacked_key_has_wrong_type(
    key: str, redis_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    keys = Keys(redis_url)
    publish(redis_url, range(5))
    before = keys.redis.lrange("q", 0, -1)
    keys.redis.set(key, "somebody's")
    with consuming(redis_url) as consumer:
        consumer.pump_for(2.5)
        assert keys.redis.lrange("q", 0, -1) == before
        assert keys.left() == {"q", key, SESSIONS}
        keys.redis.delete(key)
        consumer.take(5)
        assert consumer.got == []
    assert caplog.text.count("Redis refuses the consumer's commands, retrying every 1 s: WRONGTYPE") == 1
    assert caplog.text.count("Redis accepts commands again") == 1
