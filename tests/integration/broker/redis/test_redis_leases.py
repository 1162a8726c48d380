"""Ownership of messages on Redis: leases, dead and stalled sources, and what a sweep restores."""

from __future__ import annotations

import socket
import time
from typing import Any

import pytest

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.redis.consumer.lease import DEAD, STALE
from greenworker.broker.redis.consumer.prefetch import BATCH
from greenworker.broker.redis.keys import SESSIONS, UNACKED, UNACKED_INDEX, queue_key
from tests.support import speed
from tests.support.broker.redis_scenes import Consumer, Keys, consuming, open_publisher, outgoing, publish


def test_messages_of_dead_source_are_restored_in_order_after_lease(redis_url: str) -> None:
    publish(redis_url, range(300))
    dead = Consumer(redis_url, prefetch=150, lease_timeout=1.0)
    dead.pump_until(lambda: len(dead.got) == 150)
    dead.got[7].ack()
    dead.source.flush()
    dead.die()
    died_at = time.monotonic()
    with consuming(redis_url, prefetch=1_000, lease_timeout=1.0) as heir:
        heir.pump_until(lambda: len(heir.got) == 299, timeout=5.0)
        assert time.monotonic() - died_at > 0.7, "the lease was still on"
        assert heir.numbers[:150] == list(range(150, 300))
        assert heir.numbers[150:] == [number for number in range(150) if number != 7]
        assert all(delivery.redelivered for delivery in heir.got[150:])
        heir.ack_all()
    assert Keys(redis_url).left() == set()


def test_lease_and_celery_unacked_index_are_renewed_while_messages_are_held(redis_url: str) -> None:
    publish(redis_url, [1, 2])
    keys = Keys(redis_url)
    with consuming(redis_url, lease_timeout=2.0) as holder, consuming(redis_url, lease_timeout=2.0) as other:
        holder.take(2)
        [(_, first)] = keys.redis.zrange(UNACKED_INDEX, 0, 0, withscores=True)
        deadline = time.monotonic() + 5.0
        while time.monotonic() < deadline:
            holder.source.pump(0.05)
            other.source.pump(0.05)
        assert other.got == [] and holder.got == []
        [(_, renewed)] = keys.redis.zrange(UNACKED_INDEX, 0, 0, withscores=True)
        assert renewed > first
        speed.at_least(renewed - first, 3.0, "seconds from the delivery to the last renewal")


def test_long_solo_task_keeps_its_lease_across_disconnect(redis_url: str) -> None:
    """The task runs in the loop's thread, so the source is not pumped; the pool calls ``keep_alive`` meanwhile."""
    publish(redis_url, [1])
    keys = Keys(redis_url)
    with consuming(redis_url, lease_timeout=2.0) as busy, consuming(redis_url, lease_timeout=2.0) as other:
        [delivery] = busy.take(1)
        [(_, first)] = keys.redis.zrange(UNACKED_INDEX, 0, 0, withscores=True)
        busy.source._connection._commands.socket.shutdown(socket.SHUT_RDWR)
        deadline = time.monotonic() + 5.0
        while time.monotonic() < deadline:
            busy.source.keep_alive()
            other.source.pump(0.05)
        assert other.got == []
        [(_, renewed)] = keys.redis.zrange(UNACKED_INDEX, 0, 0, withscores=True)
        assert renewed > first
        speed.at_least(renewed - first, 3.0, "seconds from the delivery to the last renewal")
        delivery.ack()
        busy.pump_until(lambda: busy.source.unsettled == 0)
    assert keys.left() == set()


def test_stalled_source_detects_that_it_lost_its_messages(redis_url: str) -> None:
    publish(redis_url, range(3))
    late = Consumer(redis_url, lease_timeout=1.0)
    held = late.take(3)
    with consuming(redis_url, lease_timeout=1.0) as heir:
        again = heir.take(3, timeout=5.0)  # late does not pump meanwhile
        held[0].ack()
        with pytest.raises(ConnectionLostError, match="lease_timeout"):
            late.pump_for(1.0)
        assert late.source.closed
        assert held[1].ack(), "what comes of it now is dropped"
        late.close()
        assert Keys(redis_url).unacked == 3
        for delivery in again:
            delivery.ack()
        heir.source.flush()
    assert Keys(redis_url).left() == set()


def test_stalled_source_does_not_deliver_messages_taken_over_by_others(redis_url: str) -> None:
    publish(redis_url, range(BATCH + 1))
    late = Consumer(redis_url, prefetch=2 * BATCH, lease_timeout=1.0)
    late.source.pump(0.0)
    assert (Keys(redis_url).unacked, late.got) == (BATCH, [])
    with consuming(redis_url, prefetch=2 * BATCH, lease_timeout=1.0) as heir:
        heir.take(BATCH + 1, timeout=5.0)
        session = late.source._session.id
        heir.pump_until(lambda: Keys(redis_url).redis.zscore(SESSIONS, session) is None, timeout=5.0)
        with pytest.raises(ConnectionLostError, match="lease_timeout"):
            late.source.pump(0.0)
        assert late.got == []
    late.close()


def celery_entry(keys: Keys, number: int, age: float, **properties: Any) -> str:
    """Add an unacked message that a Celery worker took ``age`` seconds ago."""
    publisher = open_publisher(keys_url(keys))
    publisher.publish([outgoing(number, QueueSpec("handed-over"), **properties)])
    publisher.close()
    raw = keys.redis.rpop(queue_key("handed-over", properties.get("priority", 0))).decode()
    tag = f"celery-{number}"
    keys.redis.hset(UNACKED, tag, f'[{raw}, "", "q"]')
    keys.redis.zadd(UNACKED_INDEX, {tag: time.time() - age})
    return tag


def keys_url(keys: Keys) -> str:
    arguments = keys.redis.connection_pool.connection_kwargs
    return f"redis://{arguments['host']}:{arguments['port']}/{arguments['db']}"


def test_celery_messages_are_restored_only_after_visibility_timeout(redis_url: str) -> None:
    keys = Keys(redis_url)
    fresh = celery_entry(keys, 1, age=50.0)
    celery_entry(keys, 2, age=3_700.0, priority=9)
    with consuming(redis_url, lease_timeout=1.0) as consumer:
        [delivery] = consumer.take(1)
        assert (delivery.envelope.headers["id"], delivery.redelivered) == ("2", True)
        delivery.ack()
        consumer.pump_for(1.5)
        assert consumer.got == []
    assert keys.redis.hkeys(UNACKED) == [fresh.encode()]
    with consuming(redis_url, lease_timeout=1.0, visibility_timeout=40.0) as consumer:
        assert [delivery.envelope.headers["id"] for delivery in consumer.take(1)] == ["1"]


@pytest.mark.parametrize("which", [DEAD, STALE])
def test_sweep_skips_messages_whose_consumer_has_returned(which: str, redis_url: str) -> None:
    """Between the sweep's read and its move, the lease was renewed or the message was taken again."""
    publish(redis_url, [1])
    with consuming(redis_url) as holder, consuming(redis_url) as other:
        [delivery] = holder.take(1)
        entry = Keys(redis_url).redis.hget(UNACKED, delivery.tag)
        assert other.source._restorer._restore(which, holder.source._session.id, {str(delivery.tag): entry}) == 0
        other.pump_for(0.2)
        assert other.got == []
        assert Keys(redis_url).unacked == 1


def test_unrestorable_message_does_not_block_others(redis_url: str) -> None:
    keys = Keys(redis_url)
    blocked = QueueSpec("blocked")
    publish(redis_url, [1], blocked)
    consumer = Consumer(redis_url, [blocked])
    consumer.take(1)
    keys.redis.set("blocked", "somebody's")
    consumer.close()
    publish(redis_url, [2])
    dead = Consumer(redis_url, lease_timeout=1.0)
    dead.take(1)
    dead.die()
    celery_entry(keys, 3, age=3_700.0)
    with consuming(redis_url, lease_timeout=1.0) as heir:
        heir.pump_until(lambda: len(heir.got) == 2, timeout=8.0)
        assert sorted(heir.numbers) == [2, 3]


def test_session_lost_by_redis_raises_connection_lost(redis_url: str) -> None:
    consumer = Consumer(redis_url)
    consumer.pump_for(0.1)
    Keys(redis_url).redis.delete(SESSIONS)
    publish(redis_url, [1])
    with pytest.raises(ConnectionLostError):
        consumer.pump_for(3.0)
    consumer.close()
    assert Keys(redis_url).waiting() == 1, "nothing is taken under a session that is over"
