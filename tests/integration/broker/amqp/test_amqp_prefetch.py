"""How many messages AmqpSource prefetches, and from which queue: limits, windows, weights and strict order."""

from __future__ import annotations

import pytest

from tests.support.broker.amqp_process import run
from tests.support.greenproc import each_pool, in_full_each_pool
from tests.support.programs import load_program

pytestmark = pytest.mark.quick_cases("gevent")


@in_full_each_pool
def test_quorum_windows_resize_under_load_without_loss_or_duplicates(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_prefetch/quorum_windows"),
        rabbitmq_url,
    )


def test_large_prefetch_uses_several_channels(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_prefetch/several_channels"),
        rabbitmq_url,
    )


@each_pool
def test_slots_are_divided_by_queue_weight(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_prefetch/weights"),
        rabbitmq_url,
    )


@each_pool
def test_strict_order_drains_first_queue_first(pool: str, rabbitmq_url: str) -> None:
    """While the first queue has messages, none is delivered from the others."""
    run(
        pool,
        load_program("amqp_prefetch/strict_order"),
        rabbitmq_url,
    )


def test_quorum_consumer_is_kept_while_it_has_unacked_messages(rabbitmq_url: str) -> None:
    run("threads", load_program("amqp_prefetch/quorum_holders"), rabbitmq_url)
