"""A source takes turns with a client that waits in BRPOP, as Celery's workers do, and keeps its guarantees."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.consumer import blocking_pops
from greenworker.broker.redis.keys import SESSIONS, UNACKED, popped_key
from tests.support.broker.redis_scenes import Consumer, consuming, open_publisher, outgoing, publish
from tests.support.polling import wait_until
from tests.support.servers.redis_server import RedisServer, client

pytestmark = pytest.mark.full


@pytest.fixture
def url(redis_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Its own server has no other blocked clients. The period does not end during a test."""
    monkeypatch.setattr(blocking_pops, "PERIOD", 1e12)
    with RedisServer(tmp_path / "redis") as server:
        yield server.url()


def blocked(url: str) -> int:
    return int(client(url).info("clients")["blocked_clients"])


@contextmanager
def rival(url: str, key: str = "q") -> Iterator[list[int]]:
    """Yield the numbers of the messages that a client in BRPOP gets."""
    got: list[int] = []
    redis = client(url)

    def pop_all() -> None:
        while (reply := redis.brpop([key, "stop"], 30))[0] != b"stop":
            got.append(int(json.loads(reply[1])["headers"]["id"]))
            time.sleep(0.01)  # Celery, too, handles a message before it blocks again

    thread = threading.Thread(target=pop_all)
    thread.start()
    try:
        wait_until(lambda: blocked(url))
        yield got
    finally:
        client(url).lpush("stop", "")
        thread.join(30)


def send_one_by_one(url: str, consumer: Consumer, theirs: list[int], count: int, **connecting: str) -> None:
    publisher = open_publisher(url, **connecting)
    for number in range(count):
        consumer.pump_for(0.08)
        publisher.publish([outgoing(number)])
        consumer.pump_until(lambda: len(consumer.got) + len(theirs) > number)  # noqa: B023
    publisher.close()


@pytest.fixture
def popping(url: str) -> Iterator[Consumer]:
    """A consumer that has just begun a pop, and whose rival has left."""
    with consuming(url, for_celery=True) as consumer:
        with rival(url) as theirs:
            send_one_by_one(url, consumer, theirs, 4)
        consumer.ack_all()
        pops = consumer.source._pops
        earlier = pops.tags
        consumer.pump_until(lambda: pops.tags not in ([], earlier))
        yield consumer


@pytest.mark.parametrize("prefix", ["", "shop:"])
def test_a_source_gets_a_third_beside_a_blocked_client(url: str, prefix: str) -> None:
    connecting = ConnectionOptions(global_keyprefix=prefix)
    with consuming(url, for_celery=True, connecting=connecting) as consumer, rival(url, f"{prefix}q") as theirs:
        send_one_by_one(url, consumer, theirs, 24, global_keyprefix=prefix)
        assert sorted(consumer.numbers + theirs) == list(range(24))
        assert min(len(consumer.got), len(theirs)) >= 8
        assert not any(each.redelivered for each in consumer.got)
        assert client(url).hlen(prefix + UNACKED) == consumer.source.unsettled == len(consumer.got)


def test_a_source_gets_a_third_although_the_first_in_line_is_frozen(url: str) -> None:
    with consuming(url, for_celery=True) as frozen:
        frozen.pump_for(0.1)
        with consuming(url, for_celery=True) as consumer, rival(url) as theirs:
            send_one_by_one(url, consumer, theirs, 24)
            assert min(len(consumer.got), len(theirs)) >= 8


def test_sources_do_not_block_because_of_each_other(url: str) -> None:
    with consuming(url, for_celery=True) as first, consuming(url, for_celery=True) as second:
        first.pump_for(0.1)
        publish(url, [1])
        second.take(1)  # before the first in line has heard of it
        first.pump_for(0.2)
        assert blocked(url) == 0


def test_a_blocked_client_that_pops_nothing_is_no_rival(url: str) -> None:
    """A scrape waits like this for the workers' replies. A rival has been here before the sources."""
    with rival(url):
        pass
    waiter = threading.Thread(target=client(url).blmove, args=["replies", "replies", 30])
    waiter.start()
    try:
        wait_until(lambda: blocked(url))
        with consuming(url, for_celery=True) as first, consuming(url, for_celery=True) as second:
            first.pump_for(0.1)
            publish(url, [1])
            second.take(1)
            first.pump_for(0.2)
            assert blocked(url) == 1
    finally:
        client(url).lpush("replies", "")
        waiter.join(30)


def test_a_message_that_is_popped_for_a_frozen_source_is_leased_and_restored(url: str, popping: Consumer) -> None:
    publish(url, [100])
    redis = client(url)
    wait_until(lambda: redis.hlen(UNACKED) == 1)
    assert not redis.exists("q", popped_key("q"))
    redis.zadd(SESSIONS, {popping.source.session: 0})  # its lease expires
    with consuming(url) as other:
        [delivery] = other.take(1)
        assert (delivery.envelope.headers["id"], delivery.redelivered) == ("100", True)


def test_a_pop_of_an_ended_session_leaves_the_message_in_its_queue(url: str, popping: Consumer) -> None:
    redis = client(url)
    redis.zrem(SESSIONS, popping.source.session)
    publish(url, [100])
    wait_until(lambda: redis.llen("q") == 1)
    assert not redis.exists(UNACKED, popped_key("q"))


@pytest.mark.parametrize("action", ["stop", "cancel", "close"])
def test_a_message_that_is_no_longer_wanted_goes_back_without_a_trace(url: str, popping: Consumer, action: str) -> None:
    publish(url, [100])
    if action == "close":
        popping.close()
    else:
        popping.source.stop() if action == "stop" else popping.source.cancel_queue("q")
        popping.pump_until(lambda: client(url).llen("q"))
    with consuming(url) as other:
        assert (other.take(1)[0].redelivered, popping.got) == (False, [])


def test_a_message_whose_reply_is_lost_is_delivered_once(url: str, popping: Consumer) -> None:
    publish(url, [100])
    wait_until(lambda: client(url).hlen(UNACKED) == 1)
    client(url).execute_command("CLIENT", "KILL", "TYPE", "pubsub")
    popping.pump_until(lambda: popping.got)
    popping.pump_for(2.5)
    assert popping.numbers == [100]


def test_a_renewal_does_not_requeue_a_message_whose_reply_is_unread(
    url: str, popping: Consumer, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish(url, [100])
    wait_until(lambda: client(url).hlen(UNACKED) == 1)
    with monkeypatch.context() as unheard:
        unheard.setattr(popping.source._pops, "collect", lambda wakeups, waits: [])
        popping.source.release("another session")  # which makes a renewal due
        popping.pump_for(0.2)
    popping.pump_until(lambda: popping.got)
    popping.pump_for(0.2)
    assert (popping.numbers, popping.got[0].redelivered) == ([100], False)


@pytest.mark.parametrize("moment", ["start", "close"])
def test_a_message_that_no_script_has_adopted_returns_to_its_queue(url: str, moment: str) -> None:
    redis = client(url)
    with ExitStack() as running:
        if moment == "close":
            running.enter_context(consuming(url, for_celery=True))
        publish(url, [100])
        redis.rpoplpush("q", popped_key("q"))
        if moment == "start":
            running.enter_context(consuming(url, for_celery=True))
            assert redis.llen("q") == 1
    assert (redis.llen("q"), redis.exists(popped_key("q"))) == (1, 0)


def test_a_source_goes_on_if_redis_refuses_the_pop(url: str, caplog: pytest.LogCaptureFixture) -> None:
    client(url).execute_command("ACL", "SETUSER", "default", "-brpoplpush")
    with consuming(url, for_celery=True) as consumer:
        with rival(url) as theirs:
            send_one_by_one(url, consumer, theirs, 6)
        publish(url, [100])
        consumer.pump_until(lambda: consumer.numbers == [100])
    assert caplog.text.count("Celery's workers may get all tasks of queue q") == 1


def test_a_source_stops_blocking_at_the_end_of_the_period(url: str, popping: Consumer) -> None:
    popping.source._pops._until["q"] = 0.0
    popping.pump_until(lambda: not popping.source._pops.pending)
    popping.pump_for(0.2)
    assert blocked(url) == 0
