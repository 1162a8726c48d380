"""Node names are unique on each broker: a second node refuses to start, but a dead node's mailbox blocks no one."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.app.remote.broadcast import make_mailbox
from greenworker.app.services import connection_options
from greenworker.broker.drivers import connection_driver_class, open_any
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.control import NameTakenError
from greenworker.settings import Settings, load_settings
from greenworker.worker.controller import WorkController
from greenworker.worker.steps import STEPS
from tests.support.polling import wait_until

LEFTOVER_LIMIT = 1.5  # seconds; 0.5 plus a margin for a busy machine

Start = Callable[[], Consumer]


@pytest.fixture(params=["rabbitmq", "redis", "sqlite"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/broker.db"
    return str(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture
def make(url: str, tmp_path: Path) -> Iterator[Start]:
    """A factory of consumers named a@host, whose remote control is not started yet."""
    consumers: list[Consumer] = []

    def make_one() -> Consumer:
        overrides = {
            ("worker", "pool"): "threads",
            ("worker", "name"): "a@host",
            ("worker", "state_directory"): str(tmp_path / str(len(consumers))),
            ("broker", "url"): url,
        }
        app = App("names", settings=load_settings(overrides=overrides, environ={}), set_as_current=False)
        consumer = WorkController(app, app.settings, STEPS).consumer
        consumer.blueprint.step("connection").start(consumer)  # creates the embedded broker
        consumers.append(consumer)
        return consumer

    yield make_one
    for consumer in consumers:
        end(consumer)
        consumer.blueprint.step("connection").stop(consumer)
        consumer.parts.broadcasts.close()


def begin(consumer: Consumer) -> float:
    """Start the consumer's remote control, and return how long that took."""
    began = time.monotonic()
    consumer.blueprint.step("control").start(consumer)
    return time.monotonic() - began


def end(consumer: Consumer) -> None:
    consumer.closing.set()
    consumer.blueprint.step("control").stop(consumer)


def test_duplicate_name_is_refused_until_first_node_stops(make: Start) -> None:
    first, second, third = make(), make(), make()
    begin(first)
    with pytest.raises(NameTakenError, match=rf"'a@host' is already running \(process {os.getpid()}, since 20.* UTC\)"):
        begin(second)

    connection = first.listener._connection
    assert connection is not None
    connection.interrupt()
    wait_until(lambda: first.listener.listening and first.listener._connection is not connection, what="it is back")
    assert first.listener.listening

    end(first)
    assert begin(third) < LEFTOVER_LIMIT


def test_name_taken_while_disconnected_is_logged(make: Start, caplog: pytest.LogCaptureFixture) -> None:
    first, second = make(), make()
    begin(first)
    first.listener.stop()
    begin(second)
    first.listener.start()
    wait_until(lambda: "this node's name while it was disconnected: 'a@host'" in caplog.text, state=lambda: caplog.text)


def test_one_of_two_concurrent_nodes_is_refused(make: Start) -> None:
    both = make(), make()
    outcomes: list[str] = []

    def start(number: int) -> None:
        try:
            begin(both[number])
        except NameTakenError:
            outcomes.append("refused")
        else:
            outcomes.append("started")

    threads = [threading.Thread(target=start, args=(number,)) for number in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20.0)
    assert sorted(outcomes) == ["refused", "started"]


def test_orphaned_mailbox_delays_startup_only_briefly(make: Start, url: str) -> None:
    consumer = make()
    connection = open_any([url], connection_options(consumer.parts.settings))
    channel = connection.channel()
    queue = make_mailbox(Settings()).get_queue("a@host")
    assert connection_driver_class(connection).listening(connection).claim(channel, queue)
    queue(channel).declare()
    assert begin(consumer) < LEFTOVER_LIMIT
    connection.release()
    wait_until(lambda: consumer.listener.listening, what="remote control to listen")
