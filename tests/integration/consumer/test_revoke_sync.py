"""A starting node syncs revoked tasks from other nodes before its first task, and does not wait for absent ones."""

from __future__ import annotations

import signal
from contextlib import closing
from sqlite3 import OperationalError, connect

import pytest

from greenworker.app.remote.broadcast import Broadcast, send_command
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import open_any
from greenworker.settings import Settings
from greenworker.settings.urls import database_path
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene, node
from tests.support.worker import Worker

UNWANTED = [f"unwanted-{number}" for number in range(20)]
SECTIONS = {
    "worker": {"concurrency": 4, "queues": "ours"},  # Celery's worker does not consume this queue
    "log": {"level": "DEBUG", "format": "text", "color": "no"},
}
ASKS = "Syncing revoked tasks"


def _start_among_revoked_tasks(scene: Scene) -> Worker:
    """Queue twenty revoked tasks and one that is not revoked, start a node, and check that only the last one runs."""
    for task_id in (*UNWANTED, "wanted"):
        scene.call("work", task_id=task_id, queue="ours")
    (newcomer,) = scene.start("newcomer")
    wait_until(lambda: "wanted" in scene.ids("end"), what="the task that is wanted", state=scene.journal.lines)
    assert scene.ids("end") == ["wanted"], newcomer.output
    return newcomer


@pytest.mark.full
@pytest.mark.parametrize(("broker", "gossip"), [("rabbitmq", "yes"), ("redis", "no")])
def test_revokes_are_synced_from_celery_worker(broker: str, gossip: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker, **SECTIONS, cluster={"gossip": gossip})
    with scene.celery_worker() as neighbour:
        scene.celery.control.revoke(UNWANTED)
        wait_until(lambda: "flagged as revoked" in neighbour.output, state=lambda: neighbour.output)
        _start_among_revoked_tasks(scene)


@pytest.mark.full
@pytest.mark.parametrize("broker", [pytest.param("rabbitmq", marks=pytest.mark.full), "redis"])
def test_revokes_are_synced_again_after_reconnect(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker, **SECTIONS)
    proxy = scene.proxy()
    with scene.celery_worker() as neighbour:
        (worker,) = scene.start("worker", broker={"url": scene.through(proxy)})
        proxy.refuse()
        proxy.cut()
        worker.wait_for_line("Connection to the broker lost|Lost the connection to redis")
        scene.celery.control.revoke(UNWANTED)
        wait_until(lambda: "flagged as revoked" in neighbour.output, state=lambda: neighbour.output)
        for task_id in (*UNWANTED, "wanted"):
            scene.call("work", task_id=task_id, queue="ours")
        proxy.refuse(False)
        wait_until(lambda: "wanted" in scene.ids("end"), what="the task that is wanted", state=scene.journal.lines)
        assert scene.ids("end") == ["wanted"], worker.output


@pytest.mark.full
def test_revokes_are_synced_between_nodes_on_embedded_broker(open_scene: OpenScene) -> None:
    """The broker's file also stores revokes, so the test deletes them there."""
    scene = open_scene("sqlite", **SECTIONS)
    (neighbour,) = scene.start("neighbour", worker={"queues": "other"})
    assert ASKS not in neighbour.output, "it was alone"
    connection = open_any([scene.url], ConnectionOptions())
    send_command(connection, Broadcast("revoke", {"task_id": UNWANTED}), Settings())
    connection.release()
    wait_until(lambda: _forget(scene) == len(UNWANTED) + 1, what="the neighbour to store the revokes and their time")
    newcomer = _start_among_revoked_tasks(scene)
    assert f"Synced with {node('neighbour')}: 20 revoked task(s)" in newcomer.output


def _forget(scene: Scene) -> int:
    """Delete the revokes from the broker's file, and return how many there were."""
    with closing(connect(database_path(scene.url), timeout=5.0)) as file, file:
        try:
            return file.execute("DELETE FROM revoked").rowcount
        except OperationalError:  # the table is created with the first revoke
            return 0


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", pytest.param("redis", marks=pytest.mark.full)])
def test_unresponsive_node_does_not_delay_startup(broker: str, open_scene: OpenScene) -> None:
    """Its revokes are merged when it eventually replies."""
    scene = open_scene(broker, **SECTIONS)
    with scene.celery_worker() as neighbour:
        scene.celery.control.revoke("late")
        wait_until(lambda: "flagged as revoked" in neighbour.output, state=lambda: neighbour.output)
        neighbour.send(signal.SIGSTOP)
        try:
            (newcomer,) = scene.start("newcomer")
            assert "Some nodes have not reported their revoked tasks yet" in newcomer.output
        finally:
            neighbour.send(signal.SIGCONT)
        newcomer.wait_for_line("Synced with celery@lab: 1 revoked task")
