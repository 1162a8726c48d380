"""A Celery project's parked tasks are where it expects them: in ``inspect().scheduled()``, and back on Celery."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.polling import wait_until
from tests.support.projects.sites import celery_site_worker, site_worker
from tests.support.scene import OpenScene, Scene
from tests.support.worker import run

pytestmark = pytest.mark.full

DAY = 86_400
MANY = 1_200  # more than deferred_limit
COUNTDOWN = 30


def send(scene: Scene, count: int, countdown: float) -> list[str]:
    return [scene.celery.send_task("sites.mark", ("x",), countdown=countdown).id for _ in range(count)]


def scheduled(scene: Scene, nodes: int = 1) -> set[str]:
    replies = scene.celery.control.inspect(timeout=20, limit=nodes).scheduled()
    return {entry["request"]["id"] for entries in replies.values() for entry in entries}


@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_celery_runs_the_delayed_tasks_after_a_warm_stop(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker)
    with site_worker(scene) as worker:
        distant = send(scene, 3, DAY)
        near = send(scene, MANY, COUNTDOWN)
        wait_until(lambda: scene.parked() == len(distant + near) - 1_000, what="the tasks to be parked")
        assert worker.stop() == 0
    with celery_site_worker(scene):
        wait_until(lambda: len(scene.ids("ran")) >= MANY, COUNTDOWN + 30, "the tasks to run on Celery")
        if broker == "redis":
            assert scheduled(scene) == set(distant)
        else:  # RabbitMQ itself delivers them when they are due
            assert scene.parked() == len(distant)
    assert sorted(scene.ids("ran")) == sorted(near)


def test_only_the_last_worker_on_redis_returns_the_parked_tasks(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    with site_worker(scene, "-Q", "other", name="idle") as idle:
        with site_worker(scene):
            send(scene, 5, DAY)
            wait_until(lambda: scene.parked() == 5)
        assert (scene.parked(), scene.waiting()) == (5, 0)
        assert idle.stop() == 0
    assert (scene.parked(), scene.waiting()) == (0, 5)


def test_workers_that_stop_together_return_each_task_once(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    with site_worker(scene, "--processes", "2"):
        ids = send(scene, MANY, DAY)
        wait_until(lambda: scene.parked() == MANY)
    assert (scene.parked(), scene.waiting()) == (0, MANY)
    with site_worker(scene):
        wait_until(lambda: scene.parked() == MANY)
        assert scheduled(scene) == set(ids)


@pytest.mark.parametrize("make_worker", [celery_site_worker, site_worker])
def test_scheduled_lists_distant_tasks_on_rabbitmq(open_scene: OpenScene, make_worker: Any) -> None:
    scene = open_scene("rabbitmq")
    with make_worker(scene):
        ids = {*send(scene, MANY, DAY), *send(scene, 2, 100 * DAY), *send(scene, 2, 300)}
        wait_until(lambda: scheduled(scene) == ids, 30.0, "all tasks to be listed")
    with make_worker(scene, name="first"), make_worker(scene, name="second"):
        wait_until(lambda: scheduled(scene, nodes=2) == ids, 30.0, "all tasks to be listed after a restart")


def test_scheduled_omits_revoked_purged_and_finished_tasks_on_rabbitmq(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    with site_worker(scene, settings={"worker_eta_task_limit": 0}):
        revoked, kept = send(scene, 2, DAY)
        finished = send(scene, 1, 3)
        wait_until(lambda: scene.ids("ran") == finished)
        assert scheduled(scene) == {revoked, kept}
        scene.celery.control.revoke(revoked, reply=True, limit=1, timeout=20)
        assert scheduled(scene) == {kept}
        assert run(scene.folder, "purge", "--force", "--task", "other.*", "-C", "client.ini").returncode == 0
        assert scheduled(scene) == {kept}
        assert run(scene.folder, "purge", "--force", "-C", "client.ini").returncode == 0
        assert scheduled(scene) == set()
