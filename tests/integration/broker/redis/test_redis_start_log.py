"""The start records of redelivered tasks in Redis, written by many tasks at once, as after a crash."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.keys import start_key
from greenworker.broker.redis.task_stores import RedisStarts
from greenworker.broker.task_stores import StartRecord
from greenworker.errors import BrokerError
from tests.support.broker.redis_scenes import Keys
from tests.support.servers.proxy import Proxy

CALLERS = 200


@pytest.fixture
def proxy(redis_url):
    with Proxy(urlsplit(redis_url).port) as proxy:
        yield proxy


@pytest.fixture
def log(redis_url, proxy):
    url = redis_url.replace(f":{proxy.target_port}", f":{proxy.port}")
    with closing(RedisStarts([url], ConnectionOptions())) as log:
        yield log


def call_at_once(function):
    """Call ``function(number)`` in CALLERS threads, and return their futures."""
    barrier = threading.Barrier(CALLERS, timeout=30.0)

    def call(number):
        barrier.wait()
        return function(number)

    with ThreadPoolExecutor(CALLERS) as executor:
        return [executor.submit(call, number) for number in range(CALLERS)]


def test_concurrent_calls_share_round_trips_and_get_their_own_replies(log, proxy):
    def write_and_find(number):
        log.write(str(number), StartRecord(number, False, "process"))
        return log.find(str(number))

    found = [future.result() for future in call_at_once(write_and_find)]
    assert found == [StartRecord(number, False, "process") for number in range(CALLERS)]
    assert proxy.taken < 2 * CALLERS  # one round trip per call would be 4 * CALLERS chunks


def test_a_refused_command_fails_only_its_caller(log, redis_url):
    Keys(redis_url).redis.lpush(start_key("7"), "not a string")
    futures = call_at_once(lambda number: log.find(str(number)))
    with pytest.raises(BrokerError, match="WRONGTYPE"):
        futures.pop(7).result()
    assert {future.result() for future in futures} == {None}


def test_an_outage_fails_every_caller_and_the_log_recovers(log, proxy):
    proxy.refuse()
    assert all(isinstance(future.exception(), BrokerError) for future in call_at_once(lambda _: log.find("key")))
    proxy.refuse(False)
    log.write("key", StartRecord(1, True, "process"))
    assert log.find("key") == StartRecord(1, True, "process")
