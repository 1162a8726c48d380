"""The broadcast listener recovers from silence, disconnects and garbage, and logs missing permissions once."""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import kombu
import pytest
import redis

from greenworker.app.remote.broadcast import Broadcast, make_mailbox, send_command
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import open_any
from greenworker.broker.listener import Listener, Subscription
from greenworker.settings import Settings
from tests.support.polling import wait_until
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ

HEARTBEAT = 1.0
NODE = "ears@lab"
BROKERS = [pytest.param("rabbitmq", marks=pytest.mark.full), "redis"]


@contextmanager
def listener(url: str, on_back: Callable[[], None] = lambda: None) -> Iterator[tuple[Listener, Callable[[], bool]]]:
    """Yield a listener on a node's mailbox, and a function that returns whether it received anything new."""
    heard: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def hears() -> bool:
        found = not heard.empty()
        while not heard.empty():
            heard.get()
        return found

    ears = Listener(lambda: open_any([url], ConnectionOptions(connect_timeout=1.0, heartbeat=HEARTBEAT)), on_back)
    ears.subscribe(Subscription(lambda connection: make_mailbox(Settings()).get_queue(NODE), heard.put))
    ears.start()
    try:
        yield ears, hears
    finally:
        ears.stop()


@contextmanager
def speaker(url: str) -> Iterator[Callable[[], None]]:
    connection = open_any([url], ConnectionOptions(heartbeat=0.0))
    try:
        yield lambda: send_command(connection, Broadcast("ping"), Settings())
    finally:
        connection.release()


@pytest.mark.parametrize("broker", BROKERS)
def test_listener_reconnects_after_frozen_or_dropped_connection(broker: str, request: pytest.FixtureRequest) -> None:
    url = request.getfixturevalue(f"{broker}_url")
    port = int(url.rpartition("/")[0].rpartition(":")[2])
    with (
        Proxy(port) as proxy,
        speaker(url) as speak,
        listener(url.replace(f":{port}/", f":{proxy.port}/")) as (ears, hears),
    ):

        def is_reached() -> bool:
            speak()
            return hears()

        wait_until(is_reached)
        proxy.freeze()
        wait_until(lambda: not ears.listening, 10 * HEARTBEAT, "the listener to give up the silent connection")
        proxy.resume()
        wait_until(is_reached, 6.0)
        proxy.cut()
        wait_until(is_reached, 6.0)


def test_reconnect_calls_callback(redis_url: str) -> None:
    """Also when redis-py reconnects by itself, because broadcasts sent in between are lost."""
    back = threading.Event()
    port = int(redis_url.rpartition("/")[0].rpartition(":")[2])
    with (
        Proxy(port) as proxy,
        speaker(redis_url) as speak,
        listener(redis_url.replace(f":{port}/", f":{proxy.port}/"), back.set) as (_, hears),
    ):

        def is_reached() -> bool:
            speak()
            return hears()

        wait_until(is_reached)
        assert not back.is_set()
        proxy.cut()
        assert back.wait(20)


def test_polling_transport_does_not_delay_stop(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("greenworker.broker.listener.POLL_TIMEOUT", 60.0)
    options = {"polling_interval": 60.0}
    ears = Listener(lambda: kombu.Connection("memory://", transport_options=options).ensure_connection())
    ears.subscribe(Subscription(lambda connection: make_mailbox(Settings()).get_queue(NODE), lambda message: None))
    ears.start()
    wait_until(lambda: ears.listening)
    ears.stop()
    assert "is still running" not in caplog.text


def test_undecodable_broadcast_does_not_stop_listener(redis_url: str, caplog: pytest.LogCaptureFixture) -> None:
    """On Redis, any client can publish data that kombu cannot decode."""
    client = redis.Redis.from_url(redis_url)
    channel = f"/{redis_url.rpartition('/')[2]}.celery.pidbox"
    with speaker(redis_url) as speak, listener(redis_url) as (_, hears):
        for garbage in ("{", "[]", "null", "[" * 100_000):
            wait_until(lambda: client.publish(channel, garbage))  # noqa: B023 - called at once

        def is_reached() -> bool:
            speak()
            return hears()

        wait_until(is_reached)
    assert "Unexpected error while listening for broadcasts; reconnecting" in caplog.text


def test_lasting_unexpected_error_is_reported_as_an_outage(redis_url: str, caplog: pytest.LogCaptureFixture) -> None:
    def queue_of(connection: Any) -> Any:
        if has_started.is_set():
            raise ValueError("not the broker's fault")
        return make_mailbox(Settings()).get_queue(NODE)

    has_started = threading.Event()
    ears = Listener(lambda: open_any([redis_url], ConnectionOptions()))
    ears.subscribe(Subscription(queue_of, lambda message: None))
    ears.start()
    try:
        has_started.set()
        ears.reopen()
        wait_until(lambda: "Remote control cannot reach this worker" in caplog.text)
    finally:
        ears.stop()
    assert caplog.messages[-1].endswith("ValueError: not the broker's fault")
    assert "decode" not in " ".join(caplog.messages)


@contextmanager
def forbidden(broker: str, request: pytest.FixtureRequest) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield the URL of a user who may not listen, and a function that grants the permission."""
    url = request.getfixturevalue(f"{broker}_url")
    place = url.rpartition("/")[2]
    if broker == "redis":
        rights = redis.Redis.from_url(url)
        rights.acl_setuser(
            "deaf", enabled=True, passwords=["+deaf"], commands=["+@all"], keys=["*"], reset_channels=True
        )
        yield (
            url.replace("://", "://deaf:deaf@"),
            lambda: rights.acl_setuser("deaf", enabled=True, channels=[f"/{place}.celery.pidbox"]),
        )
        rights.acl_deluser("deaf")
    else:
        server: RabbitMQ = request.getfixturevalue("rabbitmq")
        server.set_password("deaf", "deaf")
        server.allow("deaf", place, declares="^tasks$")
        yield (
            url.replace("guest:guest", "deaf:deaf"),
            lambda: server.allow("deaf", place),
        )


@pytest.mark.parametrize("broker", BROKERS)
def test_missing_permissions_are_logged_once(
    broker: str, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "greenworker")
    with forbidden(broker, request) as (url, allow), listener(url):
        wait_until(lambda: "cannot reach this worker" in caplog.text, state=lambda: caplog.text)
        assert "celery.pidbox" in caplog.text
        allow()
        wait_until(lambda: "can reach this worker again" in caplog.text, state=lambda: caplog.text)
    assert caplog.text.count("cannot reach this worker") == 1


def test_broadcast_before_first_wait_is_not_lost(redis_url: str) -> None:
    heard: queue.SimpleQueue[Any] = queue.SimpleQueue()
    ears = Listener(lambda: open_any([redis_url], ConnectionOptions()))
    ears.subscribe(Subscription(lambda connection: make_mailbox(Settings()).get_queue(NODE), heard.put))
    with speaker(redis_url) as speak:
        ears._open()
        speak()
        ears._thread.start()  # on a busy machine, the thread starts this late
        try:
            assert heard.get(timeout=5.0)
        finally:
            ears.stop()
