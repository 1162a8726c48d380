"""Runtime changes to queues and limits apply at once, and persist across reconnects and a SIGKILL."""

from __future__ import annotations

import pytest

from greenworker.broker.publisher import Outgoing
from greenworker.errors import BrokerError, TaskRevokedError, TimeLimitExceeded
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, CALL_QUEUE, OpenScene, Scene
from tests.support.tiers import quick_only


@pytest.fixture(params=quick_only(BROKERS, "rabbitmq", "redis"))
def scene(request: pytest.FixtureRequest, open_scene: OpenScene) -> Scene:
    worker = {"queues": f"celery, {CALL_QUEUE}"}
    return open_scene(request.param, results=True, worker=worker, broker={"reconnect_delay": "0.1s"})


@pytest.mark.quick_cases("redis")
def test_runtime_changes_survive_reconnect_and_kill(scene: Scene) -> None:
    with scene.worker() as worker:
        scene.call_in_worker("consumer.add_queue", "extra")
        scene.call("lose_connection")
        worker.wait_for_line("Reconnected; consuming again")
        assert scene.run("tidy", queue="extra") == 0
        scene.call_in_worker("consumer.pause_queue", "celery")
        scene.call_in_worker("consumer.cancel_queue", "extra")
        wait_until(
            lambda: not any(scene.call_in_worker("consumer.queues.consumes", name) for name in ("celery", "extra"))
        )
        paused, cancelled = scene.call("tidy"), scene.call("tidy", queue="extra")
        scene.call_in_worker("consumer.revoke", ["revoked"])
        scene.call_in_worker("consumer.parts.task_limits.set_time", "tests.tidy", None, 0.2)
        assert scene.call_in_worker("consumer.queues.names") == ["celery", CALL_QUEUE]
        worker.kill()
    with scene.worker() as worker:
        worker.wait_for_line(r"Queue celery is not consumed: it was paused at 20")
        worker.wait_for_line(r"Task tests.tidy: soft_time_limit = None, time_limit = 0.2, set by remote control")
        assert list(scene.call_in_worker("consumer.queues.paused")) == ["celery"]
        assert scene.events(paused) == scene.events(cancelled) == []
        scene.call_in_worker("consumer.resume_queue", "celery")
        assert paused.get(timeout=15) == 0
        with pytest.raises(TaskRevokedError):
            scene.run("tidy", task_id="revoked")
        with pytest.raises(TimeLimitExceeded):
            scene.run("tidy", 30)
    assert scene.events(cancelled) == []


@pytest.mark.full
@pytest.mark.parametrize("scene", ["rabbitmq"], indirect=True)
def test_add_queue_on_rabbitmq_validates_name_and_binds_delay_exchange(scene: Scene) -> None:
    with scene.worker() as worker:
        with pytest.raises(BrokerError, match=r"queue amq.reserved: RabbitMQ refused it: .* reserved prefix"):
            scene.call_in_worker("consumer.add_queue", "amq.reserved")
        for name in ("", "x" * 251):
            with pytest.raises(ValueError, match=r"expected a queue name of 1 to 250 bytes, got '"):
                scene.call_in_worker("consumer.add_queue", name)
        assert scene.call_in_worker("consumer.queues.names") == ["celery", CALL_QUEUE]

        # Celery's clients send delayed tasks to exchanges to which the worker must have bound the queue.
        scene.call_in_worker("consumer.add_queue", "slow", "quorum")
        message = scene.client.message("tests.add", (1,), {}, {"queue": "slow"})
        envelope = scene.client.outgoing(message).envelope
        scene.client.publisher.publish([Outgoing(envelope, "0.0.slow", "celery_delayed_delivery")])
        wait_until(lambda: scene.journal.of(message.id), what="it has run")
        assert "Connection to the broker lost" not in worker.output


@pytest.mark.full
@pytest.mark.timeout(300)
def test_thousand_queue_changes_under_load_cause_no_loss_or_duplicates(scene: Scene) -> None:
    """Tasks run meanwhile, also on the changing queue. The connection must stay up."""
    count = 10_000
    with scene.worker() as worker:
        changing = scene.call("change_queues", "extra", 1_000, queue=CALL_QUEUE)
        ids: list[str] = []
        for _ in range(count // 500):
            for queue in ("celery", "extra"):
                ids += scene.send("add", 1, count=250, queue=queue, ignore_result=True)
        assert changing.get(timeout=200) == 1_000
        scene.call_in_worker("consumer.add_queue", "extra")
        wait_until(lambda: len(scene.journal.lines()) >= count, 60.0, "all have run")
        assert worker.stop() == 0
    assert sorted(line["id"] for line in scene.journal.lines()) == sorted(ids)
    assert not any(word in worker.output for word in ("Reconnected; consuming again", "Traceback", "ERROR")), (
        worker.output
    )
