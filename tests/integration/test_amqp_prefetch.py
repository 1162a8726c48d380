"""How many messages AmqpSource takes at a time, and from which queue: limits, windows, weights, strict order."""

from __future__ import annotations

from tests.support.amqp_process import run
from tests.support.greenproc import each_pool, in_full_each_pool
from tests.support.programs import load_program


@each_pool
def test_a_shared_limit_holds_over_all_classic_queues(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_prefetch/shared_limit"),
        rabbitmq_url,
    )


@in_full_each_pool
def test_windows_of_quorum_queues_change_under_load_without_gap_or_duplicate(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_prefetch/quorum_windows"),
        rabbitmq_url,
    )


def test_a_large_prefetch_takes_several_channels(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_prefetch/several_channels"),
        rabbitmq_url,
    )


@each_pool
def test_weights_share_out_the_slots(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_prefetch/weights"),
        rabbitmq_url,
    )


@each_pool
def test_in_strict_order_the_first_queue_goes_first(pool: str, rabbitmq_url: str) -> None:
    """Once there is something in the first queue, nothing of the others is handed out before it is empty."""
    run(
        pool,
        load_program("amqp_prefetch/strict_order"),
        rabbitmq_url,
    )


def test_a_consumer_of_a_quorum_queue_is_kept_while_it_holds_messages(rabbitmq_url: str) -> None:
    run("threads", load_program("amqp_prefetch/quorum_holders"), rabbitmq_url)
