"""Queues that come and go under AmqpSource: added, cancelled, deleted, missing, refused, declared otherwise."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.broker.delivery import Delivery, QueueSpec
from tests.support.amqp_process import run
from tests.support.amqp_scenes import open_source, publish, pump_until
from tests.support.greenproc import each_pool
from tests.support.rabbitmq import RabbitMQ
from tests.support.scene import amqp_channel


@each_pool
def test_queues_are_added_and_cancelled_while_consuming(pool: str, rabbitmq_url: str) -> None:
    """A quorum queue beside a classic one: the shared limit gives way to windows, and never to none."""
    run(
        pool,
        """
classic, quorum = QueueSpec("classic"), QueueSpec("quorum", type="quorum")
publish(URL, classic, range(2000))
publish(URL, quorum, range(5000, 5100))
source = open_source(POOL, URL, got.append)
source.start([classic], 10)
pump_until(source, lambda: len(got) == 10)
source.add_queue(quorum)
pump_quiet(source, 0.3)
assert source.unsettled == 10, source.unsettled
source.cancel_queue("classic")
handed_out = len(got)
def turn():
    source.pump(0.2)
    for delivery in got:
        delivery.ack()
wait_until(lambda: sum(delivery.queue == "quorum" for delivery in got) == 100, turn)
late = [delivery for delivery in got[handed_out:] if delivery.queue == "classic"]
assert not late, len(late)
source.close()
""",
        rabbitmq_url,
    )


@each_pool
def test_a_deleted_queue_is_declared_again_and_consumed(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        """
import kombu
queues = [QueueSpec("q", max_priority=5), QueueSpec("other")]
source = open_source(POOL, URL, got.append)
source.start(queues, 10)
with kombu.Connection(URL) as other:
    other.default_channel.queue_delete("q")
pump_quiet(source, 0.5)
publish(URL, queues[0], [1])
publish(URL, queues[1], [2])
pump_until(source, lambda: len(got) == 2)
source.close()
""",
        rabbitmq_url,
    )


def test_a_deleted_queue_that_is_not_ours_is_waited_for(rabbitmq_url: str) -> None:
    run(
        "threads",
        """
import kombu
import greenworker.broker.amqp.consumption as module
module.SHORTEST_DELAY = 0.2
ours, theirs = QueueSpec("ours"), QueueSpec("theirs")
not_ours = QueueSpec("theirs", declare=False)
publish(URL, theirs, [])
source = open_source(POOL, URL, got.append)
source.start([ours, not_ours], 10)
with kombu.Connection(URL) as other:
    other.default_channel.queue_delete("theirs")
pump_quiet(source, 0.5)
source.cancel_queue("theirs")
try:
    source.add_queue(not_ours)
except BrokerError as exc:
    assert "queue theirs is not on the broker" in str(exc)
else:
    raise AssertionError("added, but not there")
source.add_queue(not_ours, retry=True)
pump_quiet(source, 0.5)
publish(URL, theirs, [1])
pump_until(source, lambda: len(got) == 1)
source.close()
""",
        rabbitmq_url,
    )


def test_a_refused_queue_takes_no_messages_of_others_back(rabbitmq_url: str) -> None:
    """Another consumer has taken it for itself while it was paused."""
    run(
        "threads",
        """
import kombu
import greenworker.broker.amqp.consumption as module
module.SHORTEST_DELAY = 0.2
queue, paused = QueueSpec("q"), QueueSpec("paused")
publish(URL, queue, [1])
source = open_source(POOL, URL, got.append)
source.start([queue, paused], 10)
pump_until(source, lambda: len(got) == 1)
source.cancel_queue("paused")
with kombu.Connection(URL) as other:
    other.default_channel.basic_consume("paused", False, print, "other", exclusive=True)
    try:
        source.add_queue(paused)
    except BrokerError as exc:
        assert "queue paused: RabbitMQ refuses it" in str(exc), exc
    else:
        raise AssertionError("added, but refused")
    source.add_queue(paused, retry=True)
    assert not got[0].channel.closed, "the running task's message went back"
publish(URL, paused, [2])
pump_until(source, lambda: len(got) == 2)
assert [number_of(delivery) for delivery in got] == [1, 2]
source.close()
""",
        rabbitmq_url,
    )


def test_a_queue_is_discarded_if_it_is_empty(rabbitmq_url: str) -> None:
    run(
        "threads",
        """
import kombu
source = open_source(POOL, URL, got.append)
source.start([QueueSpec("q")], 10)
for kind in ("classic", "quorum"):
    full, empty = QueueSpec(f"{kind}.full", type=kind), QueueSpec(f"{kind}.empty", type=kind)
    publish(URL, full, [1])
    publish(URL, empty, [])
    for queue in (full, empty, empty):
        source.discard(queue)
    assert source.fetch(full, 1, "q") == 1
    with kombu.Connection(URL) as other:
        try:
            other.default_channel.queue_declare(empty.name, passive=True)
        except other.channel_errors:
            continue
    raise AssertionError(f"{empty.name} is still there")
source.close()
""",
        rabbitmq_url,
    )


def test_questions_about_what_is_missing_leave_no_channel_open(rabbitmq_url: str) -> None:
    run(
        "threads",
        """
from greenworker.broker.amqp.delays import DelayTopology
source = open_source(POOL, URL, got.append)
def ask():
    assert source.fetch(QueueSpec("missing"), 1, "missing") == 0
    assert not DelayTopology(source.connection).exists()
    return len(source.connection.channels)
assert ask() == ask()
source.close()
""",
        rabbitmq_url,
    )


def test_a_queue_with_other_arguments_is_used_as_it_is(rabbitmq_url: str) -> None:
    printed = run(
        "threads",
        """
import logging
logging.basicConfig(stream=sys.stdout, level=logging.WARNING)
publish(URL, QueueSpec("q", type="quorum"), range(30))
source = open_source(POOL, URL, got.append)
source.start([QueueSpec("q", max_priority=3), QueueSpec("other")], 10)  # as a shared limit this would be a 540
pump_until(source, lambda: len(got) == 10)
pump_quiet(source, 0.2)
assert source.unsettled == len(got) == 10
source.close()
""",
        rabbitmq_url,
    )
    assert "Queue q exists with other arguments than [queue q] says; used as it is" in printed
    assert "inequivalent arg" in printed


def test_a_missing_queue_that_is_not_ours_is_an_error(rabbitmq_url: str) -> None:
    run(
        "threads",
        """
source = open_source(POOL, URL, got.append)
try:
    source.start([QueueSpec("nowhere", declare=False)], 10)
except ConnectionLostError:
    raise
except BrokerError as exc:
    assert "queue nowhere is not on the broker and [queue nowhere] declare is off" in str(exc), exc
else:
    raise AssertionError("no error")
source.close()
""",
        rabbitmq_url,
    )


def test_where_queues_are_quorum_queues_unless_they_say_otherwise(rabbitmq: RabbitMQ) -> None:
    """RabbitMQ 3 has no limit for several quorum queues together, and closes the connection that asks for one."""
    run(
        "threads",
        """
queues = [QueueSpec("q"), QueueSpec("other"), QueueSpec("urgent", max_priority=5)]
for number, queue in enumerate(queues):
    publish(URL, queue, [number])
source = open_source(POOL, URL, got.append)
source.start(queues, 10)
pump_until(source, lambda: len(got) == 3)
source.add_queue(QueueSpec("late"))
publish(URL, QueueSpec("late"), [3])
pump_until(source, lambda: len(got) == 4)
for name in ("side", "empty"):  # the first as an older greenworker has declared it
    queue = queues[0].beside(name)
    publish(URL, queue if name == "empty" else QueueSpec(name), [])
    source.discard(queue)
source.pump(0.1)
source.close()
""",
        rabbitmq.new_vhost("quorum"),
    )


def test_an_unknown_argument_is_named_and_not_taken_for_a_queue_that_exists(
    rabbitmq_url: str,
) -> None:
    run(
        "threads",
        """
source = open_source(POOL, URL, got.append)
source.start([QueueSpec("q")], 10)
try:
    source.add_queue(QueueSpec("limited", arguments={"x-delivery-limit": 5}))
except BrokerError as exc:
    assert "invalid arg 'x-delivery-limit'" in str(exc), exc
else:
    raise AssertionError("added, but refused")
source.close()
""",
        rabbitmq_url,
    )


def test_a_queue_that_is_not_durable(rabbitmq: RabbitMQ, tmp_path: Path) -> None:
    """RabbitMQ 4.3 refuses it, as 4.0 does if told to, and closes the connection. Then the queue is durable."""
    body = """
refused = QueueSpec("q", durable=False)
entity = kombu.Queue("entity", kombu.Exchange("e"), "key", durable=False)
with_exchange = QueueSpec("entity", durable=False, entity=entity)
source = open_source(POOL, URL, got.append)
source.start([QueueSpec("other"), refused, with_exchange], 10)
publish(URL, refused, [1])
publish(URL, with_exchange, [2])
pump_until(source, lambda: len(got) == 2)
with kombu.Connection(URL) as client:
    for name in ("q", "entity"):
        client.default_channel.queue_declare(name, durable=REFUSES, auto_delete=False)
source.close()
"""
    if rabbitmq.major < 4:
        run("threads", f"import kombu\nREFUSES = False\n{body}", rabbitmq.new_vhost())
        return
    strict = RabbitMQ(tmp_path, "deprecated_features.permit.transient_nonexcl_queues = false")
    strict.start()
    try:
        run("threads", f"import kombu\nREFUSES = True\n{body}", strict.url)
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
