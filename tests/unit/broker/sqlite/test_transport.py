"""The embedded broker as a kombu transport: producers, consumers, exchanges, leases, and both paths on one file."""

from __future__ import annotations

import socket
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import kombu
import pytest
from kombu.exceptions import ChannelError

import greenworker.broker.sqlite  # noqa: F401 - registers the transport
from greenworker.app.remote.broadcast import make_mailbox
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import open_any
from greenworker.broker.sql.transport import SqlListening
from greenworker.errors import StateFolderError
from greenworker.settings import Settings
from tests.support import speed
from tests.support.broker.queue_file import Consumer, outgoing, publish
from tests.support.polling import wait_until


def connect(path: Path, **options: Any) -> kombu.Connection:
    connection = kombu.Connection(f"sqlite:///{path}", transport_options={"create": True, **options})
    connection.connect()
    return connection


@pytest.fixture
def connection(path: Path) -> Iterator[kombu.Connection]:
    with connect(path) as connection:
        yield connection


def test_connection_info_logs_nothing(connection: kombu.Connection, caplog: pytest.LogCaptureFixture) -> None:
    assert connection.info()["transport"] == "sqlite"
    assert caplog.text == ""


def test_count_others_excludes_dead_listeners(connection: kombu.Connection, path: Path) -> None:
    with closing(SqlListening(connection).kombu.channel()) as channel:
        for node in ("one@lab", "two@lab", "dead@lab"):
            make_mailbox(Settings()).get_queue(node)(channel).declare()
        with closing(sqlite3.connect(path)) as file, file:
            file.execute("UPDATE queues SET expires_at = expires_at - 30 WHERE name LIKE 'dead@lab%'")
        assert SqlListening(connection).count_others(make_mailbox(Settings()).get_queue("one@lab")) == 1


class Received:
    """A kombu consumer and the messages it received."""

    def __init__(self, connection: kombu.Connection, *queues: kombu.Queue, prefetch: int = 0, no_ack: bool = False):
        self.connection = connection
        self.messages: list[kombu.Message] = []
        self.channel = connection.channel()
        self.consumer = kombu.Consumer(self.channel, queues, on_message=self.messages.append, no_ack=no_ack)
        if prefetch:
            self.consumer.qos(prefetch_count=prefetch)
        self.consumer.consume()

    def drain(self, count: int, timeout: float = 5.0) -> list[kombu.Message]:
        deadline = time.monotonic() + timeout
        while len(self.messages) < count:
            self.connection.drain_events(timeout=max(0.01, deadline - time.monotonic()))
        return self.messages

    def nothing_more(self) -> bool:
        before = len(self.messages)
        with pytest.raises(socket.timeout):
            self.connection.drain_events(timeout=0.05)
        return len(self.messages) == before

    def bodies(self) -> list[Any]:
        return [message.payload for message in self.messages]


QUEUE = kombu.Queue("work", kombu.Exchange("work"), "work")


def send(connection: kombu.Connection, *bodies: Any, **options: Any) -> None:
    producer = connection.Producer()
    for body in bodies:
        producer.publish(body, **{"exchange": "work", "routing_key": "work", "declare": [QUEUE], **options})


def test_message_is_delivered_unchanged(connection: kombu.Connection) -> None:
    received = Received(connection, QUEUE)
    send(connection, {"n": 1}, headers={"h": "ü"}, correlation_id="c", priority=2)
    send(connection, {"n": 2}, compression="zlib")
    send(connection, b"\x00\xff", serializer="raw")
    first, second, third = received.drain(3)
    assert first.headers["h"] == "ü"
    assert first.properties["correlation_id"] == "c"
    assert first.delivery_info == {"exchange": "work", "routing_key": "work", "redelivered": False}
    assert first.payload == {"n": 1}
    assert second.payload == {"n": 2}
    assert third.body == b"\x00\xff"


def test_connection_does_not_create_file_by_default(path: Path) -> None:
    with pytest.raises(StateFolderError, match="does not exist"):
        open_any([f"sqlite:///{path}"], ConnectionOptions())
    assert not path.exists()


def test_prefetch_limits_unacked_messages(connection: kombu.Connection) -> None:
    received = Received(connection, QUEUE, prefetch=2)
    send(connection, *range(4))
    received.drain(2)
    assert received.nothing_more()
    received.messages[0].ack()
    received.drain(3)
    assert received.nothing_more()
    assert received.bodies() == [0, 1, 2]


def test_ack_and_reject_remove_message_and_requeue_redelivers_it(connection: kombu.Connection) -> None:
    received = Received(connection, QUEUE)
    send(connection, "ack", "reject", "requeue")
    acked, rejected, requeued = received.drain(3)
    acked.ack()
    rejected.reject()
    requeued.requeue()
    again = received.drain(4)[3]
    assert again.payload == "requeue"
    assert again.delivery_info["redelivered"] is True
    again.ack()
    assert received.nothing_more()
    assert connection.default_channel.queue_declare("work", passive=True).message_count == 0


def test_close_requeues_unsettled_and_prefetched_messages(path: Path) -> None:
    with connect(path) as first:
        received = Received(first, QUEUE)
        send(first, *range(10))
        received.drain(3)[0].ack()
    with connect(path) as second:
        received = Received(second, QUEUE)
        assert sorted(message.payload for message in received.drain(9)) == list(range(1, 10))
        assert received.nothing_more()


def test_cancel_requeues_prefetched_messages(path: Path, connection: kombu.Connection) -> None:
    received = Received(connection, QUEUE)
    send(connection, *range(10))
    received.drain(1)
    received.consumer.cancel()
    with connect(path) as other:
        assert len(Received(other, QUEUE).drain(9)) == 9


def test_no_ack_messages_are_not_redelivered(path: Path, connection: kombu.Connection) -> None:
    received = Received(connection, QUEUE, no_ack=True)
    send(connection, *range(5))
    received.drain(5)
    connection.release()
    with connect(path) as second:
        assert Received(second, QUEUE).nothing_more()


def test_basic_get_returns_one_message(connection: kombu.Connection) -> None:
    send(connection, "one", "two")
    channel = connection.channel()
    message = channel.basic_get("work")
    assert kombu.message.Message.decode(message) == "one"
    channel.basic_ack(message.delivery_tag)
    assert channel.basic_get("work", no_ack=True) is not None
    assert channel.basic_get("work") is None


def test_idle_connection_loses_its_messages_when_lease_expires(path: Path) -> None:
    dead = connect(path, lease_timeout=0.2)
    received = Received(dead, QUEUE)
    send(dead, "work")
    received.drain(1)
    with connect(path) as other:
        (again,) = Received(other, QUEUE).drain(1)
        assert again.delivery_info["redelivered"] is True
        received.messages[0].ack()  # stale: the row stays with the other connection, which requeues it
    with connect(path) as third:
        assert len(Received(third, QUEUE).drain(1)) == 1
    dead.release()


def test_higher_priority_comes_first_as_in_rabbitmq(connection: kombu.Connection) -> None:
    for priority in (0, 9, 3):
        send(connection, priority, priority=priority)
    received = Received(connection, QUEUE)
    received.drain(3)
    assert received.bodies() == [9, 3, 0]


@pytest.mark.parametrize(
    ("kind", "keys", "sent", "reached"),
    [
        ("direct", ["a", "b"], "a", [0]),
        ("topic", ["a.*", "#"], "a.b", [0, 1]),
        ("topic", ["a.*", "b.#"], "b", [1]),
        ("fanout", ["", ""], "anything", [0, 1]),
    ],
)
def test_exchanges_are_shared_between_connections(
    path: Path, connection: kombu.Connection, *, kind: str, keys: list[str], sent: str, reached: list[int]
) -> None:
    exchange = kombu.Exchange("shared", kind)
    queues = [kombu.Queue(f"q{number}", exchange, key) for number, key in enumerate(keys)]
    bound = [queue(connection.default_channel) for queue in queues]
    for queue in bound:
        queue.declare()
    with connect(path) as other:  # it has not declared the exchange
        other.Producer().publish("x", exchange="shared", routing_key=sent)
    depths = [queue.queue_declare(passive=True).message_count for queue in bound]
    assert depths == [int(number in reached) for number in range(len(keys))]
    received = Received(connection, *queues)
    received.drain(len(reached))
    assert received.nothing_more()


def test_unbound_queue_receives_no_messages(connection: kombu.Connection) -> None:
    exchange = kombu.Exchange("news", "fanout")
    stays, goes = kombu.Queue("stays", exchange), kombu.Queue("goes", exchange)
    received = Received(connection, stays, goes)
    goes(connection.default_channel).unbind_from(exchange)
    connection.Producer().publish("x", exchange="news")
    received.drain(1)
    assert received.nothing_more()
    assert [(queue, name) for queue, name, _ in connection.default_channel.list_bindings()] == [("stays", "news")]


def test_passive_declare_checks_without_creating(connection: kombu.Connection) -> None:
    channel = connection.default_channel
    for ask in (
        lambda: channel.queue_declare("missing", passive=True),
        lambda: channel.exchange_declare("no", passive=True),
    ):
        with pytest.raises(ChannelError, match="NOT_FOUND"):
            ask()
    send(connection, *range(3))
    assert channel.queue_declare("work", passive=True).message_count == 3


def test_purge_and_delete(connection: kombu.Connection) -> None:
    send(connection, *range(150))
    queue = QUEUE(connection.default_channel)
    assert queue.purge() == 150
    send(connection, 1)
    queue.delete(if_empty=True)
    assert connection.default_channel.queue_declare("work", passive=True).message_count == 1
    queue.delete()
    with pytest.raises(ChannelError):
        connection.default_channel.queue_declare("work", passive=True)
    assert not [binding for binding in connection.default_channel.list_bindings() if binding[0] == "work"]


def test_expired_exclusive_queue_is_redeclared_with_its_binding(path: Path) -> None:
    exchange = kombu.Exchange("broadcast", "fanout")
    queue = kombu.Queue("node", exchange, exclusive=True, expires=0.3)
    with connect(path) as connection, connect(path) as other:
        received = Received(connection, queue)
        another = Received(other, kombu.Queue("another", exchange))

        def is_gone() -> bool:
            assert another.nothing_more()  # maintenance runs while events are drained
            try:
                other.default_channel.queue_declare("node", passive=True)
            except ChannelError:
                return True
            return False

        wait_until(is_gone, what="the queue has expired")
        assert received.nothing_more()
        other.Producer().publish("hello", exchange="broadcast")
        assert received.drain(1)[0].payload == "hello"


def test_kombu_transport_and_native_driver_share_a_queue(path: Path) -> None:
    consumer = Consumer(path, [QueueSpec("work", exchange="work", routing_key="work")])
    with connect(path) as connection:
        send(connection, {"from": "kombu"}, headers={"task": "t"}, priority=4)
        (delivery,) = consumer.take(1)
        assert delivery.envelope.body == '{"from": "kombu"}'
        assert delivery.envelope.headers == {"task": "t"}
        assert (delivery.exchange, delivery.routing_key) == ("work", "work")
        assert delivery.envelope.properties["priority"] == 4
        assert "delivery_tag" not in delivery.envelope.properties
        delivery.ack()
        consumer.close()
        publish(path, outgoing('{"from": "us"}', QueueSpec("work"), priority=1))
        received = Received(connection, QUEUE)
        assert received.drain(1)[0].payload == {"from": "us"}


def test_parked_messages_reach_kombu_consumers_when_due(path: Path, connection: kombu.Connection) -> None:
    received = Received(connection, QUEUE)
    started = time.monotonic()
    publish(path, outgoing('"late"', QueueSpec("work"), delay=0.3))
    received.drain(1)
    took = time.monotonic() - started
    assert took > 0.2
    speed.at_most(took, 0.9, "seconds until it is delivered")


def test_simple_queues_work(connection: kombu.Connection) -> None:
    queue = connection.SimpleQueue("simple")
    queue.put({"x": 1})
    assert queue.qsize() == 1
    message = queue.get(timeout=5)
    assert message.payload == {"x": 1}
    message.ack()
    assert queue.qsize() == 0
    queue.close()
