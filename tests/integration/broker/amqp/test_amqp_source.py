"""AmqpSource on a real RabbitMQ, under each pool: deliveries, settlements, and requeueing on stop and close."""

from __future__ import annotations

import json

import pytest

from tests.support import speed
from tests.support.broker.amqp_process import run
from tests.support.greenproc import each_pool, in_full_each_pool
from tests.support.programs import load_program
from tests.support.servers.rabbitmq import RabbitMQ

pytestmark = pytest.mark.quick_cases("gevent")


@each_pool
def test_ack_is_sent_without_waiting_for_next_delivery(pool: str, rabbitmq_url: str) -> None:
    """With a prefetch of 1, each message arrives only after the previous ack, so any polling delay would show."""
    printed = run(
        pool,
        load_program("amqp_source/prompt_settlement"),
        rabbitmq_url,
    )
    seconds_a_message = json.loads(printed) / 500
    speed.at_most(seconds_a_message, 0.02, "seconds a message")


@each_pool
def test_wakeup_while_awaiting_reply_is_not_lost(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_source/wakeup_during_reply"),
        rabbitmq_url,
    )


@pytest.mark.full
@in_full_each_pool
def test_receives_body_of_100_megabytes(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_source/huge_body"),
        rabbitmq_url,
    )


def test_unreadable_properties_do_not_block_other_messages(rabbitmq_url: str) -> None:
    """The message is written without py-amqp. RabbitMQ forwards the bytes unchanged."""
    run(
        "threads",
        load_program("amqp_source/unreadable_properties"),
        rabbitmq_url,
    )


def test_consumer_timeout_closes_only_affected_channel(rabbitmq: RabbitMQ, rabbitmq_url: str) -> None:
    rabbitmq.evaluate("application:set_env(rabbit, consumer_timeout, 1000).")
    rabbitmq.evaluate("application:set_env(rabbit, channel_tick_interval, 500).")
    try:
        run(
            "threads",
            load_program("amqp_source/consumer_timeout"),
            rabbitmq_url,
        )
    finally:
        rabbitmq.evaluate("application:set_env(rabbit, consumer_timeout, 1800000).")
        rabbitmq.evaluate("application:set_env(rabbit, channel_tick_interval, 60000).")


def test_message_read_together_with_reply_is_delivered(rabbitmq_url: str) -> None:
    """The message is only in the read buffer. The socket stays silent, because the broker is waiting for an ack."""
    run(
        "threads",
        load_program("amqp_source/delivery_with_reply"),
        rabbitmq_url,
    )
