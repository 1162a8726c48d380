"""AmqpSource on a real RabbitMQ, under each pool: deliveries, settlements, what a stop and a close give back."""

from __future__ import annotations

import json

import pytest

from tests.support.amqp_process import run
from tests.support.greenproc import each_pool, in_full_each_pool
from tests.support.rabbitmq import RabbitMQ


@each_pool
def test_a_message_arrives_as_it_was_sent_and_its_ack_counts(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        """
queue = QueueSpec("q", exchange="shop", exchange_type="topic", routing_key="orders.#")
publisher = open_publisher(URL)
publisher.publish([Outgoing(envelope(1, priority=5, reply_to="me"), "orders.new", exchange="shop", queue=queue)])
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
pump_until(source, lambda: got)
[delivery] = got
sent = envelope(1, priority=5, reply_to="me")
assert delivery.envelope == sent, (delivery.envelope, sent)
assert (delivery.queue, delivery.exchange, delivery.routing_key) == ("q", "shop", "orders.new")
assert delivery.redelivered is False and source.unsettled == 1
assert delivery.ack() is True and delivery.requeue() is False
source.flush()
assert source.unsettled == 0
source.close()
assert delivery.channel.closed

again = open_source(POOL, URL, got.append)
again.start([queue], 10)
pump_quiet(again, 0.3)
assert len(got) == 1, "an acked message came again"
again.close()
""",
        rabbitmq_url,
    )


@pytest.mark.timing
@each_pool
def test_a_settlement_never_waits_for_the_next_delivery(pool: str, rabbitmq_url: str) -> None:
    """Prefetch 1: the next message comes only after the ack. With any poll interval in between it would show."""
    printed = run(
        pool,
        """
queue = QueueSpec("q")
publish(URL, queue, range(600))
def on_delivery(delivery):
    got.append(delivery)
    waiting.append(delivery)
    there.set()
waiting, there = [], threading.Event()
def settle():
    while True:
        there.wait(); there.clear()
        while waiting:
            waiting.pop().ack()
in_background(settle)
source = open_source(POOL, URL, on_delivery)
source.start([queue], 1)
pump_until(source, lambda: len(got) >= 100)
began = time.monotonic()
wait_until(lambda: len(got) >= 600, lambda: source.pump(5.0))
print(json.dumps(time.monotonic() - began))
source.close()
""",
        rabbitmq_url,
    )
    seconds_a_message = json.loads(printed) / 500
    assert seconds_a_message < 0.02


@each_pool
def test_what_rings_while_a_reply_is_awaited_still_wakes_the_loop(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        """
source = open_source(POOL, URL, got.append)
source.start([QueueSpec("q")], 1)
pump_quiet(source, 0.2)
source.wake()
source.connection.channel().close()  # waits for two replies
began = time.monotonic()
source.pump(5.0)
assert time.monotonic() - began < 4, "the loop slept"
source.close()
""",
        rabbitmq_url,
    )


@each_pool
def test_out_of_order_settlements_settle_each_message_once(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        """
import random
random.seed(4)
queue = QueueSpec("q")
publish(URL, queue, range(1000))
acked, held = [], []
def settle_some():
    random.shuffle(held)
    while len(held) > 20:
        delivery = held.pop()
        if random.random() < 0.2:
            delivery.requeue()
        else:
            acked.append(number_of(delivery)); delivery.ack()
source = open_source(POOL, URL, held.append)
source.start([queue], 100)
def turn():
    source.pump(0.2)
    settle_some()
wait_until(lambda: len(acked) == 980, turn)
for delivery in held:
    acked.append(number_of(delivery)); delivery.ack()
source.flush()
pump_quiet(source, 0.2)
assert sorted(acked) == list(range(1000)), "lost or run twice"
assert source.unsettled == 0
source.close()
""",
        rabbitmq_url,
    )


@each_pool
@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_close_gives_back_what_is_unsettled_and_keeps_what_is_acked(pool: str, kind: str, rabbitmq_url: str) -> None:
    run(
        pool,
        """
queue = QueueSpec("q", type=sys.argv[2])
publish(URL, queue, range(500))
source = open_source(POOL, URL, got.append)
source.start([queue], 500)
pump_until(source, lambda: len(got) == 500)
for delivery in got[::2]:
    delivery.ack()
source.close()
kept = {number_of(delivery) for delivery in got[1::2]}
for delivery in got[1::2]:
    delivery.ack()  # too late: dropped, not an error
got.clear()
again = open_source(POOL, URL, got.append)
again.start([queue], 1000)
pump_until(again, lambda: len(got) >= 250)
pump_quiet(again, 0.3)
assert {number_of(delivery) for delivery in got} == kept, "an ack was lost, or a message"
assert len(got) == 250 and all(delivery.redelivered for delivery in got)
again.close()
""",
        rabbitmq_url,
        kind,
    )


@each_pool
def test_after_stop_nothing_is_handed_out_any_more(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        """
queue = QueueSpec("q")
publish(URL, queue, range(2000))
source = open_source(POOL, URL, got.append)
source.start([queue], 1000)
pump_until(source, lambda: got)
source.stop()
handed_out = len(got)
for delivery in got:
    delivery.ack()
pump_quiet(source, 0.3)
assert len(got) == handed_out
assert source.unsettled == 0, "what came after the stop was not given back"
source.close()
got.clear()
again = open_source(POOL, URL, got.append)
again.start([queue], 3000)
pump_until(again, lambda: len(got) == 2000 - handed_out)
pump_quiet(again, 0.2)
assert len({number_of(delivery) for delivery in got}) == len(got) == 2000 - handed_out
again.close()
""",
        rabbitmq_url,
    )


@in_full_each_pool
def test_a_body_of_100_megabytes(pool: str, rabbitmq_url: str) -> None:
    run(
        pool,
        """
import dataclasses, hashlib
body = bytes(range(256)) * (100 * 4096)
assert len(body) == 100 * 2**20
queue = QueueSpec("q")
publisher = open_publisher(URL, timeout=40.0)
publisher.publish([Outgoing(dataclasses.replace(envelope(1), body=body), "q", queue=queue)])
publisher.publish([Outgoing(envelope(2), "q", queue=queue)])
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
pump_until(source, lambda: len(got) == 2)
assert hashlib.sha256(got[0].envelope.body).digest() == hashlib.sha256(body).digest()
for delivery in got:
    delivery.ack()
source.flush()
source.close()
""",
        rabbitmq_url,
    )


def test_properties_that_cannot_be_read_do_not_stop_the_others(rabbitmq_url: str) -> None:
    """Written past py-amqp: RabbitMQ passes the bytes on as they are."""
    run(
        "threads",
        """
import amqp, kombu
queue = QueueSpec("q")
publish(URL, queue, [])
class Broken(amqp.Message):
    def _serialize_properties(self):
        return bytes.fromhex("8000") + b"\\x02\\xff\\xfe"  # a content type that is no UTF-8
with kombu.Connection(URL) as other:
    other.default_channel.basic_publish(Broken("x"), "", "q")
publish(URL, queue, [2])
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
pump_until(source, lambda: len(got) == 2)
assert got[0].envelope.headers == {} and got[0].envelope.content_type is None
assert number_of(got[1]) == 2
source.close()
""",
        rabbitmq_url,
    )


def test_a_task_longer_than_the_consumer_timeout_costs_its_channel_alone(rabbitmq: RabbitMQ, rabbitmq_url: str) -> None:
    rabbitmq.evaluate("application:set_env(rabbit, consumer_timeout, 1000).")
    rabbitmq.evaluate("application:set_env(rabbit, channel_tick_interval, 500).")
    try:
        run(
            "threads",
            """
import select
queue = QueueSpec("q")
publish(URL, queue, [1])
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
pump_until(source, lambda: len(got) > 1, 20)
assert got[0].channel.closed and not source.closed

def await_close():  # for the message that came again
    assert select.select([source.connection.sock], [], [], 20)[0], "RabbitMQ did not close the channel"
count = len(got)
await_close()
source.set_prefetch(20)  # the close comes before the reply to this
pump_until(source, lambda: len(got) > count)
await_close()
try:
    source.fetch(QueueSpec("other"), 1, "other")
except ConnectionLostError as exc:
    assert "consumer_timeout" in str(exc), exc
else:
    raise AssertionError("the end of the channel was taken for the answer to a question")
source.close()
""",
            rabbitmq_url,
        )
    finally:
        rabbitmq.evaluate("application:set_env(rabbit, consumer_timeout, 1800000).")
        rabbitmq.evaluate("application:set_env(rabbit, channel_tick_interval, 60000).")


def test_what_was_read_along_with_a_reply_is_handed_out(rabbitmq_url: str) -> None:
    """The socket has nothing more to tell, for the broker waits for an ack: only the buffer knows of the message."""
    run(
        "threads",
        """
import select
queue = QueueSpec("q")
publish(URL, queue, [1, 2])
source = open_source(POOL, URL, got.append)
source.start([queue], 1)
connection = source.connection
while not connection.buffered:  # what a reply's wait does when both come in one chunk
    assert select.select([connection.sock], [], [], 10)[0], "the broker delivered nothing"
    connection._receive()
began = time.monotonic()
source.pump(10)
assert time.monotonic() - began < 5, "it waited for the socket"
assert [number_of(delivery) for delivery in got] == [1]
source.close()
""",
        rabbitmq_url,
    )
