"""When the lock of a unique task that will never run is released, and when it is kept."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from greenworker.app.remote.broadcast import Broadcast, send_command
from greenworker.app.send import stale_locks
from greenworker.app.send.unique import add_lock, publish_locked
from greenworker.app.services import connection_options, limit_store
from greenworker.broker.drivers import open_any
from greenworker.broker.limits.store import TAKEN, LimitStore, PermitClaim, TaskLocation
from greenworker.cli.main import run
from greenworker.protocol.locks import LOCK_HEADER
from greenworker.settings import Settings
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, OpenScene, Scene, amqp_channel
from tests.support.scheduling.limits import LimitScene, open_limit_scene

pytestmark = pytest.mark.every_environment


@pytest.fixture(params=BROKERS)
def scene(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LimitScene]:
    """A scene without workers."""
    with open_limit_scene(str(request.param), tmp_path, request, workers=0) as scene:
        store = limit_store(scene.client.settings, create=True)
        assert store is not None
        store.start()
        store.close()
        yield scene


@pytest.mark.quick_cases("redis")
def test_purge_revoke_and_expiry_release_the_lock(scene: LimitScene, caplog: pytest.LogCaptureFixture) -> None:
    once = scene.app.tasks["limits.once"]
    caplog.set_level(logging.INFO, "greenworker")
    first, equal = once.delay("a"), once.delay("a")
    assert (first.duplicate, equal.duplicate, equal.id) == (False, True, first.id)
    assert f"not sent: an equal task is waiting or running: {first.id}" in caplog.text

    once.apply_async(("b",), countdown=600)
    assert run(["purge", "-C", str(scene.folder / "client.ini"), "--force"]) == 0
    scene.app.send_task("limits.free", (0.0,))  # so that the queue is not empty
    third = once.delay("a")
    assert not third.duplicate
    assert not once.delay("b").duplicate

    third.revoke()
    assert not once.delay("a").duplicate

    once.apply_async(("d",), expires=0.1)
    wait_until(lambda: not once.delay("d").duplicate, 5.0, "it has expired")


@pytest.mark.full
def test_stale_lock_location_is_confirmed_by_asking_worker(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """An old location is not trusted, because the worker may have been killed since."""
    with open_limit_scene("sqlite", tmp_path, request, workers=1) as scene:
        once, store = scene.app.tasks["limits.once"], scene.app.limits
        first = once.apply_async(("a",), countdown=30)
        lock = lock_of(scene, "a")
        wait_until(lambda: state_of(store, lock) == (TAKEN, True), 10.0, "the worker has it")
        store.acquire([PermitClaim(lock, first.id, 3600.0, permits=0, location=TaskLocation(TAKEN, "celery", 3600.0))])
        assert state_of(store, lock) == (TAKEN, False)
        assert once.delay("a").id == first.id
        assert state_of(store, lock) == (TAKEN, True)  # the next caller need not ask

        waits = once.apply_async(("b",), queue="elsewhere")
        settings = scene.client.settings
        with open_any(settings.broker.url, connection_options(settings)) as connection:  # revoke as Celery's clients do
            send_command(connection, Broadcast("revoke", {"task_id": waits.id}), Settings())
        wait_until(lambda: not once.apply_async(("b",), queue="elsewhere").duplicate, 10.0, "the worker has told it")


def lock_of(scene: LimitScene, what: str) -> str:
    message = scene.app.message("limits.once", (what,), None, {})
    add_lock(message, scene.app.tasks["limits.once"])
    return str(message.headers[LOCK_HEADER][0])


def state_of(store: LimitStore, lock: str) -> tuple[str, bool]:
    """Return the state of the task that holds the lock, and whether that information is recent."""
    [answer] = store.acquire([PermitClaim(lock, "", 1.0, permits=0)])
    assert answer.location is not None
    return answer.location.state, answer.location.age < 60.0


def purged_by_others(scene: Scene, count: int) -> None:
    settings = scene.client.settings
    with open_any(settings.broker.url, connection_options(settings)) as connection:
        assert connection.default_channel.queue_purge("celery") == count


@pytest.mark.full
def test_lock_of_task_run_by_celery_worker_is_stale_once_task_ends(open_scene: OpenScene, tmp_path: Path) -> None:
    """Celery's workers, like older greenworkers, release no locks. Only a task that they still hold is a duplicate."""
    scene = open_scene("rabbitmq", results="redis")
    gate = tmp_path / "gate"
    held = scene.client.task(name="shop.held", unique="by args for 1h")(lambda gate: None)
    quiet = scene.client.task(name="shop.note", unique="by args for 1h", ignore_result=True)(lambda number: None)
    with scene.celery_worker():
        first = held.delay(str(gate))
        quiet.delay(1)
        wait_until(lambda: bool(scene.journal.lines()), 20.0, "the first has run")
        assert held.delay(str(gate)).id == first.id
        wait_until(lambda: not quiet.delay(1).duplicate, 5.0, "it has ended for its worker, too")
        gate.touch()
        assert first.get(timeout=10) == "let go"
        wait_until(lambda: not held.delay(str(gate)).duplicate, 5.0, "its worker no longer holds it")


def test_a_foreign_purge_releases_the_lock_only_while_the_queue_is_empty(scene: LimitScene) -> None:
    once = scene.app.tasks["limits.once"]
    _, second = once.delay("a"), once.delay("b")
    purged_by_others(scene, 2)
    assert not once.delay("a").duplicate
    assert once.delay("b").id == second.id


def test_a_delayed_task_keeps_its_lock_although_its_queue_is_empty(scene: LimitScene) -> None:
    once = scene.app.tasks["limits.once"]
    first = once.apply_async(("a",), countdown=600)
    assert once.delay("a").id == first.id


def test_sender_keeps_its_lock_while_waiting_for_broker(scene: LimitScene, monkeypatch: pytest.MonkeyPatch) -> None:
    """A task may wait for much longer than publish_timeout, and the queue is empty all that time."""
    app, once = scene.app, scene.app.tasks["limits.once"]
    app.use_settings(replace(app.settings, broker=replace(app.settings.broker, publish_timeout=5.0)))
    monkeypatch.setattr(stale_locks, "MARKER_MARGIN", -4.999)  # as if publish_timeout had passed
    outgoing, equal = app.prepare("limits.once", ("a",), None, {}), []

    def call_meanwhile(messages: Any, timeout: float | None = None) -> None:
        if timeout is not None:
            equal.append(once.delay("a"))

    monkeypatch.setattr(app.publisher, "publish", call_meanwhile)
    publish_locked(app, [outgoing], {}, 300.0)
    assert [each.id for each in equal] == [outgoing.envelope.headers["id"]]


def test_a_killed_sender_loses_its_lock(scene: LimitScene, monkeypatch: pytest.MonkeyPatch) -> None:
    """It was killed between taking the lock and publishing."""
    once = scene.app.tasks["limits.once"]
    with monkeypatch.context() as killed:
        killed.setattr(stale_locks, "MARKER_MARGIN", 0.1 - scene.app.settings.broker.publish_timeout)
        killed.setattr(scene.app.publisher, "publish", lambda messages: None)
        killed.setattr(scene.app.limits, "release", lambda places: None)
        once.delay("a")
    wait_until(lambda: not once.delay("a").duplicate, 5.0, "its marker has expired")


@pytest.mark.parametrize("scene", ["sqlite", "redis"], indirect=True)
def test_a_queue_with_a_due_parked_message_is_not_empty(scene: LimitScene) -> None:
    """Without a worker, nothing moves the message to its queue."""
    publisher, outgoing = scene.app.publisher, scene.app.prepare("limits.free", (0.0,), None, {})
    publisher.publish([replace(outgoing, delay=600.0)])
    assert publisher.is_empty("celery")
    publisher.publish([replace(outgoing, delay=0.001)])
    wait_until(lambda: not publisher.is_empty("celery"), 5.0, "it is due")


def unique_task(scene: Scene) -> Any:
    return scene.client.task(name="shop.sync", unique="by args for 1h")(lambda number: None)


def test_an_equal_call_leaves_a_rabbitmq_queue_untouched(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq", results="redis")
    sync = unique_task(scene)
    ids = [sync.delay(number).id for number in range(3)]
    assert [sync.delay(number).id for number in range(3)] == ids
    with amqp_channel(scene.url) as channel:
        messages = iter(lambda: channel.basic_get("celery", no_ack=True), None)
        found = [(each.headers["id"], each.delivery_info["redelivered"]) for each in messages]
    assert found == [(task_id, False) for task_id in ids]


def test_deleting_a_rabbitmq_queue_releases_the_lock(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq", results="redis")
    sync = unique_task(scene)
    sync.delay(1)
    with amqp_channel(scene.url) as channel:
        channel.queue_delete("celery")
    assert not sync.delay(1).duplicate
