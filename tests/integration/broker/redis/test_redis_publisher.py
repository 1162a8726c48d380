"""RedisPublisher on a real Redis: confirmations, replacements, lost connections, and a Redis that refuses writes."""

from __future__ import annotations

import itertools
import json
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.redis.keys import PARKED, queue_key
from greenworker.broker.redis.message import unpack
from greenworker.broker.redis.publisher import RedisPublisher
from greenworker.errors import EncodeError, PublishError
from tests.support import speed
from tests.support.broker.amqp_scenes import envelope, number_of
from tests.support.broker.redis_scenes import QUEUE, Consumer, Keys, consuming, open_publisher, outgoing, publish
from tests.support.polling import wait_until
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis_server import RedisServer


@pytest.fixture
def publisher(redis_url: str) -> Iterator[RedisPublisher]:
    publisher = open_publisher(redis_url)
    yield publisher
    publisher.close()


def proxied(url: str) -> tuple[Proxy, str]:
    """Return a proxy in front of the server at ``url``, and the URL that goes through it."""
    host, _, database = url.rpartition("/")
    proxy = Proxy(int(host.rpartition(":")[2]))
    return proxy, f"redis://127.0.0.1:{proxy.port}/{database}"


def test_batch_markers_do_not_accumulate(redis_url: str, publisher: RedisPublisher) -> None:
    for number in range(50):
        publisher.publish([outgoing(number)])
    keys = Keys(redis_url)
    [note] = keys.redis.keys("greenworker:published:*")
    assert 0 < keys.redis.ttl(note) <= 80


def test_each_message_of_a_batch_has_its_own_place_and_tag(redis_url: str, publisher: RedisPublisher) -> None:
    other = QueueSpec("other")
    kinds = [{}, {}, {"priority": 9}, {"queue": other}, {"queue": other, "delay": 600.0}, {}]
    publisher.publish([outgoing(number, **kind) for number, kind in enumerate(kinds)])
    redis = Keys(redis_url).redis
    lists = [redis.lrange(key, 0, -1) for key in (QUEUE.name, queue_key(QUEUE.name, 9), "other")]
    assert [[number_of(unpack(raw, "")) for raw in reversed(each)] for each in lists] == [[0, 1, 5], [2], [3]]
    assert redis.zcard(PARKED) == 1
    assert len({json.loads(raw)["properties"]["delivery_tag"] for each in lists for raw in each}) == 5


def test_exchanges_route_as_kombu_routes(redis_url: str, publisher: RedisPublisher) -> None:
    direct = QueueSpec("a", exchange="shop", routing_key="new")
    topics = [
        QueueSpec("t1", exchange="topics", exchange_type="topic", routing_key="orders.*"),
        QueueSpec("t2", exchange="topics", exchange_type="topic", routing_key="#.new"),
    ]
    publisher.publish([outgoing(1, direct)])
    for queue in topics:
        publisher.publish([Outgoing(envelope(2), "nobody", exchange="", queue=queue), outgoing(3, direct)])
    keys = Keys(redis_url)
    assert keys.waiting("a") == 3
    with consuming(redis_url, topics):
        publisher.publish([Outgoing(envelope(4), "orders.new", exchange="topics")])
        publisher.publish([Outgoing(envelope(5), "orders.old", exchange="topics")])
    assert (keys.waiting("t1"), keys.waiting("t2")) == (2, 1)
    with pytest.raises(PublishError, match="no queue is bound to exchange 'topics', routing key 'x'") as caught:
        publisher.publish([Outgoing(envelope(6), "x", exchange="topics")])
    assert len(caught.value.unpublished or ()) == 1


def test_a_fanout_exchange_is_a_broadcast(redis_url: str, publisher: RedisPublisher) -> None:
    listener = Keys(redis_url).redis.pubsub()
    database = redis_url.rpartition("/")[2]
    listener.psubscribe(f"/{database}.all")
    assert listener.get_message(timeout=5.0)["type"] == "psubscribe"
    queue = QueueSpec("f", exchange="all", exchange_type="fanout")
    publisher.publish([Outgoing(envelope(7), "", exchange="all", queue=queue)])
    message = listener.get_message(timeout=5.0)
    assert json.loads(message["data"])["headers"]["id"] == "7"
    listener.close()


def test_x_expires_sets_queue_ttl(redis_url: str, publisher: RedisPublisher) -> None:
    publisher.publish([outgoing(1, QueueSpec("brief", arguments={"x-expires": 60_000}))])
    assert 0 < Keys(redis_url).redis.pttl("brief") <= 60_000


def test_unencodable_headers_are_rejected_before_anything_is_sent(redis_url: str, publisher: RedisPublisher) -> None:
    bad = envelope(2)
    bad = type(bad)(bad.body, bad.content_type, bad.content_encoding, {**bad.headers, "x": object()}, bad.properties)
    with pytest.raises(EncodeError, match="cannot be encoded as JSON"):
        publisher.publish([outgoing(1), Outgoing(bad, "q")])
    assert Keys(redis_url).waiting() == 0


def test_replacement_swaps_delivery_atomically(redis_url: str, publisher: RedisPublisher) -> None:
    publish(redis_url, [1, 2])
    keys = Keys(redis_url)
    with consuming(redis_url) as consumer:
        first, second = consumer.take(2)
        publisher.replace([Replacement(first, outgoing(11, QueueSpec("other"), priority=3))])
        assert first.settled is Settlement.REPLACED
        assert (keys.unacked, keys.waiting("other")) == (1, 1)
        consumer.pump_until(lambda: consumer.source.unsettled == 1)
        second.ack()
        consumer.source.flush()
    assert (keys.unacked, keys.waiting()) == (0, 0)


def test_moved_delivery_reaches_new_queue_unchanged(redis_url: str, publisher: RedisPublisher) -> None:
    keys, strange, target = Keys(redis_url), QueueSpec('a "queue", "", "b"]}'), QueueSpec("other")
    publish(redis_url, [1, 2], strange)
    came = keys.redis.lrange(strange.name, 0, -1)
    with consuming(redis_url, [strange]) as consumer:
        publisher.replace(
            [
                Replacement(each, Outgoing(each.envelope, target.name, queue=target), moves=True)
                for each in consumer.take(2)
            ]
        )
        assert (keys.unacked, keys.redis.lrange(target.name, 0, -1)) == (0, came)
        assert consumer.source.fetch(target, 5, strange.name) == 2
        [first, second] = consumer.take(2)
        assert (number_of(first), first.queue, first.routing_key) == (1, strange.name, target.name)
        publisher.replace([Replacement(second, Outgoing(second.envelope, target.name, queue=target), moves=True)])
        first.ack()
        consumer.source.flush()
    assert keys.redis.lrange(target.name, 0, -1) == came[:1]


def test_delivery_with_expired_lease_is_not_replaced(redis_url: str, publisher: RedisPublisher) -> None:
    publish(redis_url, [1])
    dead = Consumer(redis_url, lease_timeout=1.0)
    [late] = dead.take(1)
    dead.die()
    with consuming(redis_url, lease_timeout=1.0) as heir:
        [again] = heir.take(1, timeout=5.0)
        publisher.replace([Replacement(late, outgoing(11))])
        assert late.settled is None
        assert Keys(redis_url).waiting() == 0
        again.ack()


def test_delivery_taken_over_by_others_frees_its_prefetch_slot(redis_url: str, publisher: RedisPublisher) -> None:
    """Either a Celery worker restored it as abandoned, or the replacement was sent and its reply lost."""
    publish(redis_url, [1, 2])
    with consuming(redis_url, prefetch=1) as consumer:
        [delivery] = consumer.take(1)
        Keys(redis_url).redis.hdel("unacked", str(delivery.tag))
        publisher.replace([Replacement(delivery, outgoing(11))])
        assert delivery.settled is None
        assert [number_of(each) for each in consumer.take(1, timeout=5.0)] == [2]


def test_delivery_stays_unacked_if_replacement_cannot_be_queued(redis_url: str, publisher: RedisPublisher) -> None:
    publish(redis_url, [1])
    keys = Keys(redis_url)
    keys.redis.set("other", "somebody's")
    with consuming(redis_url) as consumer:
        [delivery] = consumer.take(1)
        with pytest.raises(PublishError, match="not published: WRONGTYPE other is not a list"):
            publisher.replace([Replacement(delivery, outgoing(11, QueueSpec("other")))])
        assert delivery.settled is None
        assert keys.unacked == 1
        keys.redis.delete("other")
        publisher.replace([Replacement(delivery, outgoing(11, QueueSpec("other")))])
        assert (keys.unacked, keys.waiting("other")) == (0, 1)


def test_disconnects_during_publish_cause_no_loss_or_duplicates(redis_url: str) -> None:
    """Several threads publish through repeated disconnects. Each confirmed message is queued exactly once."""
    proxy, url = proxied(redis_url)
    publisher = open_publisher(url, timeout=20.0, connections=3)
    numbers = itertools.count()
    confirmed: list[int] = []
    enough = threading.Event()

    def work() -> None:
        while not enough.is_set():
            number = next(numbers)
            publisher.publish([outgoing(number)])
            confirmed.append(number)

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for cut in range(1, 21):
        wait_until(lambda cut=cut: len(confirmed) >= cut * 20)  # type: ignore[misc]
        proxy.cut()
    enough.set()
    for thread in threads:
        thread.join(20.0)
    publisher.close()
    proxy.close()
    with consuming(redis_url, prefetch=100_000) as consumer:
        consumer.pump_until(lambda: len(consumer.got) >= len(confirmed))
        consumer.pump_for(0.2)
        assert sorted(consumer.numbers) == sorted(confirmed) == list(range(len(confirmed)))


def test_lost_reply_causes_no_duplicate(redis_url: str) -> None:
    """The script runs but its reply is lost, so the retry must find the batch marker."""
    proxy, url = proxied(redis_url)
    publisher = open_publisher(url, timeout=10.0)
    publisher.publish([outgoing(0)])
    publish(redis_url, [1])
    keys = Keys(redis_url)
    with consuming(redis_url) as consumer:
        delivery = next(each for each in consumer.take(2) if number_of(each) == 1)
        keys.redis.client_pause(1_500)  # Redis delays the script until its caller has given up
        result: list[BaseException | None] = []

        def replace() -> None:
            try:
                publisher.replace([Replacement(delivery, outgoing(11, QueueSpec("other")))])
                result.append(None)
            except BaseException as exc:
                result.append(exc)

        thread, before = threading.Thread(target=replace), proxy.passed_on
        thread.start()
        wait_until(lambda: proxy.passed_on > before, what="the script is on its way")
        proxy.refuse()
        # Half-closed: the request reaches Redis, but the reply is dropped.
        proxy.freeze()
        wait_until(lambda: keys.waiting("other") == 1)
        proxy.cut()
        proxy.resume()
        proxy.refuse(False)
        thread.join(15.0)
        assert result == [None]
        assert delivery.settled is Settlement.REPLACED
        assert keys.waiting("other") == 1
    publisher.close()
    proxy.close()


def test_delayed_first_attempt_causes_no_duplicate(redis_url: str) -> None:
    """The network delays the first attempt. The retry and later messages use another connection."""
    proxy, url = proxied(redis_url)
    publisher = open_publisher(url, redis_url, timeout=3.0, connections=1)
    publisher.publish([outgoing(0)])
    proxy.freeze()
    proxy.refuse()
    publisher.publish([outgoing(1)])
    publisher.publish([outgoing(2)])
    proxy.resume()
    with consuming(redis_url) as consumer:
        consumer.take(3)
        consumer.pump_for(0.5)
        assert consumer.numbers == []
    publisher.close()
    proxy.close()


def test_timeout_reports_unpublished_messages(redis_url: str) -> None:
    proxy, url = proxied(redis_url)
    publisher = open_publisher(url, timeout=1.0)
    publisher.publish([outgoing(0)], timeout=30.0)
    proxy.refuse()
    proxy.cut()
    began = time.monotonic()
    messages = [outgoing(1), outgoing(2)]
    with pytest.raises(PublishError, match=r"not confirmed.*: broker redis://.*Connection reset by peer") as caught:
        publisher.publish(messages)
    speed.at_most(time.monotonic() - began, 3.0, "seconds to time out")
    assert caught.value.unpublished == messages
    proxy.refuse(False)
    publisher.publish(messages, timeout=30.0)
    assert Keys(redis_url).waiting() == 3
    publisher.close()
    with pytest.raises(PublishError, match="not published: closed"):
        publisher.publish(messages)
    proxy.close()


def test_publish_to_frozen_redis_times_out(redis_url: str) -> None:
    proxy, url = proxied(redis_url)
    publisher = open_publisher(url, timeout=2.0)
    publisher.publish([outgoing(0)], timeout=30.0)
    proxy.freeze()
    began = time.monotonic()
    with pytest.raises(PublishError, match="not confirmed; it may still be delivered"):
        publisher.publish([outgoing(1)])
    speed.at_most(time.monotonic() - began, 4.0, "seconds to time out")
    publisher.close()
    proxy.close()


def test_connections_are_bounded_and_exhaustion_raises(redis_url: str) -> None:
    proxy, url = proxied(redis_url)
    publisher = open_publisher(url, timeout=1.0, connections=2)
    threads = [threading.Thread(target=publisher.publish, args=([outgoing(number)], 20.0)) for number in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20.0)
    assert Keys(redis_url).waiting() == 20
    assert proxy.accepted == 2
    proxy.freeze()
    busy = [threading.Thread(target=publisher.publish, args=([outgoing(99)], 20.0)) for _ in range(2)]
    for thread in busy:
        thread.start()
    wait_until(lambda: len(publisher._pool._idle) == 0)
    with pytest.raises(PublishError, match="all 2 connections are busy"):
        publisher.publish([outgoing(100)])
    proxy.cut()  # the frozen proxy holds these connections, and resumes only with new ones
    proxy.resume()
    for thread in busy:
        thread.join(20.0)
    publisher.close()
    proxy.close()


def test_publish_waits_for_full_redis_while_consuming_continues(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with RedisServer(tmp_path) as server:
        url = server.url()
        publish(url, range(50))
        redis = Keys(url).redis
        publisher = open_publisher(url, timeout=20.0)
        redis.config_set("maxmemory", 1)
        with pytest.raises(PublishError, match=r"is not accepting messages \(its memory is full"):
            publisher.publish([outgoing(1)], timeout=0.3)
        assert publisher.blocked is not None and "maxmemory" in publisher.blocked
        with consuming(url, lease_timeout=3.0) as consumer:  # a new session can start too
            consumer.take(25)[0].requeue()
            consumer.pump_for(2.0)  # the lease is renewed and the message requeued
            consumer.ack_all()
            thread = threading.Thread(target=publisher.publish, args=([outgoing(2)],))
            thread.start()
            thread.join(0.3)
            assert thread.is_alive()
            redis.config_set("maxmemory", 0)
            thread.join(10.0)
            assert publisher.blocked is None
            consumer.pump_until(lambda: 2 in consumer.numbers)
        publisher.close()
    assert caplog.text.count("The broker is not accepting messages") == 1
    assert caplog.text.count("The broker accepts messages again") == 1
    assert "refuses" not in caplog.text, "consuming needs no memory"


def test_publish_waits_for_read_only_redis(tmp_path: Path) -> None:
    with RedisServer(tmp_path / "master") as master, RedisServer(tmp_path / "other") as other:
        publisher = open_publisher(master.url(), timeout=20.0)
        publisher.publish([outgoing(1)])
        redis = Keys(master.url()).redis
        redis.replicaof("127.0.0.1", other.port)
        thread = threading.Thread(target=publisher.publish, args=([outgoing(2)],))
        thread.start()
        wait_until(lambda: publisher.blocked, what="the publisher was refused")
        assert "read-only replica" in str(publisher.blocked)
        redis.replicaof("NO", "ONE")
        thread.join(10.0)
        assert publisher.blocked is None
        assert Keys(master.url()).waiting() >= 1
        publisher.close()


def test_publisher_fails_over_when_first_broker_is_down(redis_url: str) -> None:
    publisher = open_publisher("redis://127.0.0.1:1/0", redis_url)
    publisher.publish([outgoing(1)])
    assert Keys(redis_url).waiting() == 1
    publisher.close()


def test_publisher_fails_over_when_first_broker_becomes_replica(tmp_path: Path, redis_url: str) -> None:
    with RedisServer(tmp_path) as server:
        publisher = open_publisher(server.url(), redis_url, connections=1)
        publisher.publish([outgoing(1)])
        Keys(server.url()).redis.replicaof("127.0.0.1", 1)
        publisher.publish([outgoing(2)])
        assert Keys(redis_url).waiting() == 1
        publisher.close()


def test_deliveries_are_replaced_on_server_they_came_from(tmp_path: Path, redis_url: str) -> None:
    """The first server in the list was down, so the worker has failed over to the second."""
    with RedisServer(tmp_path) as server:
        publisher = open_publisher(server.url(), redis_url)
        publisher.publish([outgoing(0)])
        publish(redis_url, [1])
        with consuming(redis_url) as consumer:
            [delivery] = consumer.take(1)
            publisher.replace([Replacement(delivery, outgoing(2, QueueSpec("other")))])
            assert delivery.settled is Settlement.REPLACED
        publisher.publish([outgoing(3)])
        assert (Keys(redis_url).waiting("other"), Keys(redis_url).waiting()) == (1, 1), "what follows goes there, too"
        publisher.close()


def test_wrong_password_fails_immediately(tmp_path: Path) -> None:
    with RedisServer(tmp_path, options={"requirepass": "secret-word"}) as server:
        publisher = open_publisher(f"redis://:wrong-word@127.0.0.1:{server.port}/0")
        with pytest.raises(PublishError, match="login refused: check the user and password") as caught:
            publisher.publish([outgoing(1, QUEUE)])
        assert "wrong-word" not in str(caught.value)
        publisher.close()
