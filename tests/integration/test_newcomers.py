"""A node that starts knows what its neighbours have heard to be revoked, before it runs its first task; and it does not
wait for nodes that are not there.
"""

from __future__ import annotations

import signal
from contextlib import closing
from sqlite3 import OperationalError, connect

import pytest

from greenworker.app.remote.broadcast import Broadcast, send_command
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import open_any
from greenworker.settings.urls import database_path
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene, node
from tests.support.worker import Worker

UNWANTED = [f"unwanted-{number}" for number in range(20)]
SECTIONS = {
    "worker": {"concurrency": 4, "queues": "ours"},  # which Celery's worker does not consume
    "log": {"level": "DEBUG", "format": "text", "color": "no"},
}
ASKS = "Syncing revoked tasks"


def _start_among_revoked_tasks(scene: Scene) -> Worker:
    """Start a node when twenty tasks wait that are revoked, and then one that is not; only that one may run."""
    for task_id in (*UNWANTED, "wanted"):
        scene.call("work", task_id=task_id, queue="ours")
    (newcomer,) = scene.start("newcomer")
    wait_until(lambda: "wanted" in scene.ids("end"), what="the task that is wanted", state=scene.journal.lines)
    assert scene.ids("end") == ["wanted"], newcomer.output
    return newcomer


@pytest.mark.parametrize(
    ("broker", "gossip"), [("rabbitmq", "yes"), pytest.param("redis", "no", marks=pytest.mark.full)]
)
def test_celerys_worker_is_asked(broker: str, gossip: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker, **SECTIONS, cluster={"gossip": gossip})
    with scene.celery_worker() as neighbour:
        scene.celery.control.revoke(UNWANTED)
        wait_until(lambda: "flagged as revoked" in neighbour.output, state=lambda: neighbour.output)
        _start_among_revoked_tasks(scene)


@pytest.mark.full
@pytest.mark.parametrize("broker", [pytest.param("rabbitmq", marks=pytest.mark.full), "redis"])
def test_who_was_away_asks_again(broker: str, open_scene: OpenScene) -> None:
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


def test_greenworkers_nodes_are_asked_on_the_embedded_broker(open_scene: OpenScene) -> None:
    """Its file keeps revokes, too, so these are taken out."""
    scene = open_scene("sqlite", **SECTIONS)
    (neighbour,) = scene.start("neighbour", worker={"queues": "other"})
    assert ASKS not in neighbour.output, "it was alone"
    connection = open_any([scene.url], ConnectionOptions())
    send_command(connection, Broadcast("revoke", {"task_id": UNWANTED}))
    connection.release()
    wait_until(lambda: _forget(scene) == len(UNWANTED), what="the neighbour to store the revokes")
    newcomer = _start_among_revoked_tasks(scene)
    assert f"Synced with {node('neighbour')}: 20 revoked task(s)" in newcomer.output


def _forget(scene: Scene) -> int:
    """Take the revokes out of the file; returns how many there were."""
    with closing(connect(database_path(scene.url), timeout=5.0)) as file, file:
        try:
            return file.execute("DELETE FROM revoked").rowcount
        except OperationalError:  # the table is made for the first revoke
            return 0


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", pytest.param("redis", marks=pytest.mark.full)])
def test_a_node_that_does_not_answer_holds_nobody_up(broker: str, open_scene: OpenScene) -> None:
    """What it knows is learned when it answers."""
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
