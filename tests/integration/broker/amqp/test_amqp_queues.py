"""AmqpSource with queues that are added, cancelled, deleted, missing, refused or declared with other arguments."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.broker.delivery import Delivery, QueueSpec
from tests.support.broker.amqp_process import run
from tests.support.broker.amqp_scenes import open_source, publish, pump_until
from tests.support.greenproc import each_pool
from tests.support.programs import load_program
from tests.support.scene import amqp_channel
from tests.support.servers.rabbitmq import RabbitMQ

pytestmark = pytest.mark.quick_cases("gevent")


@each_pool
def test_queues_are_added_and_cancelled_while_consuming(pool: str, rabbitmq_url: str) -> None:
    """Adding a quorum queue to a classic one replaces the shared limit with windows. Prefetch is never unlimited."""
    run(
        pool,
        load_program("amqp_queues/add_and_cancel"),
        rabbitmq_url,
    )


@each_pool
def test_deleted_queue_is_redeclared_and_consumed(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_queues/deleted_queue"),
        rabbitmq_url,
    )


def test_source_waits_for_deleted_external_queue(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_queues/deleted_foreign_queue"),
        rabbitmq_url,
    )


def test_refused_queue_does_not_requeue_messages_of_other_queues(rabbitmq_url: str) -> None:
    """Another consumer gained exclusive access to the queue while it was paused."""
    run(
        "threads",
        load_program("amqp_queues/refused_queue"),
        rabbitmq_url,
    )


def test_queue_is_discarded_only_if_empty(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_queues/discard_if_empty"),
        rabbitmq_url,
    )


def test_querying_missing_queue_leaks_no_channel(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_queues/no_channel_leak"),
        rabbitmq_url,
    )


def test_queue_with_different_arguments_is_used_as_is(rabbitmq_url: str) -> None:
    printed = run(
        "threads",
        load_program("amqp_queues/other_arguments"),
        rabbitmq_url,
    )
    assert "Queue q exists with different arguments than [queue q] specifies; using it as is" in printed
    assert "inequivalent arg" in printed


def test_missing_external_queue_raises(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_queues/missing_foreign_queue"),
        rabbitmq_url,
    )


def test_consuming_works_when_vhost_defaults_to_quorum_queues(rabbitmq: RabbitMQ) -> None:
    """RabbitMQ 3 has no shared prefetch limit for quorum queues, and closes a connection that asks for one."""
    run(
        "threads",
        load_program("amqp_queues/quorum_by_default"),
        rabbitmq.new_vhost("quorum"),
    )


def test_unknown_argument_is_reported_and_not_mistaken_for_existing_queue(
    rabbitmq_url: str,
) -> None:
    run(
        "threads",
        load_program("amqp_queues/unknown_argument"),
        rabbitmq_url,
    )


def test_transient_queue_falls_back_to_durable_if_refused(rabbitmq: RabbitMQ, tmp_path: Path) -> None:
    """RabbitMQ 4.3 refuses transient queues and closes the connection. So does 4.0, if configured to."""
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
def test_consumer_cancelled_by_broker_is_not_leaked(kind: str, rabbitmq: RabbitMQ) -> None:
    """RabbitMQ 4.3 cancels a quorum consumer whose task takes too long, but keeps it until we cancel it too."""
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
    with amqp_channel(url) as channel:  # a quorum queue counts the cancelled one until it has processed the ack
        pump_until(source, lambda: channel.queue_declare("q", passive=True).consumer_count == 1)
    source.close()
