"""AmqpPublisher's connections: dropped, frozen, idle, blocked by an alarm, and shared by callers that get killed."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest

from greenworker.broker.amqp import connection as amqp_connection
from tests.support import speed
from tests.support.broker.amqp_process import run
from tests.support.greenproc import GREEN_POOLS, each_pool, in_full_each_pool
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ

pytestmark = pytest.mark.quick_cases("gevent")


@in_full_each_pool
def test_publisher_reconnects_after_disconnect(pool: str, rabbitmq: RabbitMQ) -> None:
    """No message is lost to a disconnect while idle, or to repeated disconnects while publishing."""
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        stop = threading.Event()

        def cut_now_and_then() -> None:
            pause = 0.15
            while not stop.wait(pause):
                proxy.cut()
                if proxy.accepted:  # the program may take seconds to start
                    pause *= 1.2  # back off, so that connecting eventually succeeds on a slow machine

        thread = threading.Thread(target=cut_now_and_then)
        thread.start()
        try:
            run(
                pool,
                load_program("amqp_publisher_connections/cut"),
                rabbitmq.url_of(vhost, proxy.port),
                rabbitmq.url_of(vhost),
            )
        finally:
            stop.set()
            thread.join()
        assert proxy.accepted > 2, "it was never cut"


@in_full_each_pool
def test_publish_to_frozen_broker_times_out(pool: str, rabbitmq: RabbitMQ) -> None:
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        proxy.freeze()
        program = load_program("amqp_publisher_connections/frozen_broker")
        took = float(run(pool, program, rabbitmq.url_of(vhost, proxy.port)))
    assert took > 0.9
    speed.at_most(took, 3, "seconds to time out")


@in_full_each_pool
def test_idle_connection_stays_open_and_stale_one_is_replaced(pool: str, rabbitmq: RabbitMQ) -> None:
    """The options enable heartbeats, but nothing would send them between publishes."""
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        run(
            pool,
            load_program("amqp_publisher_connections/idle_connection"),
            rabbitmq.url_of(vhost, proxy.port),
            rabbitmq.url_of(vhost),
        )
        assert proxy.accepted == 2


@each_pool
def test_many_callers_share_few_connections(pool: str, rabbitmq: RabbitMQ) -> None:
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        run(
            pool,
            load_program("amqp_publisher_connections/many_callers"),
            rabbitmq.url_of(vhost, proxy.port),
            rabbitmq.url_of(vhost),
        )
        assert proxy.accepted <= 3


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_time_limit_during_publish_does_not_affect_other_publishes(pool: str, rabbitmq_url: str) -> None:
    """Greenlets are killed at random points while publishing a large body. The others must get intact connections."""
    run(
        pool,
        load_program("amqp_publisher_connections/killed_during_publish"),
        rabbitmq_url,
    )


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_time_limit_during_shared_round_trip_causes_no_duplicates(pool: str, rabbitmq_url: str) -> None:
    """The first caller publishes the other callers' messages too, and is killed while doing so."""
    run(
        pool,
        load_program("amqp_publisher_connections/killed_during_shared_round_trip"),
        rabbitmq_url,
    )


@in_full_each_pool
def test_messages_blocked_by_alarm_are_published_once(pool: str, rabbitmq: RabbitMQ, tmp_path: Path) -> None:
    """RabbitMQ buffers what it receives during an alarm and publishes it later, so each retry would add a copy.

    10 MB exceeds its buffers, so the write blocks too. The alarm outlasts the kernel's timeout for a peer that does not
    read.
    """
    alarm = "{resource_limit, memory, node()}"
    rabbitmq.evaluate(f"rabbit_alarm:set_alarm({{{alarm}, []}}).")
    waited = tmp_path / "waited"

    def clear_alarm() -> None:
        try:
            wait_until(waited.exists, 60.0)
        finally:
            rabbitmq.evaluate(f"rabbit_alarm:clear_alarm({alarm}).")

    over = threading.Thread(target=clear_alarm)
    over.start()
    try:
        run(pool, load_program("amqp_publisher_connections/alarm"), rabbitmq.new_vhost(), waited)
    finally:
        waited.touch()
        over.join()


def test_broker_has_the_whole_timeout_to_read_after_an_alarm(
    rabbitmq: RabbitMQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(amqp_connection, "USER_TIMEOUT_MS", 2_000)
    with Proxy(rabbitmq.port) as proxy:
        connection = amqp_connection.AmqpConnection(f"127.0.0.1:{proxy.port}")
        connection.connect()
        proxy.freeze()
        connection._on_blocked()
        connection.sock.settimeout(2.5)
        with suppress(TimeoutError):
            connection.sock.sendall(bytes(50_000_000))
        unblocked_at = time.monotonic()
        connection._on_unblocked()
        with pytest.raises(ConnectionError, match="not responding"):
            connection.drain_events(timeout=30)
        assert time.monotonic() - unblocked_at > 1.9
        connection.collect()
