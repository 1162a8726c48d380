"""A revoke can be undone permanently on all nodes, and the task can be revoked again."""

from __future__ import annotations

import pytest

from greenworker.errors import TaskRevokedError
from tests.support.scene import OpenScene, Scene, node


def runs(scene: Scene, task_id: str, **stamps: str) -> bool:
    scene.client.AsyncResult(task_id).forget()
    scene.celery.send_task("tests.add", (1, 2), task_id=task_id, stamped_headers=list(stamps), **stamps)
    return not isinstance(scene.outcome(task_id), TaskRevokedError)


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "rabbitmq", "sqlite"])
def test_an_undone_revoke_does_not_come_back_from_a_state_file(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, results=True)
    control, wait = scene.client.control, {"reply": True, "limit": 1, "timeout": 20}
    control.revoke(["nightly", "other"])
    control.revoke_by_stamped_headers({"tenant": "a"})
    with scene.worker() as worker:
        assert not runs(scene, "stamped", tenant="a")
        worker.wait_for_line("revoked. To undo that: greenworker control unrevoke stamped tenant=a", 20.0)
        assert control.unrevoke("tenant=a", **wait) == [{node("worker"): {"ok": "no longer revoked: tenant=a"}}]
        assert runs(scene, "stamped again", tenant="a")
        assert worker.stop() == 0
    control.unrevoke("nightly")  # while the node, which has it in its state file, is offline
    with scene.worker():
        control.broadcast("hello", {"from_node": "celery@old", "revoked": ["nightly"]}, **wait)
        assert runs(scene, "nightly")
        assert runs(scene, "stamped once more", tenant="a")
        assert not runs(scene, "other")
        control.revoke("nightly", **wait)
        assert not runs(scene, "nightly")
