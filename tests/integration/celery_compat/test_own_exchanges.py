"""Projects that share a broker keep their commands and events apart, with ``control_exchange`` and ``event_exchange``.

The shop has exchanges of its own. The other project, whose client is ``scene.celery``, has Celery's defaults.
"""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

from tests.support.celery_compat.event_receiver import EventReceiver
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene, node
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.worker import Worker, environment, run

pytestmark = pytest.mark.full
each_broker = pytest.mark.parametrize("broker", ["rabbitmq", "redis"])

NAMES = {"control_exchange": "shop", "event_exchange": "shop.events"}
NODE = node("worker")
PROJECT = """
from tests.support.celery_compat import either_tasks
from celery import Celery, exceptions

app = Celery("shop")
app.conf.update({settings!r})
either_tasks.define(app, "shop", exceptions)
"""


def shop_worker(scene: Scene, *arguments: str, **settings: object) -> Worker:
    """Return an unstarted worker of the shop, which consumes the queue ``shop``."""
    settings = {"broker_url": scene.url, "task_default_queue": "shop", **NAMES, **settings}
    files = {"shop.py": PROJECT.format(settings=settings)}
    return Worker(scene.folder, app="shop", files=files, arguments=arguments, environ=scene.journal.environ)


def repliers(scene: Scene, *arguments: str) -> list[str]:
    """Return the nodes that reply to ``greenworker inspect ping``."""
    done = run(scene.folder, "inspect", "ping", "--json", "--timeout", "2s", *arguments)
    assert done.returncode == 0, done.stderr
    return sorted(json.loads(done.stdout))


def numbers(scene: Scene) -> list[int]:
    """Return the arguments of the runs of ``shop.note``."""
    return sorted(line["number"] for line in scene.journal.lines() if "number" in line)


@each_broker
def test_worker_obeys_only_its_own_project(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    client = scene.new_celery(**NAMES)
    with scene.celery_worker("other"), scene.celery_worker("peer", **NAMES) as peer:
        client.control.revoke("before-start")
        wait_until(lambda: "flagged as revoked" in peer.output, state=lambda: peer.output)
        with shop_worker(scene, "-c", "1") as worker:
            assert scene.celery.control.revoke("by-other", reply=True, timeout=2.0) == [
                {"other@lab": {"ok": "tasks {'by-other'} flagged as revoked"}}
            ]
            assert client.control.revoke("by-shop", destination=[NODE], reply=True, timeout=20.0)
            for number, task_id in enumerate(["before-start", "by-shop", "by-other"]):
                client.send_task("shop.note", [number], task_id=task_id, queue="shop")
            wait_until(lambda: 2 in numbers(scene), state=lambda: worker.output)
            assert numbers(scene) == [2]
            assert "no effect" not in worker.output

            ours = sorted([NODE, "peer@lab"])
            assert repliers(scene, "-A", "shop") == ours
            assert repliers(scene, "-A", "shop", "-b", scene.url) == ours
            assert repliers(scene, "-b", scene.url, "--cluster-control-exchange", "shop") == ours
            assert repliers(scene, "-b", scene.url) == ["other@lab"]


@each_broker
def test_stored_commands_reach_only_their_own_project(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    worker = shop_worker(scene, "-c", "1")
    scene.client.control.pause_task("shop.*")
    scene.client.control.revoke("by-other")
    assert "stored on the broker" in run(scene.folder, "control", "revoke", "by-shop", "-A", "shop").stderr
    for number, task_id in enumerate(["by-shop", "by-other"]):
        scene.celery.send_task("shop.note", [number], task_id=task_id, queue="shop")
    with worker:
        wait_until(lambda: 1 in numbers(scene), state=lambda: worker.output)
    assert numbers(scene) == [1]


@each_broker
def test_events_reach_only_their_own_monitors(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    with EventReceiver(scene.url, **NAMES) as ours, EventReceiver(scene.url) as others:
        with shop_worker(scene, "-E", task_send_sent_event=True):
            scene.celery.send_task("shop.tells", queue="shop", task_id="tells")
            ours.wait_for("task-progress")
            assert run(scene.folder, "call", "shop.sends", "-A", "shop").returncode == 0
            ours.wait_for("task-succeeded", 3)
            wait_until(lambda: {event["name"] for event in ours.of("task-sent")} == {"shop.sends", "shop.add"})
        ours.wait_for("worker-offline")
    assert [event for event in others.events if event.get("uuid") != "tells" or event["type"] != "task-sent"] == []


@each_broker
def test_events_of_celery_are_read_in_the_projects_serializer(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    worker = shop_worker(scene, "-l", "DEBUG", event_serializer="msgpack")
    with worker, scene.celery_worker("peer", "--without-mingle", **NAMES, event_serializer="msgpack"):
        worker.wait_for_line("peer@lab.*joined")
        assert "Traceback" not in worker.output

        command = [sys.executable, "-m", "greenworker", "events", "--json", "-A", "shop", "-b", scene.url]
        output = scene.folder / "events"
        with output.open("w") as file:
            events = subprocess.Popen(command, cwd=scene.folder, env=environment(scene.folder, {}), stdout=file)
        try:
            wait_until(lambda: NODE in output.read_text() and "peer@lab" in output.read_text(), 30.0)
        finally:
            events.kill()
            events.wait(10.0)


def test_user_needs_no_permission_for_the_default_names(rabbitmq: RabbitMQ, open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    address = scene.url.rpartition("@")[2]
    rabbitmq.set_password("shop", "secret")
    rabbitmq.allow("shop", address.rpartition("/")[2], "shop|amq.default|celery_delayed")
    settings: dict[str, Any] = {"broker_url": f"amqp://shop:secret@{address}", "event_queue_prefix": "shop.monitor"}
    with shop_worker(scene, **settings) as worker:
        assert repliers(scene, "-A", "shop") == [NODE]
        assert "ACCESS_REFUSED" not in worker.output
