"""Projects of one user share the state directory and the node name, but not what remote control has set."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.support.polling import wait_until
from tests.support.projects.sites import site_worker
from tests.support.scene import OpenScene, Scene
from tests.support.servers.redis_server import client

pytestmark = pytest.mark.full

REPLY = {"reply": True, "limit": 1, "timeout": 20}


def revoked(scene: Scene) -> list[str]:
    (ids,) = scene.celery.control.inspect(limit=1, timeout=20).revoked().values()
    return ids


@pytest.mark.parametrize("release", ["", "0.11.0"])
def test_state_stays_with_its_broker(open_scene: OpenScene, release: str) -> None:
    scene = open_scene("redis")
    other_url = open_scene("rabbitmq").url
    with site_worker(scene, release=release):
        assert scene.celery.control.revoke("nightly", **REPLY)
    with closing(client(scene.url)) as redis:
        redis.flushdb()  # so that nothing but the state file has it
    with site_worker(scene):
        assert revoked(scene) == ["nightly"]

    with Scene(scene.folder, other_url) as other, site_worker(other):
        other.celery.send_task("sites.mark", task_id="nightly")
        wait_until(lambda: other.ids("ran") == ["nightly"], what="the task that only the first project has revoked")

    with site_worker(scene, BROKER=f"{scene.through(scene.proxy())};{scene.url}"):
        assert revoked(scene) == ["nightly"]
