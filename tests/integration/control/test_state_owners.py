"""Projects of one user share the state directory and the node name, but not what remote control has set."""

from __future__ import annotations

import pytest

from tests.support.polling import wait_until
from tests.support.projects.sites import site_worker
from tests.support.scene import OpenScene, Scene

pytestmark = pytest.mark.full

REPLY = {"reply": True, "limit": 1, "timeout": 20}
OVERRIDE = "time_limit = 0.5, set by remote control"


def set_limit_and_revoke(scene: Scene) -> None:
    """Celery's client only broadcasts a limit, so nothing but the state file has it."""
    assert scene.celery.control.time_limit("sites.long", hard=0.5, **REPLY)
    assert scene.celery.control.revoke("nightly", **REPLY)


@pytest.mark.parametrize("release", ["", "0.11.0"])
def test_state_stays_with_its_broker(open_scene: OpenScene, release: str) -> None:
    scene = open_scene("redis")
    other_url = open_scene("rabbitmq").url
    with site_worker(scene, release=release):
        set_limit_and_revoke(scene)
    with site_worker(scene) as worker:
        assert OVERRIDE in worker.output

    with Scene(scene.folder, other_url) as other, site_worker(other) as worker:
        other.celery.send_task("sites.mark", task_id="nightly")
        wait_until(lambda: other.ids("ran") == ["nightly"], what="the task that only the first project has revoked")
        assert OVERRIDE not in worker.output

    with site_worker(scene, BROKER=f"{scene.through(scene.proxy())};{scene.url}") as worker:
        assert OVERRIDE in worker.output
