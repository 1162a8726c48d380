"""Publishing to RabbitMQ when the connection breaks: refused or unconfirmed messages never count as published."""

from __future__ import annotations

import dataclasses
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from amqp.exceptions import ChannelError, RecoverableConnectionError

from greenworker.broker.amqp import publisher as module
from greenworker.broker.amqp.publisher import AmqpPublisherConnection
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.errors import EncodeError
from greenworker.protocol.message import Envelope


class Broker:
    """A fake connection that replays the events in ``answers`` and then disconnects."""

    frame_max = 131_072
    channel_id = 1
    reply_timeout = 30.0
    blocked = False

    def __init__(self) -> None:
        self.events: defaultdict[str, set[Callable[..., None]]] = defaultdict(set)
        self.answers: deque[tuple[Any, ...]] = deque()
        self.written: list[bytes] = []
        self.connection = self
        self.sock = SimpleNamespace(settimeout=lambda timeout: None)

    def channel(self) -> Broker:
        return self

    def confirm_select(self) -> None:
        pass

    def write(self, data: bytes) -> None:
        self.written.append(data)

    def drain_events(self, timeout: float) -> None:
        if not self.answers:
            raise ConnectionResetError("the broker hung up")
        event, *arguments = self.answers.popleft()
        for callback in self.events[event]:
            callback(*arguments)


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> Broker:
    broker = Broker()
    monkeypatch.setattr(module, "open_first", lambda *arguments: broker)
    return broker


def outgoing(*keys: str) -> list[Outgoing]:
    return [Outgoing(Envelope("", None, None, {}, {}), key) for key in keys]


def test_messages_refused_before_disconnect_stay_unconfirmed(broker: Broker) -> None:
    link = AmqpPublisherConnection(["amqp://"], ConnectionOptions(), 0.0)
    messages = outgoing("taken", "nowhere", "full", "unanswered")
    broker.answers += [
        ("basic_ack", 1, False),
        ("basic_return", Exception("NO_ROUTE"), "", "nowhere", None),
        ("basic_ack", 2, False),
        ("basic_nack", 3, False),
    ]
    with pytest.raises(ConnectionResetError):
        link.publish(messages, float("inf"))
    assert {message.routing_key for message in link.unconfirmed} == {"nowhere", "full", "unanswered"}
    assert len(link.unconfirmed) == 3


def test_channel_setup_timeout_is_capped_by_deadline(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    allowed: list[float] = []
    monkeypatch.setattr(broker, "confirm_select", lambda: allowed.append(broker.reply_timeout))
    AmqpPublisherConnection(["amqp://"], ConnectionOptions(), time.monotonic() + 1.0)
    assert allowed[0] <= 1.0


def test_each_part_is_written_before_next_is_built(broker: Broker) -> None:
    link = AmqpPublisherConnection(["amqp://"], ConnectionOptions(), 0.0)
    written: list[int] = []

    def parts() -> Iterator[list[Outgoing]]:
        for number in (1, 2):
            assert len(broker.written) == number
            written.append(number)
            yield outgoing(str(number), "other")

    broker.answers += [("basic_ack", 1, False), ("basic_ack", 6, True)]
    link.publish(outgoing("0", "other"), float("inf"), more=parts())
    assert written == [1, 2]
    assert link.unconfirmed == []


def test_encode_error_is_raised_after_earlier_parts_are_confirmed(broker: Broker) -> None:
    link = AmqpPublisherConnection(["amqp://"], ConnectionOptions(), 0.0)
    wrong = [*outgoing("fine"), *outgoing("q" * 300)]
    broker.answers.append(("basic_ack", 2, True))
    with pytest.raises(EncodeError, match="at most 255 bytes"):
        link.publish(outgoing("1", "2"), float("inf"), more=[wrong, outgoing("3")])
    assert len(broker.written) == 1
    assert not broker.answers, "raised before the first part was confirmed"


def test_refused_declaration_does_not_affect_confirmed_messages(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(connection: object, queue: QueueSpec) -> None:
        raise ChannelError("refused")

    monkeypatch.setattr(module, "declare", refuse)
    link = AmqpPublisherConnection(["amqp://"], ConnectionOptions(), 0.0)
    refused = [dataclasses.replace(*outgoing("3"), queue=QueueSpec("3"))]
    broker.answers.append(("basic_ack", 2, True))
    with pytest.raises(ChannelError):
        link.publish(outgoing("1", "2"), float("inf"), more=[refused])
    assert link.unconfirmed == refused


def test_publish_on_closed_connection_leaves_all_unconfirmed(broker: Broker) -> None:
    def refuse(timeout: float) -> None:
        raise RecoverableConnectionError("the connection is closed")

    link = AmqpPublisherConnection(["amqp://"], ConnectionOptions(), 0.0)
    broker.sock.settimeout = refuse
    messages = outgoing("1", "2")
    with pytest.raises(RecoverableConnectionError):
        link.publish(messages, float("inf"))
    assert link.unconfirmed == messages
