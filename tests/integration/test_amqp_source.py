"""AmqpSource on a real RabbitMQ, under each pool: deliveries, settlements, what a stop and a close give back."""

from __future__ import annotations

import json

import pytest

from tests.support.amqp_process import run
from tests.support.greenproc import each_pool, in_full_each_pool
from tests.support.programs import load_program
from tests.support.rabbitmq import RabbitMQ


@each_pool
def test_a_message_arrives_as_it_was_sent_and_its_ack_counts(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_source/round_trip"),
        rabbitmq_url,
    )


@pytest.mark.timing
@each_pool
def test_a_settlement_never_waits_for_the_next_delivery(pool: str, rabbitmq_url: str) -> None:
    """Prefetch 1: the next message comes only after the ack. With any poll interval in between it would show."""
    printed = run(
        pool,
        load_program("amqp_source/prompt_settlement"),
        rabbitmq_url,
    )
    seconds_a_message = json.loads(printed) / 500
    assert seconds_a_message < 0.02


@each_pool
def test_what_rings_while_a_reply_is_awaited_still_wakes_the_loop(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_source/wakeup_during_reply"),
        rabbitmq_url,
    )


@each_pool
def test_out_of_order_settlements_settle_each_message_once(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_source/out_of_order_settlements"),
        rabbitmq_url,
    )


@each_pool
@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_close_gives_back_what_is_unsettled_and_keeps_what_is_acked(pool: str, kind: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_source/close"),
        rabbitmq_url,
        kind,
    )


@each_pool
def test_after_stop_nothing_is_handed_out_any_more(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_source/stop"),
        rabbitmq_url,
    )


@pytest.mark.full
@in_full_each_pool
def test_a_body_of_100_megabytes(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_source/huge_body"),
        rabbitmq_url,
    )


def test_properties_that_cannot_be_read_do_not_stop_the_others(rabbitmq_url: str) -> None:
    """Written past py-amqp: RabbitMQ passes the bytes on as they are."""
    run(
        "threads",
        load_program("amqp_source/unreadable_properties"),
        rabbitmq_url,
    )


def test_a_task_longer_than_the_consumer_timeout_costs_its_channel_alone(rabbitmq: RabbitMQ, rabbitmq_url: str) -> None:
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


def test_what_was_read_along_with_a_reply_is_handed_out(rabbitmq_url: str) -> None:
    """The socket has nothing more to tell, for the broker waits for an ack: only the buffer knows of the message."""
    run(
        "threads",
        load_program("amqp_source/delivery_with_reply"),
        rabbitmq_url,
    )
