"""Delayed messages parked on RabbitMQ are delivered when due, even if their queue was deleted in the meantime."""

from __future__ import annotations

import celery
import kombu
import pytest
from kombu.transport import native_delayed_delivery
from kombu.transport.native_delayed_delivery import CELERY_DELAYED_DELIVERY_EXCHANGE

from greenworker.broker.amqp.delays import MAX_DELAY, DelayTopology, relay_of, relay_suffix
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import make_driver
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.protocol.message import TaskMessage, encode_task
from tests.support.broker.amqp_process import run
from tests.support.greenproc import in_full_each_pool
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.rabbitmq import RabbitMQ


def park(url: str, *queues: QueueSpec, delay: float = 1.0) -> None:
    """Park one task for each queue, with the queue's name as its id."""
    publisher = make_driver([url], ConnectionOptions()).publisher(PublisherOptions())
    tasks = [encode_task(TaskMessage(queue.name, "shop.add")) for queue in queues]
    publisher.publish([Outgoing(task, q.name, queue=q, delay=delay) for task, q in zip(tasks, queues, strict=True)])
    publisher.close()


def counts(url: str, *queues: str) -> list[int | None]:
    purger = make_driver([url], ConnectionOptions()).purger(PublisherOptions())
    try:
        return purger.count(queues)
    finally:
        purger.close()


def delete(url: str, queue: str) -> None:
    with kombu.Connection(url) as connection:
        connection.default_channel.queue_delete(queue)


@in_full_each_pool
def test_parked_message_is_delivered_when_due(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_delays/parked_until_due"),
        rabbitmq_url,
    )


@pytest.mark.full
@in_full_each_pool
def test_parked_messages_reach_redeclared_queue(pool: str, rabbitmq_url: str) -> None:
    """Covers messages parked before and after the deletion, over a connection that had already bound the queue."""
    run(
        pool,
        load_program("amqp_delays/queue_redeclared"),
        rabbitmq_url,
    )


def test_parked_messages_reach_queue_deleted_while_unconsumed(rabbitmq_url: str) -> None:
    """One queue is consumed from the start, and the other is added later."""
    run(
        "threads",
        load_program("amqp_delays/queue_deleted_while_unused"),
        rabbitmq_url,
    )


def test_publisher_rebinds_deleted_queue_to_delay_exchanges(rabbitmq_url: str) -> None:
    run(
        "threads",
        load_program("amqp_delays/publisher_rebinds"),
        rabbitmq_url,
    )


@pytest.mark.full
def test_parked_messages_reach_queue_recreated_by_client(rabbitmq_url: str) -> None:
    """No worker is running to bind the queue. Another client binds it, or the same one once its cache has expired."""
    run(
        "threads",
        load_program("amqp_delays/queue_recreated_by_client"),
        rabbitmq_url,
    )


@pytest.mark.full
def test_parked_message_is_delivered_once_to_queue_recreated_by_celery(
    rabbitmq_url: str,
) -> None:
    """Also covers queue names with a common suffix, and the bindings that Celery and earlier versions create."""
    names = ["celery", "high", "mail.high", "mail%2Ehigh"]
    park(rabbitmq_url, *map(QueueSpec, names), delay=2.0)
    delete(rabbitmq_url, "celery")
    with celery.Celery(broker=rabbitmq_url, set_as_current=False) as client, kombu.Connection(rabbitmq_url) as other:
        client.send_task("shop.add")
        other.default_channel.queue_bind("high", CELERY_DELAYED_DELIVERY_EXCHANGE, "#.high")
    wait_until(lambda: counts(rabbitmq_url, *names) == [2, 1, 1, 1], 10, state=lambda: counts(rabbitmq_url, *names))


@pytest.mark.full
def test_messages_for_missing_queue_arrive_later_and_block_no_others(rabbitmq_url: str) -> None:
    """A delay queue stops forwarding while 32 of its messages are unroutable."""
    park(rabbitmq_url, *[QueueSpec("gone")] * 50, QueueSpec("other"), delay=2.0)
    delete(rabbitmq_url, "gone")
    wait_until(lambda: counts(rabbitmq_url, "other") == [1], 10)
    with kombu.Connection(rabbitmq_url) as connection:
        connection.default_channel.queue_declare("gone", durable=True, auto_delete=False)
    wait_until(lambda: counts(rabbitmq_url, "gone") == [50], 200)


def test_queue_without_relay_still_receives_parked_messages(
    rabbitmq: RabbitMQ, rabbitmq_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    rabbitmq.set_password("narrow", "narrow")
    rabbitmq.allow("narrow", rabbitmq_url.rpartition("/")[2], declares="^(?!forbidden.+)")
    queues = [QueueSpec("forbidden"), QueueSpec("long" * 49), QueueSpec("temporary", arguments={"x-expires": 60_000})]
    park(rabbitmq_url.replace("guest:guest", "narrow:narrow"), *queues)
    names = [queue.name for queue in queues]
    wait_until(lambda: counts(rabbitmq_url, *names) == [1, 1, 1], 10)
    assert counts(rabbitmq_url, *map(relay_of, names)) == [None] * 3
    refused, too_long = (record.getMessage() for record in caplog.records if "would prevent that" in record.msg)
    assert "forbidden.greenworker-due" in refused and "ACCESS_REFUSED" in refused
    assert too_long.endswith("its name would be too long")


@pytest.mark.full
def test_parking_reuses_delay_topology_of_other_queue_type(rabbitmq_url: str) -> None:
    """Celery declares quorum queues by default, and can be configured to use classic ones."""
    run(
        "threads",
        load_program("amqp_delays/other_topology"),
        rabbitmq_url,
    )


@pytest.mark.full
def test_topology_and_routing_keys_equal_those_of_kombu(rabbitmq: RabbitMQ, rabbitmq_url: str) -> None:
    """The broker itself refuses a second declaration with other arguments, which leaves the bindings to compare."""

    def count_bindings() -> int:
        vhost = rabbitmq_url.rpartition("/")[2]
        return int(rabbitmq.evaluate(f'length(rabbit_binding:list(<<"{vhost}">>)).'))

    with kombu.Connection(rabbitmq_url) as connection:
        connection.default_channel.queue_declare("orders", durable=True, auto_delete=False)
        topology = DelayTopology(connection.connection)
        for seconds in (1, 6, 3_000, MAX_DELAY):
            exchange, key = topology.route(seconds, "orders")
            assert exchange == native_delayed_delivery.level_name(seconds.bit_length() - 1)
            assert key == native_delayed_delivery.calculate_routing_key(seconds, relay_suffix("orders"))
        ours = count_bindings()
        native_delayed_delivery.declare_native_delayed_delivery_exchanges_and_queues(connection, "quorum")
    assert count_bindings() == ours
    # A level has two bindings, and its queue one to the default exchange. The queue and its relay have two each.
    assert ours == 28 * 3 + 4
