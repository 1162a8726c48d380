"""Custom consumers that use kombu on Redis lose no message when their connection drops."""

from __future__ import annotations

import time
from queue import Empty
from typing import Any

import pytest
from kombu import Consumer, Producer, Queue

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis import kombu as redis_kombu
from tests.support.polling import wait_until
from tests.support.servers.redis_server import client as client_of


def taken(connection: Any, count: int, timeout: float = 10.0) -> list[Any]:
    """Consume and ack ``count`` messages of both queues."""
    bodies: list[Any] = []

    def receive(body: Any, message: Any) -> None:
        bodies.append(body)
        message.ack()

    deadline = time.monotonic() + timeout
    with Consumer(connection.channel(), [Queue("parcels"), Queue("letters")], callbacks=[receive], accept=["json"]):  # type: ignore[no-untyped-call]
        while len(bodies) < count and time.monotonic() < deadline:
            try:
                connection.drain_events(timeout=0.2)
            except TimeoutError:
                pass
    return bodies


def test_priorities_queues_and_acks_behave_as_in_kombu(redis_url: str) -> None:
    with redis_kombu.open_kombu(redis_url, ConnectionOptions()) as connection:
        producer = Producer(connection)  # type: ignore[no-untyped-call]
        for number in range(20):
            producer.publish(number, routing_key=("parcels", "letters")[number % 2], priority=9 * (number < 10))
        bodies = taken(connection, 20)
    assert sorted(bodies) == list(range(20))
    assert set(bodies[:10]) == set(range(10, 20)), "priority 0 comes first, as kombu has it on Redis"
    assert client_of(redis_url).hlen("unacked") == 0


def test_no_ack_messages_are_not_kept_in_unacked(redis_url: str) -> None:
    """Remote control consumes this way."""
    bodies: list[Any] = []
    with redis_kombu.open_kombu(redis_url, ConnectionOptions()) as connection:
        Producer(connection).publish("news", routing_key="letters", serializer="json")  # type: ignore[no-untyped-call]
        consumer = Consumer(connection.channel(), [Queue("letters")], on_message=bodies.append, no_ack=True)  # type: ignore[no-untyped-call]
        with consumer:
            while not bodies:
                connection.drain_events(timeout=5.0)
        assert client_of(redis_url).hlen("unacked") == 0


def test_message_is_redelivered_if_reply_is_lost(redis_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection drops after Redis has popped the message, but before the client has read it."""
    monkeypatch.setattr(redis_kombu, "REPLY_TIMEOUT", 0.0)
    client = client_of(redis_url)
    with redis_kombu.open_kombu(redis_url, ConnectionOptions()) as connection:
        Producer(connection).publish("precious", routing_key="parcels", serializer="json")  # type: ignore[no-untyped-call]
        channel = connection.channel()
        channel.basic_consume("parcels", False, lambda _: None, "tag")
        connection.transport.cycle._register_BRPOP(channel)  # sends the blocking command
        with pytest.raises(Empty):
            channel._brpop_read()
        channel._brpop_start()  # sends the command that takes the message
        wait_until(lambda: client.hlen("unacked") == 1, what="the message to be taken")
        channel.client.connection.disconnect()
        channel._in_poll = None
    assert client.llen("parcels") == 0
    with redis_kombu.open_kombu(redis_url, ConnectionOptions()) as connection:
        assert taken(connection, 1) == ["precious"]
    assert client.hlen("unacked") == client.llen("parcels") == 0


def test_messages_arrive_without_blmove(redis_url: str) -> None:
    """Redis has BLMOVE only since version 6.2."""
    client = client_of(redis_url)
    client.acl_setuser(
        "old",
        enabled=True,
        passwords=["+secret"],
        keys=["*"],
        channels=["*"],
        categories=["+@all"],
        commands=["-blmove"],
    )
    old = redis_url.replace("redis://", "redis://old:secret@")
    with redis_kombu.open_kombu(old, ConnectionOptions()) as connection:
        for number in range(3):
            Producer(connection).publish(number, routing_key="letters", serializer="json")  # type: ignore[no-untyped-call]
        assert sorted(taken(connection, 3)) == [0, 1, 2]
