"""Idle consumers of a Redis queue form a waiting list: a message wakes one of them, and skips any that is stuck."""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from greenworker.broker.delivery import Delivery, QueueSpec
from greenworker.broker.redis.consumer import lease, line
from greenworker.broker.redis.keys import line_key
from tests.conftest import skip_or_fail
from tests.support.broker.redis_scenes import QUEUE, Consumer, Keys, consuming, publish
from tests.support.broker.sources import DEADLINE
from tests.support.polling import wait_until
from tests.support.servers.redis_server import RedisServer, client, missing

NEVER = 600.0


@pytest.fixture(autouse=True)
def _no_renewals(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """A renewal of the lease also finds messages, which would hide a missing wakeup."""
    skip_or_fail(request, missing())
    monkeypatch.setattr(lease, "RENEW_INTERVAL", NEVER)


class Fleet:
    """Consumers that each run in a thread."""

    def __init__(self, url: str, stack: contextlib.ExitStack) -> None:
        self.url, self._stack = url, stack
        self._deliveries: queue.Queue[Delivery] = queue.Queue()
        self.redis = client(url)

    def add(self, queues: Sequence[QueueSpec] = (QUEUE,), **options: Any) -> Consumer:
        """Start a consumer, and wait until it is on the waiting list."""
        consumer = self.add_stuck(queues, **options)
        stopping = threading.Event()

        def run() -> None:
            while not stopping.is_set():
                consumer.source.pump(NEVER)

        thread = threading.Thread(target=run)
        thread.start()
        self._stack.callback(lambda: (stopping.set(), consumer.source.wake(), thread.join(DEADLINE)))
        return consumer

    def add_stuck(self, queues: Sequence[QueueSpec] = (QUEUE,), **options: Any) -> Consumer:
        """Start a consumer that joins the waiting list and then does nothing, as if a task blocked it."""
        consumer = self._stack.enter_context(consuming(self.url, queues, lease_timeout=NEVER, **options))
        consumer.source.on_delivery = self._deliveries.put
        wait_until(lambda: self.is_in_line(consumer), step=lambda: consumer.source.pump(0.0))
        return consumer

    def is_in_line(self, consumer: Consumer) -> bool:
        return self.redis.zrank(line_key("q"), consumer.source.session) is not None

    def deliver(self, **properties: Any) -> Delivery:
        """Publish a message and return its delivery."""
        publish(self.url, [1], **properties)
        return self._deliveries.get(timeout=DEADLINE)


@contextlib.contextmanager
def fleet_at(url: str) -> Iterator[Fleet]:
    with contextlib.ExitStack() as stack:
        yield Fleet(url, stack)


@pytest.mark.parametrize("options", [{}, {"rename-command": ["CLIENT", ""]}], ids=["tracking", "no CLIENT"])
def test_commands_per_message_do_not_grow_with_consumer_count(
    options: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line, "CHECK_INTERVAL", NEVER)
    costs = []
    with RedisServer(tmp_path, options=options) as server:
        for size in (2, 40):
            with fleet_at(server.new_database()) as fleet:
                for number in range(size):
                    fleet.add([QUEUE] if options else [QUEUE, QueueSpec(f"own{number}")])
                fleet.redis.config_resetstat()
                for number in range(20):
                    fleet.deliver(priority=number % 10).ack()
                calls = {name: each["calls"] for name, each in fleet.redis.info("commandstats").items()}
                costs.append(sum(calls.values()) - calls["cmdstat_exists"] * bool(options))  # polls depend on the time
    assert costs[1] <= 1.5 * costs[0]


def test_idle_consumers_are_woken_round_robin(redis_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line, "CHECK_INTERVAL", NEVER)
    with fleet_at(redis_url) as fleet:
        consumers = [fleet.add() for _ in range(3)]
        for consumer in consumers * 2:
            assert fleet.deliver().channel is consumer.source
            wait_until(lambda consumer=consumer: fleet.is_in_line(consumer))
    assert Keys(redis_url).left() == {"q"}


def test_dead_full_and_stopped_consumers_are_skipped(redis_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line, "CHECK_INTERVAL", NEVER)
    with fleet_at(redis_url) as fleet:
        stopped, full, dead, last = fleet.add_stuck(), fleet.add(prefetch=1), fleet.add_stuck(), fleet.add()
        dead.die()
        wait_until(lambda: fleet.redis.pubsub_numsub(dead.source._session.channel)[0][1] == 0)
        stopped.source.stop()
        stopped.source.pump(0.0)
        assert [fleet.deliver().channel for _ in range(3)] == [full.source, last.source, last.source]


def test_stuck_consumer_is_replaced_by_next_in_waiting_list(redis_url: str) -> None:
    with fleet_at(redis_url) as fleet:
        stuck, behind = fleet.add_stuck(), fleet.add()
        assert fleet.deliver().channel is behind.source
        assert not fleet.is_in_line(stuck)
        stuck.pump_until(lambda: fleet.is_in_line(stuck))


def test_waking_consumer_takes_few_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line, "CHECK_INTERVAL", NEVER)
    with RedisServer(tmp_path) as server, fleet_at(server.new_database()) as fleet:
        consumers = [fleet.add() for _ in range(3)]

        def is_idle() -> bool:
            return not fleet.redis.hlen("unacked") and fleet.redis.zcount(line_key("q"), 0, "inf") == len(consumers)

        fleet.deliver().ack()
        wait_until(is_idle)  # or the commands of this first message would be counted too
        message = '{"body": "", "properties": {"delivery_tag": "1"}, "content-type": "application/json"}'
        fleet.redis.config_resetstat()
        for _ in range(20):
            fleet.redis.lpush("q", message)
            fleet._deliveries.get(timeout=DEADLINE).ack()
            wait_until(is_idle)
        calls = {name[8:]: each["calls"] for name, each in fleet.redis.info("commandstats").items()}
        assert sum(calls.values()) - calls["zcount"] - calls["hlen"] <= 21 * 20, calls


def test_round_robin_continues_while_redis_is_out_of_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(line, "CHECK_INTERVAL", NEVER)
    with RedisServer(tmp_path) as server, fleet_at(server.new_database()) as fleet:
        consumers = [fleet.add(), fleet.add()]
        publish(fleet.url, [1], queue=QueueSpec("other"))
        fleet.redis.config_set("maxmemory", 1)
        fleet.redis.rename("other", "q")
        assert fleet._deliveries.get(timeout=DEADLINE).channel is consumers[0].source
        wait_until(lambda: fleet.redis.zrank(line_key("q"), consumers[0].source.session) == 1)
    assert "refuses" not in caplog.text
