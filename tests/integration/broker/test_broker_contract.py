"""The contract of Source and Publisher (broker/source.py, broker/publisher.py), which every driver must pass.

The tests use only those interfaces. What one broker does beyond them is tested in that broker's own files.
"""

from __future__ import annotations

import random
import threading
import time
import uuid
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from kombu import Connection

from greenworker.broker.connection import ConnectionLostError, ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import make_driver
from greenworker.broker.publisher import Outgoing, PublisherOptions, Replacement
from greenworker.errors import PublishError
from greenworker.settings.urls import BROKERS, KOMBU, broker_of
from tests.conftest import new_broker_url
from tests.support import speed
from tests.support.broker.amqp_scenes import envelope, number_of
from tests.support.broker.sources import PumpedSource
from tests.support.polling import wait_until
from tests.support.tiers import quick_only

QUIET = 0.1  # seconds of pumping in which a message that should not arrive would have


@dataclass(frozen=True)
class Kind:
    """A broker, and what its driver may leave out."""

    driver: str
    ordered: bool = True
    native: bool = True  # kombu's transports neither flag a redelivery nor report an unroutable message


KINDS = {
    "classic": Kind("amqp"),
    "quorum": Kind("amqp"),
    "redis": Kind("redis"),
    "sqlite": Kind("sqlite"),
    "postgresql": Kind("postgresql"),
    "memory": Kind("kombu", native=False),
    "filesystem": Kind("kombu", ordered=False, native=False),
}


class Broker:
    """A broker with a publisher, and ``queue``, which no other test uses."""

    def __init__(self, name, url, connecting, cleanup):
        self.kind, self.url = KINDS[name], url
        self._type = "quorum" if name == "quorum" else "classic"
        self._connecting, self._cleanup = connecting, cleanup
        self.queue = self.new_queue()
        if name == "sqlite":  # only a source creates the file
            self.consume().close()
        self.publisher = make_driver([url], connecting).publisher(PublisherOptions())
        cleanup.callback(self.publisher.close)

    def new_queue(self):
        return QueueSpec(f"q{uuid.uuid4().hex}", type=self._type)

    def outgoing(self, number, queue=None):
        queue = queue or self.queue
        return Outgoing(envelope(number), queue.name, queue=queue)

    def publish(self, numbers, queue=None):
        self.publisher.publish([self.outgoing(number, queue) for number in numbers])

    def consume(self, *queues, prefetch=1_000, **options):
        consumer = PumpedSource(self.url, queues or [self.queue], prefetch, connecting=self._connecting, **options)
        self._cleanup.callback(consumer.close)
        return consumer

    def assert_left(self, numbers, queue=None):
        """Assert that a new source gets exactly these messages, and return their deliveries."""
        consumer = self.consume(queue or self.queue)
        consumer.pump_until(lambda: len(consumer.got) >= len(numbers))
        consumer.pump_for(QUIET)
        assert sorted(consumer.numbers) == sorted(numbers)
        return consumer.got


@pytest.fixture(
    scope="module", params=quick_only(KINDS, "classic", "quorum", "redis", "sqlite", "postgresql", "memory")
)
def server(request, tmp_path_factory):
    name, folder = request.param, tmp_path_factory.mktemp("broker")
    if KINDS[name].native:
        (folder / "state").mkdir()
        return name, new_broker_url(name, folder, request), ConnectionOptions()
    folders = {"data_folder_in": folder, "data_folder_out": folder, "control_folder": folder / "control"}
    options = {key: str(path) for key, path in folders.items()}
    connecting = ConnectionOptions(make_kombu=lambda url, **more: Connection(url, transport_options=options, **more))
    return name, f"{name}://", connecting


@pytest.fixture
def broker(server):
    with ExitStack() as cleanup:
        yield Broker(*server, cleanup)


def test_every_driver_is_tested(broker):
    assert broker_of(broker.url).driver == broker.kind.driver
    assert {kind.driver for kind in KINDS.values()} == {each.driver for each in (*BROKERS, KOMBU)}


# --- receiving and settling


def test_message_arrives_unchanged_and_is_settled_once(broker):
    queue = replace(broker.new_queue(), exchange=f"x{broker.queue.name}", exchange_type="topic", routing_key="orders.#")
    sent = envelope(1, priority=5, reply_to="me")
    broker.publisher.publish([Outgoing(sent, "orders.new", queue.exchange, queue)])
    consumer = broker.consume(queue)
    [delivery] = consumer.take(1)
    got = delivery.envelope
    if not broker.kind.native:  # kombu adds properties of its own
        got = replace(got, properties={key: got.properties[key] for key in sent.properties})
    assert got == sent
    assert (delivery.queue, delivery.exchange, delivery.routing_key) == (queue.name, queue.exchange, "orders.new")
    assert (delivery.redelivered, consumer.source.unsettled) == (False, 1)
    assert (delivery.ack(), delivery.requeue()) == (True, False)
    consumer.source.flush()
    assert consumer.source.unsettled == 0
    consumer.close()
    assert delivery.channel.closed
    broker.assert_left([], queue)


def test_prefetch_limits_unsettled_deliveries_of_all_queues(broker):
    queues = [broker.queue, broker.new_queue()]
    for queue in queues:
        broker.publish(range(30), queue)
    consumer = broker.consume(*queues, prefetch=10)

    def assert_holds(unsettled, received):
        consumer.pump_until(lambda: len(consumer.got) >= received)
        consumer.pump_for(QUIET)
        assert (consumer.source.unsettled, len(consumer.got)) == (unsettled, received)

    assert_holds(10, 10)
    consumer.source.set_prefetch(24)
    assert_holds(24, 24)
    consumer.source.set_prefetch(4)
    assert_holds(24, 24)
    for delivery in consumer.got[:24]:
        delivery.ack()
    assert_holds(4, 28)


def test_requeued_message_is_redelivered(broker):
    broker.publish([1, 2])
    consumer = broker.consume()
    first, second = consumer.take(2)
    assert first.requeue()
    [again] = consumer.take(1)
    assert (again.envelope.body, number_of(again)) == (first.envelope.body, number_of(first))
    assert again.redelivered or not broker.kind.native
    again.ack()
    second.ack()
    consumer.close()
    broker.assert_left([])


def test_out_of_order_settlements_settle_each_message_once(broker):
    broker.publish(range(300))
    consumer, choices, acked = broker.consume(prefetch=50), random.Random(4), []

    def settle_some():
        choices.shuffle(consumer.got)
        while len(consumer.got) > 20:
            delivery = consumer.got.pop()
            if choices.random() < 0.2:
                delivery.requeue()
            else:
                acked.append(number_of(delivery))
                delivery.ack()
        return len(acked) == 280

    consumer.pump_until(settle_some)
    consumer.pump_until(lambda: len(consumer.got) == 20)
    assert sorted(acked + consumer.numbers) == list(range(300))
    consumer.ack_all()
    consumer.close()
    broker.assert_left([])


def test_concurrent_acks_settle_each_message_once(broker):
    broker.publish(range(500))
    consumer, won = broker.consume(), []
    deliveries = consumer.take(500)
    threads = [threading.Thread(target=lambda: won.extend([each.ack() for each in deliveries])) for _ in range(4)]
    for thread in threads:
        thread.start()
    consumer.pump_until(lambda: consumer.source.unsettled == 0)
    for thread in threads:
        thread.join(10.0)
    assert won.count(True) == 500
    consumer.close()
    broker.assert_left([])


def test_two_sources_get_each_message_once(broker):
    consumers, numbers = [broker.consume(prefetch=20), broker.consume(prefetch=20)], []
    broker.publish(range(200))

    def pump_both():
        for consumer in consumers:
            consumer.source.pump(0.01)
            numbers.extend(consumer.numbers)
            consumer.ack_all()

    wait_until(lambda: len(numbers) >= 200, 20.0, step=pump_both)
    assert sorted(numbers) == list(range(200))


def test_wake_and_settlements_interrupt_the_pump(broker):
    broker.publish([1])
    consumer = broker.consume()
    [delivery] = consumer.take(1)
    began, woken = time.monotonic(), threading.Event()
    threading.Timer(0.02, lambda: (woken.set(), consumer.source.wake())).start()
    while not woken.is_set():
        consumer.source.pump(60.0)
    threading.Timer(0.02, delivery.ack).start()
    while delivery.settled is None:
        consumer.source.pump(60.0)
    speed.at_most(time.monotonic() - began, 5.0, "seconds for both interruptions")


# --- queues


def test_queues_can_be_added_and_cancelled(broker):
    more = replace(broker.queue, name=f"{broker.queue.name}2")  # Redis refuses to track overlapping prefixes
    consumer = broker.consume()
    broker.publish([1], more)
    consumer.pump_for(QUIET)
    assert consumer.got == []
    consumer.source.add_queue(more)
    assert consumer.take(1)[0].queue == more.name
    consumer.source.cancel_queue(broker.queue.name)
    consumer.source.cancel_queue("never consumed")
    broker.publish([2])
    broker.publish([3], more)
    consumer.pump_until(lambda: consumer.got)
    consumer.pump_for(QUIET)
    assert consumer.numbers == [3]
    broker.assert_left([2])


def test_fetch_takes_messages_from_a_queue_that_is_not_consumed(broker):
    side = broker.new_queue()
    broker.publish(range(3), side)
    consumer = broker.consume()
    assert consumer.source.fetch(side, 2, broker.queue.name) == 2
    assert consumer.source.unsettled == len(consumer.got) == 2
    assert {(each.queue, each.routing_key) for each in consumer.got} == {(broker.queue.name, side.name)}
    acked, requeued = consumer.take(2)
    acked.ack()
    requeued.requeue()
    consumer.source.flush()
    consumer.pump_until(lambda: len(consumer.got) == 2 or consumer.source.fetch(side, 5, broker.queue.name) is None)
    assert sorted([number_of(acked), *consumer.numbers]) == [0, 1, 2]
    assert consumer.source.fetch(side, 5, broker.queue.name) == 0


# --- stopping


def test_stop_ends_deliveries_but_still_writes_settlements(broker):
    broker.publish(range(300))
    consumer = broker.consume(prefetch=200)
    consumer.pump_until(lambda: consumer.got)
    consumer.source.stop()
    consumer.source.stop()
    received = consumer.numbers
    for delivery in consumer.got:
        delivery.ack()
    consumer.pump_until(lambda: consumer.source.unsettled == 0)
    consumer.pump_for(QUIET)
    assert consumer.numbers == received
    consumer.close()
    broker.assert_left({*range(300)} - {*received})


def test_close_writes_acks_and_requeues_the_rest(broker):
    broker.publish(range(350))
    consumer = broker.consume()
    deliveries = consumer.take(350)
    for delivery in deliveries[::2]:
        delivery.ack()
    consumer.close()
    consumer.close()
    assert consumer.source.closed
    for delivery in deliveries[1::2]:
        delivery.ack()  # too late, which is not an error
    with pytest.raises(ConnectionLostError):
        consumer.source.pump(0.0)
    again = broker.assert_left([number_of(delivery) for delivery in deliveries[1::2]])
    assert all(delivery.redelivered for delivery in again) or not broker.kind.native


def test_closed_source_leaks_no_file_descriptors(broker):
    def count():
        return len(list(Path("/proc/self/fd").iterdir()))

    broker.consume().close()
    before = count()
    for _ in range(5):
        broker.consume().close()
    wait_until(lambda: count() <= before)


# --- publishing


def test_messages_are_queued_in_order_when_publish_returns(broker):
    count = 1_234 if broker.kind.native else 100  # several batches
    broker.publish(range(count))
    assert not broker.publisher.is_empty(broker.queue.name)
    broker.publisher.close()
    consumer = broker.consume(prefetch=2_000)
    numbers = [number_of(delivery) for delivery in consumer.take(count)]
    assert (numbers if broker.kind.ordered else sorted(numbers)) == list(range(count))


def test_publishing_from_many_threads_loses_nothing(broker):
    def publish(first):
        for number in range(first, first + 20):
            broker.publish([number])

    threads = [threading.Thread(target=publish, args=(first,)) for first in range(0, 160, 20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20.0)
    broker.assert_left(range(160))


@pytest.mark.parametrize("acked", [False, True])
def test_replacement_takes_the_place_of_its_delivery(broker, acked):
    broker.publish([1])
    consumer = broker.consume(prefetch=1)
    [delivery] = consumer.take(1)
    if acked:
        delivery.ack()
        consumer.source.flush()
    broker.publisher.replace([Replacement(delivery, broker.outgoing(2))])
    assert delivery.settled is not None
    assert number_of(consumer.take(1)[0]) == 2
    assert consumer.source.unsettled == 1
    consumer.close()
    broker.assert_left([2])


@pytest.mark.parametrize("server", [name for name, kind in KINDS.items() if kind.native], indirect=True)
def test_delivery_stays_if_its_replacement_is_unroutable(broker):
    queue = replace(broker.new_queue(), exchange=f"x{broker.queue.name}", exchange_type="topic", routing_key="orders.#")
    broker.publish([1], queue)
    consumer = broker.consume(queue)
    [delivery] = consumer.take(1)
    with pytest.raises(PublishError):
        broker.publisher.replace([Replacement(delivery, Outgoing(envelope(2), "elsewhere", queue.exchange))])
    assert delivery.settled is None
    consumer.close()
    broker.assert_left([1], queue)
