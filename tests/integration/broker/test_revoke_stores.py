"""The revoke store of each broker: every reader gets all revokes, and their number is bounded."""

from __future__ import annotations

import threading
from pathlib import Path

import amqp
import pytest

from greenworker.broker.amqp.task_stores import QUEUE
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.driver import Driver
from greenworker.broker.drivers import make_driver
from greenworker.broker.task_stores import CONTROL_STATE, MAX_REVOKES, RevokedTasks, RevokeStore
from greenworker.errors import BrokerError, StateFolderError
from greenworker.settings.urls import database_path
from tests.support.broker.queue_file import Consumer
from tests.support.scene import BROKERS, amqp_channel, sqlite_url

TIMEOUT = 5.0


@pytest.fixture(params=BROKERS)
def driver(request: pytest.FixtureRequest, tmp_path: Path) -> Driver:
    if request.param == "sqlite":
        (tmp_path / "state").mkdir()
        url = sqlite_url(tmp_path)
        Consumer(database_path(url)).close()  # creates the file, as a worker does
    else:
        url = request.getfixturevalue(f"{request.param}_url")
    return make_driver([url], ConnectionOptions())


@pytest.fixture
def store(driver: Driver) -> RevokeStore:
    return driver.revoke_store()


def test_control_state_is_stored_separately_from_revokes(driver: Driver, store: RevokeStore) -> None:
    orders = driver.revoke_store(CONTROL_STATE)
    orders.add(RevokedTasks(["paused a"]), TIMEOUT)
    store.add(RevokedTasks(["b"]), TIMEOUT)
    orders.add(RevokedTasks(["resumed a"]), TIMEOUT)
    assert (orders.read(TIMEOUT).ids, store.read(TIMEOUT).ids) == (("paused a", "resumed a"), ("b",))


def test_every_reader_gets_all_revokes(store: RevokeStore) -> None:
    assert store.read(TIMEOUT) == RevokedTasks()
    store.add(RevokedTasks(["a", "b"], ["tenant=x"]), TIMEOUT)
    store.add(RevokedTasks(["ü"]), TIMEOUT)
    store.add(RevokedTasks(["a"]), TIMEOUT)
    everything = RevokedTasks(("b", "ü", "a"), ("tenant=x",))
    for _ in range(2):
        assert store.read(TIMEOUT) == everything
    found: list[RevokedTasks] = []
    readers = [threading.Thread(target=lambda: found.append(store.read(TIMEOUT))) for _ in range(6)]
    for reader in readers:
        reader.start()
    for reader in readers:
        reader.join(2 * TIMEOUT)
    assert found == [everything] * 6


def test_oldest_revokes_are_dropped_beyond_limit(store: RevokeStore) -> None:
    many = [f"{number:05}" for number in range(MAX_REVOKES)]
    store.add(RevokedTasks(["old"], ["old=1"]), TIMEOUT)
    store.add(RevokedTasks(many), TIMEOUT)
    kept = store.read(TIMEOUT)
    assert (list(kept.ids), kept.stamps) == (many, ("old=1",))


def test_read_times_out_if_another_reader_holds_lock(rabbitmq_url: str) -> None:
    store = make_driver([rabbitmq_url], ConnectionOptions()).revoke_store()
    store.add(RevokedTasks(["a"]), TIMEOUT)
    with amqp_channel(rabbitmq_url) as channel:
        channel.queue_declare(f"{QUEUE.name}.lock", exclusive=True)
        with pytest.raises(BrokerError, match="timed out waiting for another client to finish reading it"):
            store.read(0.2)
    assert store.read(TIMEOUT).ids == ("a",)


def test_foreign_messages_are_skipped(rabbitmq_url: str, caplog: pytest.LogCaptureFixture) -> None:
    store = make_driver([rabbitmq_url], ConnectionOptions()).revoke_store()
    store.add(RevokedTasks(["a"]), TIMEOUT)
    with amqp_channel(rabbitmq_url) as channel:
        for body in ("no JSON", "[]", '{"ids": 1, "stamps": []}'):
            channel.basic_publish(amqp.Message(body), "", QUEUE.name)
        channel.queue_declare(QUEUE.name, passive=True)  # they are there
    assert [store.read(TIMEOUT).ids for _ in range(2)] == [("a",), ("a",)]
    assert caplog.text.count("is not from greenworker") == 3


def test_only_worker_creates_embedded_broker_file(tmp_path: Path) -> None:
    store = make_driver([sqlite_url(tmp_path)], ConnectionOptions()).revoke_store()
    with pytest.raises(StateFolderError, match="only the worker creates it"):
        store.add(RevokedTasks(["a"]), TIMEOUT)


def test_other_brokers_store_no_revokes() -> None:
    store = make_driver(["memory://"], ConnectionOptions()).revoke_store()
    store.add(RevokedTasks(["a"]), TIMEOUT)
    assert store.read(TIMEOUT) == RevokedTasks()
