"""Revoked tasks never run, whatever their state when revoked, and whichever worker receives them."""

from __future__ import annotations

import pytest

from greenworker.app.result import AsyncResult
from greenworker.errors import TaskRevokedError
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, CALL_QUEUE, OpenScene, Scene
from tests.support.tiers import quick_only


@pytest.fixture(params=quick_only(BROKERS, "rabbitmq", "sqlite"))
def scene(request: pytest.FixtureRequest, open_scene: OpenScene) -> Scene:
    worker = {"queues": f"celery, {CALL_QUEUE}"}
    return open_scene(request.param, results=True, worker=worker, broker={"reconnect_delay": "0.1s"})


def reason(result: AsyncResult) -> str:
    """Return why the task was revoked. Raises if it was not."""
    with pytest.raises(TaskRevokedError) as caught:
        result.get(timeout=15)
    return str(caught.value)


def test_revoked_tasks_never_run(scene: Scene) -> None:
    with scene.worker() as worker:
        later = scene.call("tidy", countdown=30)
        running = scene.call("tidy", 300)
        retried = scene.call("again", 3.0)
        wait_until(lambda: scene.events(running) and scene.events(retried), what="both have begun")
        scene.call_in_worker("consumer.revoke", [later.id, retried.id, running.id, "to come", "for another"])
        assert reason(later) == reason(retried) == "revoked"
        assert scene.events(running) == ["begin"], "what runs already is left to run"
        assert scene.call_in_worker("execution.running.terminate", [running.id]) == 1
        assert reason(running) == "terminated"
        assert reason(scene.call("tidy", task_id="to come")) == "revoked"
        assert worker.stop() == 0

    # Another node reads the revokes that the first node and a client have stored on the broker.
    scene.client.control.revoke("of a client")
    scene.client.control.revoke_by_stamped_headers({"tenant": "x"})
    with scene.worker("other"):
        assert reason(scene.call("tidy", task_id="of a client")) == "revoked"
        assert reason(scene.call("tidy", task_id="for another")) == "revoked"
        for tenant in ("x", "y"):
            scene.celery.send_task("tests.tidy", task_id=f"tenant {tenant}", stamped_headers=["tenant"], tenant=tenant)
        assert reason(scene.client.AsyncResult("tenant x")) == "revoked"
        assert scene.outcome("tenant y") == 0

    assert scene.events(retried) == ["begin"]
    assert scene.events(running) == ["begin", "cleaned"]
    assert scene.journal.of(later.id, "to come", "of a client", "for another", "tenant x") == []
