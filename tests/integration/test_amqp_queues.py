"""Queues that come and go under AmqpSource: added, cancelled, deleted, missing, refused, declared otherwise."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.broker.delivery import Delivery, QueueSpec
from tests.support.amqp_process import run
from tests.support.amqp_scenes import open_source, publish, pump_until
from tests.support.greenproc import each_pool
from tests.support.programs import load_program
from tests.support.rabbitmq import RabbitMQ
from tests.support.scene import amqp_channel


@each_pool
def test_queues_are_added_and_cancelled_while_consuming(pool: str, rabbitmq_url: str) -> None:
    """A quorum queue beside a classic one: the shared limit gives way to windows, and never to none."""
    run(
        pool,
        load_program("amqp_queues/add_and_cancel"),
        rabbitmq_url,
    )


@each_pool
def test_a_deleted_queue_is_declared_again_and_consumed(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_queues/deleted_queue"),
        rabbitmq_url,
    )


def test_a_deleted_queue_that_is_not_ours_is_waited_for(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_queues/deleted_foreign_queue"),
        rabbitmq_url,
    )


def test_a_refused_queue_takes_no_messages_of_others_back(rabbitmq_url: str) -> None:
    """Another consumer has taken it for itself while it was paused."""
    run(
        "threads",
        load_program("amqp_queues/refused_queue"),
        rabbitmq_url,
    )


def test_a_queue_is_discarded_if_it_is_empty(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_queues/discard_if_empty"),
        rabbitmq_url,
    )


def test_questions_about_what_is_missing_leave_no_channel_open(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_queues/no_channel_leak"),
        rabbitmq_url,
    )


def test_a_queue_with_other_arguments_is_used_as_it_is(rabbitmq_url: str) -> None:
    printed = run(
        "threads",
        load_program("amqp_queues/other_arguments"),
        rabbitmq_url,
    )
    assert "Queue q exists with different arguments than [queue q] specifies; using it as is" in printed
    assert "inequivalent arg" in printed


def test_a_missing_queue_that_is_not_ours_is_an_error(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_queues/missing_foreign_queue"),
        rabbitmq_url,
    )


def test_where_queues_are_quorum_queues_unless_they_say_otherwise(rabbitmq: RabbitMQ) -> None:
    """RabbitMQ 3 has no limit for several quorum queues together, and closes the connection that asks for one."""
    run(
        "threads",
        load_program("amqp_queues/quorum_by_default"),
        rabbitmq.new_vhost("quorum"),
    )


def test_an_unknown_argument_is_named_and_not_taken_for_a_queue_that_exists(
    rabbitmq_url: str,
) -> None:
    run(
        "threads",
        load_program("amqp_queues/unknown_argument"),
        rabbitmq_url,
    )


def test_a_queue_that_is_not_durable(rabbitmq: RabbitMQ, tmp_path: Path) -> None:
    """RabbitMQ 4.3 refuses it, as 4.0 does if told to, and closes the connection. Then the queue is durable."""
    body = load_program("amqp_queues/transient_queue")
    if rabbitmq.major < 4:
        run("threads", body, rabbitmq.new_vhost(), "accepts")
        return
    strict = RabbitMQ(tmp_path, "deprecated_features.permit.transient_nonexcl_queues = false")
    strict.start()
    try:
        run("threads", body, strict.url, "refuses")
    finally:
        strict.stop()


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_no_consumer_is_left_that_the_broker_has_cancelled(kind: str, rabbitmq: RabbitMQ) -> None:
    """Quorum queues of RabbitMQ 4.3 do so when a task takes too long, and keep the consumer until we cancel it."""
    url, queue = rabbitmq.new_vhost(), QueueSpec("q", type=kind)
    vhost = url.rpartition("/")[2]
    got: list[Delivery] = []
    publish(url, queue, [1])
    source = open_source("threads", url, got.append)
    source.start([queue], 10)
    pump_until(source, lambda: len(got) == 1)
    [consumer] = source.connection.sinks
    rabbitmq.evaluate(
        f"[rabbit_channel:send_command(P, {{'basic.cancel', <<\"{consumer[1].decode()}\">>, true}}) || "
        f'P <- rabbit_channel:list_local(), rabbit_channel:info(P, [vhost]) =:= [{{vhost, <<"{vhost}">>}}]].'
    )
    pump_until(source, lambda: source.connection.sinks and consumer not in source.connection.sinks)
    got[0].ack()
    publish(url, queue, [2, 3])
    pump_until(source, lambda: len(got) == 3)
    with amqp_channel(url) as channel:
        assert channel.queue_declare("q", passive=True).consumer_count == 1
    source.close()
