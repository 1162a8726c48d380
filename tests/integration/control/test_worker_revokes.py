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


@pytest.mark.quick_cases("sqlite")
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


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_a_task_that_waits_on_the_broker_is_reported_as_revoked(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, results=True)
    scene.start("one", "two")
    failed = scene.call("add", 1, "a")
    skipped = scene.call("tidy", countdown=50)
    running = scene.call("tidy", 300)
    retried = scene.call("again", 3600)
    parked = scene.call("tidy", countdown=3600)
    wait_until(lambda: scene.events(running) and failed.ready() and retried.state == "RETRY", 20.0)
    ids = [failed.id, skipped.id, running.id, retried.id, parked.id]

    def states() -> list[str]:
        return [scene.client.AsyncResult(task_id).state for task_id in ids]

    scene.client.control.revoke(ids)
    assert reason(parked) == "revoked"
    assert states() == ["FAILURE", "REVOKED", "PENDING", "REVOKED", "REVOKED"]

    scene.client.control.unrevoke(ids)
    wait_until(lambda: states() == ["FAILURE", "REVOKED", "PENDING", "PENDING", "PENDING"], 20.0, "unrevoked", states)
