"""Tasks that use Celery's connection and producer pools, as ``app.control`` does, at any concurrency."""

from __future__ import annotations

import pytest

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import Scene
from tests.support.worker import Worker


def worker_of(scene: Scene, limit: int, *arguments: str) -> Worker:
    (scene.folder / "project.py").write_text(load_program("broker_pools/project"))
    environ = {"BROKER": scene.url, "POOL_LIMIT": str(limit)}
    return scene.worker(app="project", arguments=["-c", "50", *arguments], environ=environ)


def wait_for_ends(scene: Scene, ids: list[str]) -> None:
    wait_until(lambda: set(scene.ids("end")) >= set(ids), 40.0, "all tasks end", lambda: len(scene.ids("end")))


@pytest.mark.full
@pytest.mark.parametrize(
    ("broker", "pool", "isolation", "limit"),
    [
        ("redis", "gevent", "green", 10),
        ("rabbitmq", "gevent", "green", 10),
        ("rabbitmq", "gevent", "green", 1),
        ("redis", "gevent", "green", 0),
        ("redis", "gevent", "process", 1),
        ("redis", "eventlet", "green", 10),
        ("redis", "threads", "green", 10),
    ],
)
def test_nested_use_does_not_deadlock(open_scene, broker, pool, isolation, limit):
    scene = open_scene(broker, task={"isolation": isolation})
    with worker_of(scene, limit, "-P", pool):
        wait_for_ends(scene, scene.send("pools.control", count=40))
        wait_for_ends(scene, scene.send("pools.producer", count=40))


@pytest.mark.full
def test_holder_that_waits_for_a_thread_does_not_deadlock(open_scene):
    scene = open_scene("redis")
    with worker_of(scene, 1, "--thread-safe"):
        wait_for_ends(scene, scene.send("pools.thread", count=3))


@pytest.mark.full
def test_limit_bounds_the_connections_also_after_a_waiting_task_was_interrupted(open_scene):
    scene = open_scene("redis")
    with worker_of(scene, 2, "--isolation", "green") as worker:
        holders = scene.send("pools.hold", 1.0, count=2)
        scene.wait_notes(2, *holders)
        scene.send("pools.hold", 1.0, soft_time_limit=0.1)
        worker.wait_for_line("SoftTimeLimitExceeded")
        wait_for_ends(scene, scene.send("pools.hold", 0.02, count=40))
    assert len({line["connection"] for line in scene.journal.lines() if line["event"] == "begin"}) == 2
