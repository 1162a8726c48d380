"""AmqpPublisher's connections: cut, frozen, idle, blocked by an alarm, shared by many callers, some of them ended."""

from __future__ import annotations

import threading

import pytest

from tests.support.amqp_process import run
from tests.support.greenproc import GREEN_POOLS, each_pool, in_full_each_pool
from tests.support.programs import load_program
from tests.support.proxy import Proxy
from tests.support.rabbitmq import RabbitMQ


@in_full_each_pool
def test_after_a_cut_it_publishes_over_a_new_connection(pool: str, rabbitmq: RabbitMQ) -> None:
    """Cut while idle, and cut again and again while publishing: nothing is lost."""
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        stop = threading.Event()

        def cut_now_and_then() -> None:
            pause = 0.15
            while not stop.wait(pause):
                proxy.cut()
                pause *= 1.2  # where all is so slow that connecting takes longer, it comes through sooner or later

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
@pytest.mark.timing
def test_a_frozen_broker_ends_a_publish_in_time(pool: str, rabbitmq: RabbitMQ) -> None:
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        proxy.freeze()
        run(
            pool,
            load_program("amqp_publisher_connections/frozen_broker"),
            rabbitmq.url_of(vhost, proxy.port),
        )


@in_full_each_pool
def test_an_idle_connection_lives_on_and_an_old_one_is_not_trusted(pool: str, rabbitmq: RabbitMQ) -> None:
    """The options ask for heartbeats, which nobody would send between two publishes."""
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
def test_a_limit_thrown_into_a_publish_spoils_no_other(pool: str, rabbitmq_url: str) -> None:
    """Greenlets are ended at random points of a publish with a large body; others go on over sound connections."""
    run(
        pool,
        load_program("amqp_publisher_connections/killed_during_publish"),
        rabbitmq_url,
    )


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_a_limit_thrown_into_a_shared_round_trip_doubles_no_others_messages(pool: str, rabbitmq_url: str) -> None:
    """Whoever comes first takes the others' messages along, and is ended on the way."""
    run(
        pool,
        load_program("amqp_publisher_connections/killed_during_shared_round_trip"),
        rabbitmq_url,
    )


@in_full_each_pool
@pytest.mark.timing
def test_what_waits_during_an_alarm_is_published_once(pool: str, rabbitmq: RabbitMQ) -> None:
    """RabbitMQ keeps what it was sent during an alarm, and publishes it afterwards: each try would be one more copy.

    10 MB are more than it takes in, so that the writing has to wait, too. The alarm lasts longer than the kernel waits
    for a broker that leaves unread what it was sent.
    """
    alarm = "{resource_limit, memory, node()}"
    rabbitmq.evaluate(f"rabbit_alarm:set_alarm({{{alarm}, []}}).")
    over = threading.Timer(5.0, rabbitmq.evaluate, [f"rabbit_alarm:clear_alarm({alarm})."])
    over.start()
    try:
        run(
            pool,
            load_program("amqp_publisher_connections/alarm"),
            rabbitmq.new_vhost(),
        )
    finally:
        over.join()
