"""With ``control_queue_durable``, RabbitMQ keeps the commands for a node that is down."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

pytestmark = pytest.mark.full

DURABLE: dict[str, Any] = {
    "control_queue_durable": True,
    "control_queue_exclusive": False,
    "control_queue_expires": 600,
}
NODE = "only@lab"
PROJECT = """
from celery import Celery, exceptions
from tests.support.celery_compat import either_tasks

app = Celery("shop")
app.conf.update({settings!r})
either_tasks.define(app, "shop", exceptions)
"""


def new_worker(scene: Scene, *arguments: str) -> Worker:
    files = {"shop.py": PROJECT.format(settings={"broker_url": scene.url, **DURABLE})}
    flags = ["-n", NODE, "-c", "1", *arguments]
    return Worker(scene.folder, app="shop", files=files, arguments=flags, environ=scene.journal.environ, named=False)


def test_revokes_wait_for_the_node(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    client = scene.new_celery(**DURABLE)
    with scene.celery_worker("only", **DURABLE):
        pass
    for number in 1, 2:  # first Celery's worker has left the queue, then ours
        client.control.revoke(f"revoked-{number}")
        client.send_task("shop.note", [0], task_id=f"revoked-{number}")
        client.send_task("shop.note", [number])
        with new_worker(scene) as worker:
            wait_until(lambda: scene.journal.lines()[number - 1 :], state=lambda: worker.output)  # noqa: B023
            assert worker.stop() == 0
    assert [line["number"] for line in scene.journal.lines()] == [1, 2]


def test_name_stays_unique_and_survives_a_reload(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    inspect = scene.new_celery(**DURABLE).control.inspect([NODE])

    def pid() -> int | None:
        return (inspect.stats() or {}).get(NODE, {}).get("pid")

    with new_worker(scene, "--processes", "1") as worker:
        first = wait_until(pid)
        second = new_worker(scene)
        second.launch()
        try:
            second.wait_for_line("is already running", 60.0)
        finally:
            second.kill()
        worker.send(signal.SIGHUP)
        wait_until(lambda: pid() not in (None, first), 60.0, state=lambda: worker.output)
        assert worker.stop() == 0
        assert "took this node's name" not in worker.output
