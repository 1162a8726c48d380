"""The generic kombu driver, on kombu's memory and filesystem transports."""

from __future__ import annotations

import json
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import Celery

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
from greenworker.broker.drivers import make_driver, open_any
from greenworker.broker.kombu.driver import KombuPublisher
from greenworker.broker.kombu.source import KombuSource
from greenworker.broker.listener import Listener
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.errors import BrokerError, PublishError
from greenworker.green.backends import get_backend
from tests.support import speed
from tests.support.polling import wait_until

CONNECTING = ConnectionOptions()


def envelope(number: int) -> Envelope:
    return Envelope(
        json.dumps([[number], {}, {}]).encode(),
        "application/json",
        "utf-8",
        {"id": str(number), "task": "shop.add"},
        {"correlation_id": str(number), "priority": 3, "delivery_mode": 2},
    )


@pytest.fixture
def queue() -> QueueSpec:
    return QueueSpec(f"q{uuid.uuid4().hex}")


@pytest.fixture(params=["memory", "filesystem"])
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "filesystem":
        from kombu.transport import filesystem

        monkeypatch.setattr(filesystem.Channel, "data_folder_in", str(tmp_path), raising=False)
        monkeypatch.setattr(filesystem.Channel, "data_folder_out", str(tmp_path), raising=False)
        monkeypatch.setattr(filesystem.Channel, "control_folder", tmp_path / "control", raising=False)
        monkeypatch.setattr(filesystem.Channel, "processed_folder", str(tmp_path / "done"), raising=False)
    return f"{request.param}://"


def publisher_at(url: str, connecting: ConnectionOptions) -> KombuPublisher:
    publisher = make_driver([url], connecting).publisher(PublisherOptions(timeout=2.0))
    assert isinstance(publisher, KombuPublisher)
    return publisher


@pytest.fixture
def publisher(url: str) -> Iterator[KombuPublisher]:
    made = publisher_at(url, CONNECTING)
    yield made
    made.close()


@pytest.fixture
def open_source(url: str) -> Iterator[Callable[[list[Delivery]], KombuSource]]:
    opened: list[KombuSource] = []

    def make(got: list[Delivery]) -> KombuSource:
        source = KombuSource(open_any([url], CONNECTING), got.append, get_backend("threads").make_waiter())
        opened.append(source)
        return source

    yield make
    for source in opened:
        source.close()


def pump_until(source: KombuSource, condition: Callable[[], bool]) -> None:
    wait_until(condition, step=lambda: source.pump(0.2))


def test_message_with_celery_expiration_can_be_republished(publisher: KombuPublisher, queue: QueueSpec) -> None:
    """The property holds milliseconds as a string, but kombu's producer expects seconds as a number."""
    sent = envelope(1)
    sent.properties["expiration"] = "60000"
    publisher.publish([Outgoing(sent, queue.name, queue=queue)])


def test_publisher_reuses_one_channel(publisher: KombuPublisher, queue: QueueSpec) -> None:
    for number in range(3):
        publisher.publish([Outgoing(envelope(number), queue.name, queue=queue)])
    assert len(publisher._connection.connection.channels) == 1


def test_unknown_transport_raises_broker_error() -> None:
    with pytest.raises(BrokerError, match=r"nosuch://.*\*\*\*"):
        open_any(["nosuch://user:secret@host"], CONNECTING)


def test_missing_client_package_is_named_in_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pymongo", None)  # as if it were not installed
    with pytest.raises(BrokerError, match="package that is not installed: pymongo"):
        open_any(["mongodb://user:secret@host"], CONNECTING)


def test_publish_to_unreachable_broker_times_out() -> None:
    publisher = publisher_at("kombu+redis://127.0.0.1:1/0", ConnectionOptions(connect_timeout=0.2))
    began = time.monotonic()
    with pytest.raises(PublishError, match="not published"):
        publisher.publish([Outgoing(envelope(1), "celery")], timeout=0.5)
    speed.at_most(time.monotonic() - began, 5, "seconds to time out")


def test_project_transport_options_reach_kombu(tmp_path: Path, queue: QueueSpec) -> None:
    """This transport's folders are configured only in the transport options."""
    options = {"data_folder_in": str(tmp_path), "data_folder_out": str(tmp_path), "control_folder": str(tmp_path / "c")}
    celery = Celery("shop", broker="filesystem://", set_as_current=False)
    celery.conf.broker_transport_options = options
    connecting = ConnectionOptions(make_kombu=celery.connection_for_read)
    publisher = publisher_at("filesystem://", connecting)
    publisher.publish([Outgoing(envelope(1), queue.name, queue=queue)])
    publisher.close()
    assert len(list(tmp_path.glob("*.msg"))) == 1


@pytest.mark.parametrize("url", ["filesystem"], indirect=True)
def test_undecodable_message_does_not_block_others(
    publisher: KombuPublisher,
    open_source: Callable[[list[Delivery]], KombuSource],
    queue: QueueSpec,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    (tmp_path / f"0_0.{queue.name}.msg").write_text("no JSON")
    publisher.publish([Outgoing(envelope(1), queue.name, queue=queue)])
    got: list[Delivery] = []
    source = open_source(got)
    source.start([queue], 10)
    pump_until(source, lambda: bool(got))
    assert "kombu's transport cannot decode a message" in caplog.text


def test_wake_interrupts_pause_between_polls(
    open_source: Callable[[list[Delivery]], KombuSource], queue: QueueSpec
) -> None:
    source = open_source([])
    source.start([queue], 10)
    source._interval = source._pause = 30.0
    source.pump(0.0)  # nothing arrives, so the next poll is far off
    began = time.monotonic()
    source.wake()
    source.pump(30.0)
    assert time.monotonic() - began < 15


def test_missing_broadcast_support_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    listener = Listener(lambda: open_any([f"sqla+sqlite:///{tmp_path}/broker.db"], CONNECTING))
    for _ in range(2):
        listener.start()
        assert not listener.listening
    assert caplog.text.count("Remote control and gossip are unavailable") == 1
    listener.stop()
