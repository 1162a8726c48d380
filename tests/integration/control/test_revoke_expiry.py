"""After CELERY_WORKER_REVOKE_EXPIRES and a restart, a revoked id or stamp can be used again."""

from __future__ import annotations

import time

import pytest

from tests.support.polling import wait_until
from tests.support.projects.sites import celery_site_worker, site_worker
from tests.support.repository.released import RELEASES
from tests.support.scene import BROKERS, OpenScene, Scene

pytestmark = pytest.mark.full

EXPIRES = 2
SHORT = {"CELERY_WORKER_REVOKE_EXPIRES": str(EXPIRES)}
REPLY = {"reply": True, "limit": 1, "timeout": 20}
COUNTDOWN = 25
PARK_ALL = {"worker_eta_task_limit": 0}


def send(scene: Scene, label: str, **options: object) -> None:
    """Send one task with the revoked id, and one with the revoked stamp."""
    scene.celery.send_task("sites.mark", (label,), task_id="nightly", **options)
    scene.celery.send_task("sites.mark", (label,), stamped_headers=["tenant"], tenant="a", **options)


def revoke(scene: Scene) -> None:
    assert scene.celery.control.revoke("nightly", **REPLY)
    assert scene.celery.control.broadcast("revoke_by_stamped_headers", {"headers": {"tenant": "a"}}, **REPLY)


def wait_for_expiry() -> None:
    time.sleep(EXPIRES + 1.5)  # the workers read the real clock, and the broker has whole seconds


def labels(scene: Scene) -> list[str]:
    return sorted(line["label"] for line in scene.journal.lines())


def test_celery_forgets_revokes_at_a_restart(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    with celery_site_worker(scene, **SHORT):
        revoke(scene)
    with celery_site_worker(scene, **SHORT):
        send(scene, "new")
        wait_until(lambda: labels(scene) == ["new"] * 2)


@pytest.mark.parametrize("broker", BROKERS)
def test_only_a_starting_worker_lets_revokes_expire(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker)
    with site_worker(scene, **SHORT) as running:
        revoke(scene)
        wait_for_expiry()
        send(scene, "too early")
        running.wait_for_line("revoked.*unrevoke", count=2)
        with site_worker(scene, name="joining", **SHORT):  # it hears of them from the broker and the other node
            assert running.stop() == 0
            send(scene, "joining")
            wait_until(lambda: labels(scene) == ["joining"] * 2)
    with site_worker(scene, **SHORT):  # from its state file too
        send(scene, "restarted")
        wait_until(lambda: labels(scene) == ["joining"] * 2 + ["restarted"] * 2)
    with site_worker(scene, name="patient", GREENWORKER_CLUSTER_REVOKE_EXPIRES="3h") as worker:
        send(scene, "within three hours")
        worker.wait_for_line("revoked.*unrevoke", count=2)
    assert len(labels(scene)) == 4
    with site_worker(scene, name="default") as worker:  # as in Celery, a start ends the revoke of a stamp
        send(scene, "by default")
        worker.wait_for_line(r"\[nightly\] was skipped: revoked")
        wait_until(lambda: "by default" in labels(scene))


@pytest.mark.parametrize("release", ["", RELEASES[-1]])
@pytest.mark.parametrize("broker", BROKERS)
def test_tasks_that_were_parked_at_the_revoke_never_run(open_scene: OpenScene, broker: str, release: str) -> None:
    scene = open_scene(broker)
    with site_worker(scene, release=release, settings=PARK_ALL, **SHORT) as first:
        send(scene, "parked", countdown=COUNTDOWN)
        wait_until(lambda: scene.parked() == 2)
        revoke(scene)
        with site_worker(scene, name="second", **SHORT):
            assert first.stop() == 0
            wait_for_expiry()
            third = site_worker(scene, name="third", **SHORT).start()
    with third:
        send(scene, "new")
        wait_until(lambda: labels(scene) == ["new"] * 2)
        third.wait_for_line("revoked.*unrevoke", COUNTDOWN + 20, count=2)
    assert labels(scene) == ["new"] * 2


def test_rabbitmq_tells_when_an_earlier_release_parked_a_task(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    with site_worker(scene, release="0.11.0", settings=PARK_ALL):
        send(scene, "parked", countdown=2 * COUNTDOWN)
        wait_until(lambda: scene.parked() == 2)
    with site_worker(scene, **SHORT):
        revoke(scene)
    wait_for_expiry()
    with site_worker(scene, **SHORT) as worker:
        worker.wait_for_line("revoked.*unrevoke", 2 * COUNTDOWN + 20, count=2)
    assert labels(scene) == []
