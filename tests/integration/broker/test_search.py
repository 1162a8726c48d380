"""Source.search, on the brokers that have it."""

from __future__ import annotations

import json
import threading
import time
from contextlib import ExitStack

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.broker.redis.consumer.session import SEARCH_BYTES
from greenworker.broker.search import DEPTH, NAMELESS, Search, SearchResult
from tests.conftest import new_broker_url
from tests.support import speed
from tests.support.broker.amqp_scenes import envelope, number_of
from tests.support.broker.sources import QUEUE, PumpedSource
from tests.support.polling import wait_until
from tests.support.servers.redis_server import RedisServer, client


class Broker:
    def __init__(self, url, cleanup):
        self.url, self._cleanup = url, cleanup
        self.consume().close()  # only a source creates the embedded broker's file
        self.publisher = make_driver([url], ConnectionOptions()).publisher(PublisherOptions())
        cleanup.callback(self.publisher.close)

    def publish(self, numbers, **properties):
        self.publisher.publish([Outgoing(envelope(each, **properties), QUEUE.name, queue=QUEUE) for each in numbers])

    def consume(self, prefetch=1_000):
        consumer = PumpedSource(self.url, prefetch=prefetch)
        self._cleanup.callback(consumer.close)
        return consumer

    def assert_left(self, numbers):
        """Assert that a new source gets exactly these messages, and return their deliveries."""
        consumer = self.consume()
        consumer.pump_until(lambda: len(consumer.got) >= len(numbers))
        consumer.pump_for(0.1)
        assert sorted(consumer.numbers) == sorted(numbers)
        return consumer.got


@pytest.fixture(params=["redis", "sqlite", "postgresql"])
def broker(request, tmp_path):
    (tmp_path / "state").mkdir()
    with ExitStack() as cleanup:
        yield Broker(new_broker_url(request.param, tmp_path, request), cleanup)


@pytest.fixture
def own_redis(redis_url, tmp_path):
    with RedisServer(tmp_path / "redis") as server, ExitStack() as cleanup:
        yield Broker(server.url(), cleanup)


def behind_backlog(broker, tasks, backlog=20, **properties):
    """Return a consumer that holds the first message of a backlog, behind which are ``tasks``, numbered from 10,000."""
    broker.publish(range(backlog))
    consumer = broker.consume(prefetch=1)
    consumer.take(1)
    publish_tasks(broker, tasks, **properties)
    return consumer


def publish_tasks(broker, tasks, **properties):
    messages = [envelope(number, **properties) for number in range(10_000, 10_000 + len(tasks))]
    for message, task in zip(messages, tasks, strict=True):
        message.headers["task"] = task
    broker.publisher.publish([Outgoing(each, QUEUE.name, queue=QUEUE) for each in messages])


def search_of(rooms=None, default_room=4, limit=100, start=0):
    return Search(QUEUE.name, {"shop.add": 0, **(rooms or {})}, default_room, limit, start, skippable={"shop.add"})


@pytest.mark.parametrize("priority", [0, 5])
def test_search_takes_other_task_names_and_leaves_the_rest_in_order(broker, priority):
    consumer = behind_backlog(broker, ["mail", "sms", "mail", "mail", "sms"], priority=priority)
    first = consumer.source.search(search_of({"mail": 2}))
    assert (first.taken, first.has_more) == (3, True)
    second = consumer.source.search(search_of({"mail": 0}))
    assert (second.taken, second.has_more, second.is_partial, second.read) == (1, False, False, 21)
    assert consumer.numbers == [10_000, 10_001, 10_002, 10_004]
    assert {(each.queue, each.redelivered) for each in consumer.got} == {(QUEUE.name, False)}
    assert consumer.source.unsettled == 5
    consumer.ack_all()
    left = broker.assert_left([*range(1, 20), 10_003])
    assert [number_of(each) for each in left if number_of(each) < 20] == list(range(1, 20))
    assert not any(each.redelivered for each in left)


def test_found_messages_are_redelivered_unless_they_are_acked(broker):
    consumer = behind_backlog(broker, ["mail"] * 2, backlog=2)
    consumer.source.search(search_of())
    consumer.got[0].ack()
    consumer.close()
    assert {number_of(each): each.redelivered for each in broker.assert_left([0, 1, 10_001])}[10_001]


def test_search_says_when_it_could_take_more_and_then_does_not_pause(broker):
    consumer = behind_backlog(broker, ["mail"] * 7, backlog=DEPTH // 2)
    assert consumer.source.search(search_of(limit=2)).has_more
    assert consumer.source.search(search_of()).has_more
    assert consumer.source.search(search_of()) == SearchResult(1, False, False, read=1_000, skippable=999)
    assert consumer.numbers == list(range(10_000, 10_007))


def test_search_reads_only_the_front_of_a_queue_and_then_pauses(broker):
    consumer = behind_backlog(broker, ["mail"], backlog=DEPTH + 1)
    results = [consumer.source.search(search_of()) for _ in range(20)]
    assert results[0] == SearchResult(0, has_more=False, is_partial=True, read=DEPTH, skippable=DEPTH)
    assert results.count(None) >= 15
    wait_until(lambda: consumer.source.search(search_of()))


def test_search_goes_on_behind_the_skipped_messages_of_all_priorities(broker):
    consumer = behind_backlog(broker, [], backlog=DEPTH + 101)
    broker.publish(range(5_000, 5_100), priority=5)
    tasks = ["sms", "shop.add", "mail"]
    for priority in 0, 5:  # which of the two comes first depends on the broker
        publish_tasks(broker, ["shop.add"] * 10 + tasks, priority=priority)
    result = consumer.source.search(search_of({"sms": 0}, start=DEPTH + 201 + len(tasks) + 10))
    assert result == SearchResult(1, has_more=False, is_partial=False, read=12, skippable=9)
    assert consumer.numbers == [10_012]


@pytest.mark.parametrize("task", ["größe", 'a"b', "a\\b", "a%b.(c"])
def test_search_knows_unusual_task_names(broker, task):
    consumer = behind_backlog(broker, [task, "mail"])
    consumer.source.search(search_of({task: 0}))
    assert consumer.numbers == [10_001]


@pytest.mark.parametrize("room", [0, 4])
def test_search_counts_messages_without_a_name_like_one_task_name(broker, room):
    consumer = behind_backlog(broker, [])
    nameless = envelope(500)
    del nameless.headers["task"]
    broker.publisher.publish([Outgoing(nameless, QUEUE.name, queue=QUEUE)])
    publish_tasks(broker, ["mail"])
    result = consumer.source.search(search_of({NAMELESS: room}))
    assert (result.read, consumer.numbers) == (21, [500, 10_000] if room else [10_000])


def test_concurrent_searches_take_each_message_once(broker):
    consumers = [behind_backlog(broker, ["mail"] * 300), *(broker.consume(prefetch=1) for _ in range(2))]
    for consumer in consumers[1:]:
        consumer.take(1)

    def search_all(consumer):
        deadline = time.monotonic() + 30
        while sum(len(each.got) for each in consumers) < 300 and time.monotonic() < deadline:
            consumer.source.search(search_of())

    threads = [threading.Thread(target=search_all, args=[each]) for each in consumers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert sorted(number for each in consumers for number in each.numbers) == list(range(10_000, 10_300))


def test_search_takes_nothing_after_a_stop_or_from_a_cancelled_queue(broker):
    consumer = behind_backlog(broker, ["mail"])
    consumer.source.cancel_queue(QUEUE.name)
    assert consumer.source.search(search_of()) is None
    consumer.source.add_queue(QUEUE)
    consumer.source.stop()
    assert consumer.source.search(search_of()) is None


# --- Redis


@pytest.mark.full
def test_workers_on_redis_share_the_pause_if_they_search_past_the_same_names(own_redis):
    first = behind_backlog(own_redis, ["mail"], backlog=DEPTH - 10)
    second = own_redis.consume(prefetch=1)
    second.take(1)
    wait_until(lambda: first.source.search(search_of({"mail": 0})) and not second.source.search(search_of({"mail": 0})))
    assert second.source.search(search_of()).taken == 1


@pytest.mark.full
def test_search_on_redis_reads_a_limited_number_of_bytes(own_redis):
    consumer = behind_backlog(own_redis, [], backlog=2)
    own_redis.publish(range(2, 40), padding="x" * (SEARCH_BYTES // 16))
    publish_tasks(own_redis, ["mail"])
    result = consumer.source.search(search_of())
    assert (result.taken, result.is_partial, result.skippable) == (0, True, result.read)
    assert result.read == 1 + 15  # a small message, and the large ones that fit into the limit


@pytest.mark.full
def test_search_on_redis_reads_only_one_of_the_largest_messages(own_redis):
    consumer = behind_backlog(own_redis, [], backlog=1)
    own_redis.publish(range(1, 10), padding="x" * 5_000_000)
    result = consumer.source.search(search_of())
    assert (result.read, result.is_partial) == (1, True)


@pytest.mark.full
@pytest.mark.parametrize(("before", "after"), [(300_000, 0), (100_000, 100_000), (0, 300_000)])
def test_search_does_not_stall_redis_however_long_the_queue_is(own_redis, before, after):
    consumer = behind_backlog(own_redis, [], backlog=2)
    redis = client(own_redis.url)
    filler = redis.lindex(QUEUE.name, 0)

    def fill(count):
        for _ in range(count // 1_000):
            redis.lpush(QUEUE.name, *[filler] * 1_000)

    fill(before)
    publish_tasks(own_redis, ["mail", "shop.add"] * 200)
    fill(after)

    def cpu_seconds():
        cpu = redis.info("cpu")
        return cpu["used_cpu_sys"] + cpu["used_cpu_user"]

    def has_found_all():
        began = cpu_seconds()
        consumer.source.search(search_of(default_room=200, limit=200, start=before))
        speed.at_most(cpu_seconds() - began, 0.05, "Redis' CPU seconds for a search")
        return len(consumer.got) >= 200

    wait_until(has_found_all, 30)
    assert consumer.numbers == list(range(10_000, 10_400, 2))
    assert redis.llen(QUEUE.name) == 1 + before + 200 + after
    left = redis.lrange(QUEUE.name, after, after + 199)
    assert [int(json.loads(each)["headers"]["id"]) for each in reversed(left)] == list(range(10_001, 10_400, 2))


@pytest.mark.full
def test_search_on_redis_leaves_messages_that_only_seem_to_have_another_name(own_redis):
    consumer = behind_backlog(own_redis, [])
    nested = json.dumps({"headers": {"context": {"task": "mail"}, "task": "shop.add"}})
    odd = [nested, '"task": "mail"', '{"headers": "x", "task": "mail"}', '{"headers": {"task": 1}}', "", b"\xff"]
    redis = client(own_redis.url)
    redis.lpush(QUEUE.name, *odd)
    publish_tasks(own_redis, ["mail"])
    consumer.source.search(search_of({NAMELESS: 0}))
    assert (consumer.numbers, redis.llen(QUEUE.name)) == ([10_000], 19 + len(odd))


@pytest.mark.full
def test_search_works_while_redis_is_out_of_memory(own_redis):
    consumer = behind_backlog(own_redis, ["mail"])
    client(own_redis.url).config_set("maxmemory", 1)
    assert consumer.source.search(search_of()).taken == 1


@pytest.mark.parametrize("command", ["lrange", "lset", "lrem", "set", "hset"])
@pytest.mark.full
def test_a_refused_search_loses_nothing_and_the_queue_is_still_consumed(own_redis, command):
    consumer = behind_backlog(own_redis, ["mail"])
    redis = client(own_redis.url)
    redis.execute_command("ACL", "SETUSER", "default", f"-{command}")
    consumer.source.search(search_of())
    assert (consumer.got, consumer.source.poll_problem) == ([], "")
    redis.execute_command("ACL", "SETUSER", "default", "+@all")
    own_redis.assert_left([*range(1, 20), 10_000])
