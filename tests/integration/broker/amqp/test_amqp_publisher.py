"""AmqpPublisher on a real RabbitMQ: confirms, rejected messages, iterators and replaced deliveries."""

from __future__ import annotations

import threading

import pytest

from tests.support.broker.amqp_process import run
from tests.support.greenproc import each_pool
from tests.support.programs import load_program
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ

pytestmark = pytest.mark.quick_cases("gevent")


@each_pool
def test_unroutable_message_raises_and_others_are_published(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_publisher/unroutable"),
        rabbitmq_url,
    )


def test_unencodable_message_does_not_close_connection(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_publisher/unencodable"),
        rabbitmq_url,
    )


@each_pool
def test_deleted_queue_is_redeclared(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_publisher/deleted_queue"),
        rabbitmq_url,
    )


@each_pool
def test_publishing_to_full_queue_raises(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_publisher/full_queue"),
        rabbitmq_url,
    )


@each_pool
def test_iterator_is_published_incrementally(pool: str, rabbitmq_url: str) -> None:
    """An error from the iterator is raised once earlier messages are confirmed, except those in the same write."""
    run(
        pool,
        load_program("amqp_publisher/iterator"),
        rabbitmq_url,
    )


@each_pool
def test_replaced_delivery_is_acked_only_after_confirm(pool: str, rabbitmq: RabbitMQ) -> None:
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        # A timer resumes the proxy: the subprocess cannot control it, and is waiting for the confirm.
        proxy.freeze()
        threading.Timer(2.0, proxy.resume).start()
        run(
            pool,
            load_program("amqp_publisher/replacement"),
            rabbitmq.url_of(vhost, proxy.port),
            rabbitmq.url_of(vhost),
        )
