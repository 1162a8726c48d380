"""AmqpPublisher on a real RabbitMQ: confirms, messages that are not taken, iterators, replaced deliveries."""

from __future__ import annotations

import threading

from tests.support.amqp_process import run
from tests.support.greenproc import each_pool
from tests.support.programs import load_program
from tests.support.proxy import Proxy
from tests.support.rabbitmq import RabbitMQ


@each_pool
def test_what_no_queue_takes_is_an_error_and_the_rest_is_published(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_publisher/unroutable"),
        rabbitmq_url,
    )


def test_a_message_that_cannot_be_encoded_costs_no_connection(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_publisher/unencodable"),
        rabbitmq_url,
    )


@each_pool
def test_a_queue_that_was_deleted_is_declared_again(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_publisher/deleted_queue"),
        rabbitmq_url,
    )


@each_pool
def test_a_full_queue_is_an_error(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_publisher/full_queue"),
        rabbitmq_url,
    )


@each_pool
def test_an_iterator_is_published_while_it_makes_messages(pool: str, rabbitmq_url: str) -> None:
    """Its own error comes out when all before it are confirmed, apart from those that were to be written with it."""
    run(
        pool,
        load_program("amqp_publisher/iterator"),
        rabbitmq_url,
    )


@each_pool
def test_a_replaced_delivery_is_acked_after_the_confirm_alone(pool: str, rabbitmq: RabbitMQ) -> None:
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        # resumed by the clock: the process cannot reach the proxy, and what it waits for is the confirm
        proxy.freeze()
        threading.Timer(2.0, proxy.resume).start()
        run(
            pool,
            load_program("amqp_publisher/replacement"),
            rabbitmq.url_of(vhost, proxy.port),
            rabbitmq.url_of(vhost),
        )
