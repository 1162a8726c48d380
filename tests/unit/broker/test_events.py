"""Outgoing events: encoding, buffer limits, batching and retries."""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kombu.clocks import LamportClock

from greenworker.broker.events import BATCH, EventBuffer, EventDispatcher
from greenworker.broker.publisher import Outgoing
from greenworker.errors import PublishError
from greenworker.protocol import events as texts_of
from greenworker.protocol.message import TaskMessage
from tests.support.bootsteps.stress import stress_thread
from tests.support.polling import wait_until

texts = st.text(st.characters(codec=None), max_size=20)  # includes lone surrogates


@given(texts, texts, texts, st.none() | texts)
def test_task_events_are_valid_json_for_any_text(id: str, name: str, args: str, parent: str | None) -> None:
    eta = datetime(2030, 1, 2, tzinfo=UTC)
    message = TaskMessage(id, name, argsrepr=args, kwargs={"x": args}, parent_id=parent, eta=eta)
    told = [
        texts_of.task_received(message),
        texts_of.task_started(id),
        texts_of.task_succeeded(id, args, 0.25),
        texts_of.task_failed(id, ValueError(args), args),
    ]
    routing_key, envelope = texts_of.encode_events(told, "node@host", 12, 7)
    received, _, succeeded, failed = json.loads(envelope.body)
    assert routing_key == "task.multi"
    assert (received["uuid"], received["name"], received["args"], received["parent_id"]) == (id, name, args, parent)
    assert (received["eta"], received["expires"], received["retries"]) == ("2030-01-02T00:00:00+00:00", None, 0)
    assert (succeeded["runtime"], succeeded["clock"], succeeded["hostname"]) == (0.25, 9, "node@host")
    assert failed["traceback"] == args


def make_buffer(limit: int = 1_000, limit_bytes: int = 1_000_000) -> EventBuffer:
    return EventBuffer(limit, limit_bytes, threading.Lock)


def test_full_buffer_drops_oldest_events_by_count_and_size() -> None:
    few, short = make_buffer(limit=2), make_buffer(limit_bytes=10)
    for number in range(5):
        few.put(str(number))
        short.put(str(number) * 5)
    short.put("x" * 11)
    assert (few.take(9, 999), few.dropped) == (["3", "4"], 3)
    assert (len(short), short.dropped) == (0, 6)


class Broker:
    """A fake publisher that records messages, unless ``answer`` raises."""

    def __init__(self) -> None:
        self.answer: Callable[[Sequence[Outgoing]], None] = lambda messages: None
        self.taken: list[Outgoing] = []
        self.rounds = 0

    def publish(self, messages: Sequence[Outgoing], timeout: float | None = None) -> None:
        self.rounds += 1
        self.answer(messages)
        self.taken += messages

    @property
    def messages(self) -> list[Any]:
        return [json.loads(outgoing.envelope.body) for outgoing in self.taken]


@pytest.fixture
def broker() -> Broker:
    return Broker()


@pytest.fixture
def dispatcher(broker: Broker) -> Iterator[EventDispatcher]:
    """A dispatcher that is not started, so it buffers events."""
    made = EventDispatcher(
        broker,  # type: ignore[arg-type]
        "amqp://",
        "node@host",
        LamportClock(),
        exchange="celeryev",
        task_events=True,
        buffer=make_buffer(limit=5 * BATCH),
    )
    yield made
    made.stop()


def test_dispatcher_survives_start_stop_stress(dispatcher: EventDispatcher) -> None:
    stress_thread("events", dispatcher.start, dispatcher.stop)


def test_task_events_are_batched_and_worker_offline_is_last(dispatcher: EventDispatcher, broker: Broker) -> None:
    dispatcher.send("worker-online", {"freq": 2})
    for number in range(BATCH + 1):
        dispatcher.send_encoded(texts_of.task_started(str(number)))
    dispatcher.send("worker-offline", {"freq": 2})
    dispatcher.start()
    dispatcher.stop()
    assert broker.rounds == 1, "each message was waited for"
    online, first, second, offline = broker.messages
    assert (online["type"], offline["type"]) == ("worker-online", "worker-offline")
    assert [int(event["uuid"]) for event in [*first, second]] == list(range(BATCH + 1))
    clocks = [event["clock"] for event in [online, *first, second, offline]]
    assert clocks == list(range(1, BATCH + 4))
    assert [each.routing_key for each in broker.taken] == [
        "worker.online",
        "task.multi",
        "task.started",
        "worker.offline",
    ]


def test_at_once_event_flushes_buffer_immediately(
    dispatcher: EventDispatcher, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("greenworker.broker.events.BATCH_DELAY", 3_600.0)
    dispatcher.start()
    dispatcher.send("worker-heartbeat", {"freq": 2})
    dispatcher.send("worker-elect", {"id": "one"}, at_once=True)
    wait_until(lambda: len(broker.taken) == 2, what="both")
    assert [event["type"] for event in broker.messages] == ["worker-heartbeat", "worker-elect"]


def test_unencodable_event_is_dropped_without_affecting_others(
    dispatcher: EventDispatcher, broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    dispatcher.send("shop-sold", {"what": object()})
    dispatcher.send("shop-sold", {"price": float("nan")})
    dispatcher.send('shop"sold', {"price": 2})
    dispatcher.send("shop-sold", {"price": 3})
    dispatcher.start()
    dispatcher.stop()
    assert [event["price"] for event in broker.messages] == [3]
    assert caplog.text.count("not sent: expected") == 3


def test_only_unconfirmed_events_are_resent(
    dispatcher: EventDispatcher, broker: Broker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The second of three messages goes unconfirmed twice."""
    caplog.set_level(logging.WARNING)
    monkeypatch.setattr("greenworker.broker.events.RETRY_DELAY", 0.01)
    tries: list[int] = []

    def answer(messages: Sequence[Outgoing]) -> None:
        tries.append(len(messages))
        if len(tries) <= 2:
            error = PublishError("the connection broke")
            error.unpublished = messages[1:2] if len(tries) == 1 else messages
            broker.taken += [message for message in messages if message not in error.unpublished]
            raise error

    broker.answer = answer
    for number in range(3):
        dispatcher.send("shop-sold", {"number": number})
    dispatcher.start()
    wait_until(lambda: len(broker.taken) == 3, what="all three")
    assert tries == [3, 1, 1]
    assert [event["number"] for event in broker.messages] == [0, 2, 1]
    wait_until(lambda: "Sending events has resumed" in caplog.text)
    assert caplog.text.count("Cannot send events, buffering them") == 1
