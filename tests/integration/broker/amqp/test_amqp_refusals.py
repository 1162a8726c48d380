"""Retries, links and dead letters that RabbitMQ rejects, either permanently or until an operator fixes the cause."""

from __future__ import annotations

import dataclasses
import functools
import json
import threading
from collections.abc import Iterator

import pytest
from kombu.clocks import LamportClock

from greenworker.base.clock import SystemClock
from greenworker.broker.dead_letters import DeadLetters
from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.broker.events import EventBuffer, EventDispatcher
from greenworker.broker.publisher import Outgoing, Publisher, Replacement
from greenworker.broker.replacer import Fate, Replacer
from greenworker.execution.ledger import Ledger
from greenworker.protocol.dead_letters import has_body, read_dead_letter
from tests.support.broker.amqp_scenes import envelope, open_publisher
from tests.support.execution.fakes import RecordingSource, make_delivery
from tests.support.polling import wait_until
from tests.support.scene import amqp_channel, waiting_on
from tests.support.servers.rabbitmq import RabbitMQ

LIMIT = 2_000_000
QUEUE = QueueSpec("q")


@pytest.fixture
def publisher(rabbitmq: RabbitMQ, rabbitmq_url: str) -> Iterator[Publisher]:
    """A publisher for a RabbitMQ that rejects messages larger than LIMIT."""
    set_limit(rabbitmq, LIMIT)
    publisher = open_publisher(rabbitmq_url)
    yield publisher
    publisher.close()
    set_limit(rabbitmq, 134_217_728)


@pytest.fixture
def replacer(publisher: Publisher) -> Iterator[Replacer]:
    replacer = Replacer(publisher)
    yield replacer
    replacer.stop()


def set_limit(rabbitmq: RabbitMQ, size: int) -> None:
    """Set the maximum message size, for both RabbitMQ 3 and RabbitMQ 4."""
    rabbitmq.evaluate(
        f"application:set_env(rabbit, max_message_size, {size}), persistent_term:put(max_message_size, {size})."
    )


def test_oversized_messages_are_abandoned_and_others_published_once(
    replacer: Replacer, rabbitmq_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    source, fates = RecordingSource(), dict[int, Fate]()
    for number in range(40):
        message = envelope(number)
        if number in {11, 12, 30}:
            message = dataclasses.replace(message, body=b"x" * (LIMIT + 1))
        replacement = Replacement(make_delivery(message, source, tag=number), Outgoing(message, "q", queue=QUEUE))
        replacer.put(replacement, functools.partial(fates.__setitem__, number))
    replacer.start()
    wait_until(lambda: len(fates) == 40, what="the fate of all")
    assert [number for number, fate in fates.items() if fate is Fate.UNSENDABLE] == [11, 12, 30]
    assert len(source.settled) == 37
    assert waiting_on(rabbitmq_url, "q") == 37
    assert caplog.text.count("the broker will never accept it") == 3
    assert f"larger than configured max size {LIMIT}" in caplog.text


def test_oversized_dead_letter_is_kept_without_its_body(replacer: Replacer, rabbitmq_url: str) -> None:
    source = RecordingSource()
    delivery = make_delivery(dataclasses.replace(envelope(1), body=b"x" * (LIMIT + 1)), source)
    letters = DeadLetters(replacer, Ledger(), {}, SystemClock(), "here")
    replacer.start()
    letters.dead_letter(delivery, "malformed", "no JSON")
    wait_until(lambda: source.settled == [(delivery.tag, Settlement.ACK)], what="the letter")
    with amqp_channel(rabbitmq_url) as channel:
        message = channel.basic_get(f"{delivery.queue}.dead")
    kept = dataclasses.replace(delivery.envelope, body=b"", headers=message.headers)
    buried = read_dead_letter(kept, delivery.queue)
    assert (buried.id, buried.last_death.kind) == ("1", "malformed")
    assert f"no JSON (its body of {LIMIT + 1} bytes" in buried.last_death.reason
    assert not has_body(kept)


def test_missing_exchange_is_logged_once_and_retried_until_declared(
    replacer: Replacer, rabbitmq_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    source, fates = RecordingSource(), dict[int, Fate]()

    def put(number: int, exchange: str) -> None:
        message = envelope(number)
        replacement = Replacement(make_delivery(message, source, tag=number), Outgoing(message, "q", exchange))
        replacer.put(replacement, functools.partial(fates.__setitem__, number))

    with amqp_channel(rabbitmq_url) as channel:
        channel.queue_declare("q", durable=True, auto_delete=False)
        for number in range(20):
            put(number, "missing" if number % 2 else "")
        replacer.start()
        wait_until(lambda: len(fates) == 10, what="those that can be published")
        wait_until(lambda: "exchange missing" in caplog.text, what="the warning")
        put(21, "missing")
        channel.exchange_declare("missing", "direct", durable=True, auto_delete=False)
        channel.queue_bind("q", "missing", "q")
        wait_until(lambda: len(fates) == 21, timeout=20, what="the others, too")
    assert set(fates.values()) == {Fate.PUBLISHED}
    assert waiting_on(rabbitmq_url, "q") == 21
    assert [record.levelname for record in caplog.records if "exchange missing" in record.message] == ["WARNING"]


def test_oversized_event_does_not_block_other_events(
    publisher: Publisher, rabbitmq_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    buffer = EventBuffer(100, 10 * LIMIT, threading.Lock)
    events = EventDispatcher(
        publisher, rabbitmq_url, "node@host", LamportClock(), exchange="celeryev", task_events=True, buffer=buffer
    )
    with amqp_channel(rabbitmq_url) as channel:
        channel.exchange_declare("celeryev", "topic", durable=True, auto_delete=False)
        channel.queue_declare("seen", durable=True, auto_delete=False)
        channel.queue_bind("seen", "celeryev", "shop.#")
        for number in range(5):
            events.send("shop-sold", number=number, text="x" * LIMIT if number == 2 else "")
        events.start()
        wait_until(lambda: waiting_on(rabbitmq_url, "seen") == 4, what="the others")
        events.stop()
        seen = [json.loads(channel.basic_get("seen", no_ack=True).body)["number"] for _ in range(4)]
    assert seen == [0, 1, 3, 4]
    assert caplog.text.count("that the broker will never accept; use smaller fields") == 1
