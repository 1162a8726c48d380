"""Messages with a delay, parked on RabbitMQ: they come when they are due, to queues that were deleted meanwhile too."""

from __future__ import annotations

import celery
import kombu
import pytest
from kombu.transport.native_delayed_delivery import CELERY_DELAYED_DELIVERY_EXCHANGE

from greenworker.broker.amqp.delays import relay_of
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import driver_at
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.protocol.message import TaskMessage, encode_task
from tests.support.amqp_process import run
from tests.support.greenproc import in_full_each_pool
from tests.support.rabbitmq import RabbitMQ
from tests.support.worker import wait_until


def park(url: str, *queues: QueueSpec, delay: float = 1.0) -> None:
    """A task for each queue, whose id is the queue's name."""
    publisher = driver_at([url], ConnectionOptions()).publisher(PublisherOptions())
    tasks = [encode_task(TaskMessage(queue.name, "shop.add")) for queue in queues]
    publisher.publish([Outgoing(task, q.name, queue=q, delay=delay) for task, q in zip(tasks, queues, strict=True)])
    publisher.close()


def counts(url: str, *queues: str) -> list[int | None]:
    purger = driver_at([url], ConnectionOptions()).purger(PublisherOptions())
    try:
        return purger.count(queues)
    finally:
        purger.close()


def delete(url: str, queue: str) -> None:
    with kombu.Connection(url) as connection:
        connection.default_channel.queue_delete(queue)


@in_full_each_pool
def test_a_parked_message_comes_when_it_is_due(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        """
publisher = open_publisher(URL)
other = QueueSpec("other")
publisher.publish([Outgoing(envelope(0), "other", queue=other)])
publisher.publish(outgoing(0, delay=1.0))  # the topology takes its time
source = open_source(POOL, URL, got.append)
source.start([queue, other], 10)
pump_until(source, lambda: len(got) == 2)
began = time.monotonic()
publisher.publish([
    Outgoing(envelope(1, priority=7, expiration=None), "q", queue=queue, delay=2.9),
    Outgoing(envelope(2), "q", queue=queue, delay=0.9),
    Outgoing(envelope(3), "other", delay=3.2),
])
arrived = {}
def turn():
    seen = len(got)
    source.pump(0.2)
    for delivery in got[seen:]:
        arrived[number_of(delivery)] = (time.monotonic() - began, delivery)
wait_until(lambda: len(arrived) == 3, turn)
assert arrived[2][0] < 1.0, arrived
assert 1.9 <= arrived[1][0] < 3.0, arrived
assert 2.9 <= arrived[3][0] < 4.0, arrived
assert arrived[1][1].queue == "q" and arrived[3][1].queue == "other"
delivered = arrived[1][1].envelope
assert "x-death" in delivered.headers, "by which the ledger tells it from the one that was parked"
assert delivered.properties["priority"] == 7 and delivered.properties["correlation_id"] == "1"
assert delivered.body == envelope(1).body
assert "cannot be parked" in failure(publisher, [Outgoing(envelope(4), "x", exchange="amq.direct", delay=5)])
source.close()
publisher.close()
""",
        rabbitmq_url,
    )


@pytest.mark.full
@in_full_each_pool
def test_what_is_parked_reaches_a_queue_that_was_deleted_and_declared_again(pool: str, rabbitmq_url: str) -> None:
    """Both what was parked before and what is parked after, over a connection that has bound the queue before."""
    run(
        pool,
        """
import kombu
publisher = open_publisher(URL, connections=1)
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
publisher.publish(outgoing(0, delay=1.0))  # the topology takes its time
pump_until(source, lambda: len(got) == 1)
publisher.publish(outgoing(1, delay=4.0))
with kombu.Connection(URL) as other:
    other.default_channel.queue_delete("q")
publisher.publish(outgoing(2, delay=2.0))
pump_until(source, lambda: len(got) == 3)
source.close()
publisher.close()
""",
        rabbitmq_url,
    )


def test_what_is_parked_reaches_a_queue_that_was_deleted_while_nobody_consumed_it(rabbitmq_url: str) -> None:
    """One queue is consumed from the start, the other is added."""
    run(
        "threads",
        """
import kombu
queue = QueueSpec("q", arguments={"x-expires": 600_000})  # so it has no relay, and depends on its binding
publisher = open_publisher(URL)
added = dataclasses.replace(queue, name="added")
parked = [Outgoing(envelope(number), each.name, queue=each) for number, each in enumerate([queue, added])]
publisher.publish(parked)
publisher.publish([dataclasses.replace(message, delay=4.0) for message in parked])
with kombu.Connection(URL) as other:
    for name in ("q", "added"):
        other.default_channel.queue_delete(name)
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
source.add_queue(added, retry=True)
pump_until(source, lambda: len(got) == 2, timeout=10)
source.close()
publisher.close()
""",
        rabbitmq_url,
    )


def test_a_publisher_binds_a_deleted_queue_to_the_delay_exchanges_again(rabbitmq_url: str) -> None:
    run(
        "threads",
        """
import kombu
queue = QueueSpec("q", arguments={"x-expires": 600_000})  # so it has no relay, and depends on its binding
publisher = open_publisher(URL, connections=1)
publisher.publish(outgoing(0, delay=1.0))
with kombu.Connection(URL) as other:
    channel = other.default_channel
    channel.queue_delete("q")
    publisher.publish(outgoing(1))  # declares the queue again
    assert channel.basic_get("q", no_ack=True) is not None
    publisher.publish(outgoing(2, delay=1.0))
    wait_until(lambda: channel.basic_get("q", no_ack=True) is not None, timeout=10)
publisher.close()
""",
        rabbitmq_url,
    )


def test_what_is_parked_reaches_a_queue_that_clients_alone_have_made_again(rabbitmq_url: str) -> None:
    """No worker is there to bind it: another client does, or the same one, once it no longer relies on its binding."""
    run(
        "threads",
        """
import kombu
from greenworker.broker.amqp import delays
queue = QueueSpec("q", arguments={"x-expires": 600_000})  # so it has no relay, and depends on its binding
publisher = open_publisher(URL, connections=1)
publisher.publish(outgoing(0, delay=1.0))  # the topology takes its time
with kombu.Connection(URL) as other:
    channel = other.default_channel
    def came():
        message = channel.basic_get("q", no_ack=True)
        return None if message is None else int(message.properties["correlation_id"])
    wait_until(lambda: came() == 0, timeout=10)
    publisher.publish(outgoing(1, delay=2.0))
    channel.queue_delete("q")
    client = open_publisher(URL)
    client.publish(outgoing(2))
    assert came() == 2
    wait_until(lambda: came() == 1, timeout=10)
    channel.queue_delete("q")
    delays.TRUSTED_FOR = 0.0
    publisher.publish(outgoing(3, delay=1.0))
    wait_until(lambda: came() == 3, timeout=10)
client.close()
publisher.close()
""",
        rabbitmq_url,
    )


def test_what_is_parked_reaches_its_own_queue_once_although_celerys_client_has_made_that_again(
    rabbitmq_url: str,
) -> None:
    """Also where the names of queues end alike, and where they are bound as by Celery and earlier versions."""
    names = ["celery", "high", "mail.high", "mail%2Ehigh"]
    park(rabbitmq_url, *map(QueueSpec, names), delay=2.0)
    delete(rabbitmq_url, "celery")
    with celery.Celery(broker=rabbitmq_url, set_as_current=False) as client, kombu.Connection(rabbitmq_url) as other:
        client.send_task("shop.add")
        other.default_channel.queue_bind("high", CELERY_DELAYED_DELIVERY_EXCHANGE, "#.high")
    wait_until(lambda: counts(rabbitmq_url, *names) == [2, 1, 1, 1], 10, state=lambda: counts(rabbitmq_url, *names))


@pytest.mark.full
def test_what_is_due_while_its_queue_is_missing_comes_later_and_keeps_no_other_waiting(rabbitmq_url: str) -> None:
    """A delay queue passes nothing on while 32 of its messages have nowhere to go."""
    park(rabbitmq_url, *[QueueSpec("gone")] * 50, QueueSpec("other"), delay=2.0)
    delete(rabbitmq_url, "gone")
    wait_until(lambda: counts(rabbitmq_url, "other") == [1], 10)
    with kombu.Connection(rabbitmq_url) as connection:
        connection.default_channel.queue_declare("gone", durable=True, auto_delete=False)
    wait_until(lambda: counts(rabbitmq_url, "gone") == [50], 200)


def test_a_queue_that_can_have_no_relay_gets_what_is_parked_all_the_same(
    rabbitmq: RabbitMQ, rabbitmq_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    rabbitmq.let_in("narrow", "narrow")
    rabbitmq.allow("narrow", rabbitmq_url.rpartition("/")[2], declares="^(?!forbidden.+)")
    queues = [QueueSpec("forbidden"), QueueSpec("long" * 49), QueueSpec("temporary", arguments={"x-expires": 60_000})]
    park(rabbitmq_url.replace("guest:guest", "narrow:narrow"), *queues)
    names = [queue.name for queue in queues]
    wait_until(lambda: counts(rabbitmq_url, *names) == [1, 1, 1], 10)
    assert counts(rabbitmq_url, *map(relay_of, names)) == [None] * 3
    refused, too_long = (record.getMessage() for record in caplog.records if "would prevent that" in record.msg)
    assert "forbidden.greenworker-due" in refused and "ACCESS_REFUSED" in refused
    assert too_long.endswith("its name would be too long")


def test_parking_shares_a_topology_of_the_other_kind(rabbitmq_url: str) -> None:
    """Celery's is of quorum queues by default, and can be set to classic ones."""
    run(
        "threads",
        """
import kombu
from kombu.transport.native_delayed_delivery import declare_native_delayed_delivery_exchanges_and_queues
with kombu.Connection(URL) as other:
    declare_native_delayed_delivery_exchanges_and_queues(other, "classic")
publisher = open_publisher(URL)
publisher.publish(outgoing(1, delay=1.0))
link = publisher._links._idle.queue[-1][0]
assert len(link._connection.channels) == 2, link._connection.channels  # the connection's own, and the publishing one
assert fetch(URL, 1) == [1]
publisher.close()
""",
        rabbitmq_url,
    )
