"""In a Celery project, a restart undoes what it undoes in Celery: changed limits and revoked stamps."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.polling import wait_until
from tests.support.projects.sites import celery_site_worker, site_worker
from tests.support.scene import OpenScene, Scene

pytestmark = pytest.mark.full

REPLY = {"reply": True, "limit": 1, "timeout": 20}


def limits(scene: Scene) -> str:
    """Return the description of the task ``sites.mark``, which names the limits that it has."""
    (tasks,) = scene.celery.control.inspect(limit=1, timeout=20).registered("rate_limit", "time_limit").values()
    return next(task for task in tasks if task.startswith("sites.mark"))


def send_stamped(scene: Scene) -> str:
    return scene.celery.signature("sites.mark").stamp(customer="acme").apply_async().id


@pytest.mark.parametrize("make", [site_worker, celery_site_worker])
def test_a_restart_ends_limits(make, open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    with make(scene):
        assert scene.celery.control.time_limit("sites.mark", hard=0.5, **REPLY)
        assert scene.client.control.rate_limit("sites.mark", "1/h", **REPLY)  # this client also stores it
        assert limits(scene) == "sites.mark [rate_limit=1/h time_limit=0.5]"
    with make(scene):
        assert limits(scene) == "sites.mark"


@pytest.mark.parametrize("make", [site_worker, celery_site_worker])
def test_a_restart_ends_the_revoke_of_a_stamp(make, open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    with make(scene) as worker:
        assert scene.celery.control.broadcast("revoke_by_stamped_headers", {"headers": {"customer": "acme"}}, **REPLY)
        skipped = send_stamped(scene)
        wait_until(lambda: any(skipped in line and "revoked" in line for line in worker.output.splitlines()))
    with make(scene):
        scene.wait_notes(1, send_stamped(scene))
    assert not scene.notes(skipped)


def test_a_stamped_task_that_was_parked_stays_revoked(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    with site_worker(scene, GREENWORKER_WORKER_DEFERRED_LIMIT="1"):
        scene.celery.send_task("sites.mark", countdown=500)  # the only one that the worker holds
        parked = scene.celery.signature("sites.mark").stamp(customer="acme").apply_async(countdown=15).id
        wait_until(scene.parked)
        assert scene.celery.control.broadcast("revoke_by_stamped_headers", {"headers": {"customer": "acme"}}, **REPLY)
    with site_worker(scene) as worker:
        worker.wait_for_line(rf"{parked}\] was skipped: revoked")


def test_limits_outlast_the_replacement_of_a_process_but_not_a_reload(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    with site_worker(scene, "--processes", "1") as service:
        assert scene.celery.control.time_limit("sites.mark", hard=0.5, **REPLY)
        (stats,) = scene.celery.control.inspect(limit=1, timeout=20).stats().values()
        os.kill(stats["pid"], signal.SIGKILL)
        service.wait_for_line(r"@\S+ ready$", 60.0, count=2)
        assert limits(scene) == "sites.mark [time_limit=0.5]"
        service.send(signal.SIGHUP)
        service.wait_for_line("runs generation 2", 60.0)
        wait_until(lambda: len(scene.celery.control.ping()) == 1 and limits(scene) == "sites.mark")
