"""The store of failed tasks stays within its bounds on each broker."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.failed_tasks import MAX_BYTES, MAX_TASKS, FailedStore, StoredFailure
from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.redis.expiring import BLIND_BYTES
from greenworker.broker.sqlite.store import QueueStore
from greenworker.errors import RefusedError
from greenworker.settings.urls import database_path
from tests.conftest import new_broker_url
from tests.support.broker.queue_file import Consumer
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, amqp_channel, sqlite_url, waiting_on
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer, client


def store_at(url: str) -> FailedStore:
    store = make_driver([url], ConnectionOptions(global_keyprefix="{shop}:")).failed_store(PublisherOptions())
    assert store is not None
    return store


def add(url: str, numbers: Sequence[int], size: int = 10, lifetime: float = 60.0, queue: str = "mail") -> None:
    with closing(store_at(url)) as store:
        for start in range(0, len(numbers), 500):
            values = [str(number).ljust(size).encode() for number in numbers[start : start + 500]]
            store.add(queue, [StoredFailure(value, lifetime) for value in values])


def read(url: str, queue: str = "mail") -> list[int]:
    with ExitStack() as stack:
        lists = [stack.enter_context(closing(each)) for each in store_at(url).open([queue])]
        return [int(letter.envelope.body.strip()) for each in lists for letter in each.browse()]


@pytest.fixture(params=BROKERS)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    Consumer(tmp_path / "state" / "broker.db").close()  # creates the file, as a worker does
    return new_broker_url(request.param, tmp_path, request)


@pytest.fixture
def small_redis(redis_url: str, tmp_path: Path) -> Iterator[str]:
    with RedisServer(tmp_path, options={"maxmemory": "20000000"}) as server:
        yield server.url()


@pytest.mark.quick_cases("redis")
def test_the_oldest_go_when_there_are_too_many_or_too_large(url: str) -> None:
    assert read(url) == []
    add(url, range(MAX_TASKS + 10))
    assert read(url) == list(range(10, MAX_TASKS + 10))
    add(url, range(10), size=MAX_BYTES // 8)
    assert read(url) == list(range(4 if url.startswith("redis") else 2, 10))  # Redis allows for its overhead
    add(url, range(4), size=MAX_BYTES // 8, queue="other")
    assert len(read(url)) == {"amqp": 8, "redi": 2, "sqli": 4, "post": 4}[url[:4]]  # RabbitMQ's bounds are per queue
    with ExitStack() as stack:
        for each in store_at(url).open(["mail", "other"]):
            assert stack.enter_context(closing(each)).drop(list(each.browse()))
    assert read(url) == []


def test_redis_and_rabbitmq_expire_tasks_without_a_worker(redis_url: str, rabbitmq_url: str) -> None:
    for url in redis_url, rabbitmq_url:
        add(url, [1], lifetime=0.2)
    with client(redis_url) as redis:
        wait_until(lambda: not redis.keys(), state=redis.keys)
    wait_until(lambda: not waiting_on(rabbitmq_url, "mail.greenworker.failed"))


def test_the_embedded_broker_expires_them_like_other_messages_and_keeps_its_schema(tmp_path: Path) -> None:
    url = sqlite_url(tmp_path)
    Consumer(database_path(url)).close()
    with closing(QueueStore(database_path(url))) as store, closing(sqlite3.connect(store.path)) as file:
        before = file.execute("SELECT * FROM sqlite_schema, pragma_user_version").fetchall()
        add(url, [1], lifetime=0.2)
        add(url, [2])
        assert file.execute("SELECT * FROM sqlite_schema, pragma_user_version").fetchall() == before
        wait_until(store.has_expired)
        assert read(url) == [2]  # also while no worker runs
        store.expire()
        assert file.execute("SELECT count(*) FROM contents").fetchone() == (1,)


def test_redis_gives_them_a_twentieth_of_its_memory_and_nothing_when_it_is_short(small_redis: str) -> None:
    add(small_redis, range(1_000), size=2_100)
    kept = read(small_redis)
    with client(small_redis) as redis:
        assert 700_000 < sum(redis.memory_usage(key, samples=0) for key in redis.keys("*")) <= 1_000_000
        assert kept[-1] == 999
        with pytest.raises(RefusedError, match="larger than half"):
            add(small_redis, [1_000], size=900_000)
        while redis.info("memory")["used_memory"] < 17_000_000:
            redis.rpush("filler", "x" * 100_000)
    with pytest.raises(RefusedError, match=r"uses \d+% of its maxmemory"):
        add(small_redis, [1_000])
    assert read(small_redis) == kept


def test_redis_that_hides_its_memory_gets_a_small_budget(small_redis: str) -> None:
    with client(small_redis) as redis:
        redis.execute_command("ACL", "SETUSER", "shop", "on", ">word", "~*", "&*", "+@all", "-@dangerous")
    url = small_redis.replace("://", "://shop:word@")
    add(url, range(10), size=BLIND_BYTES // 8)
    assert read(url) == list(range(4, 10))


def test_rabbitmq_policies_neither_refuse_nor_forward_them(rabbitmq: RabbitMQ, rabbitmq_url: str) -> None:
    with amqp_channel(rabbitmq_url) as channel:
        channel.exchange_declare("theirs", "fanout")
        channel.queue_declare("theirs", durable=True, auto_delete=False)
        channel.queue_bind("theirs", "theirs")
    policy = (
        '[{<<"max-length">>, 2}, {<<"overflow">>, <<"reject-publish">>}, {<<"dead-letter-exchange">>, <<"theirs">>}]'
    )
    vhost = rabbitmq_url.rpartition("/")[2]
    rabbitmq.evaluate(
        f'ok = rabbit_policy:set(<<"{vhost}">>, <<"p">>, <<"^mail">>, {policy}, 0, <<"queues">>, <<"t">>).'
    )
    add(rabbitmq_url, range(5))
    assert read(rabbitmq_url) == [3, 4]
    assert waiting_on(rabbitmq_url, "theirs") == 0


def test_readers_on_rabbitmq_take_turns(rabbitmq_url: str) -> None:
    add(rabbitmq_url, range(3))
    (first,) = store_at(rabbitmq_url).open(["mail"])
    assert len(list(first.browse())) == 3
    closer = threading.Timer(0.3, first.close)
    closer.start()
    assert read(rabbitmq_url) == [0, 1, 2]
    closer.join()
