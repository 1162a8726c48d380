"""Broadcast pauses and rate limits persist until changed, and also apply to nodes that start later."""

from __future__ import annotations

import signal
import time

import pytest

from greenworker.control.mailbox import CLOCK_SKEW
from tests.support.polling import wait_until
from tests.support.scene import OpenScene


@pytest.mark.full
def test_pause_applies_to_nodes_that_start_later(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results=True, worker={"queues": "celery, ours"}, log={"format": "text"})
    scene.client.control.pause("celery")
    scene.client.control.rate_limit("tests.add", "1000/s")
    waits = scene.call("add", 1, 2)
    with scene.worker("new") as worker:
        assert scene.run("add", 3, 4, queue="ours") == 7
        assert "Queue celery is not consumed: it was paused at" in worker.output
        assert not waits.ready()
        [registered] = scene.client.control.inspect().registered("rate_limit").values()
        assert "tests.add [rate_limit=1000/s]" in registered
        scene.client.control.resume("celery")
        assert waits.get(timeout=20) == 3
        scene.client.control.pause("celery", reply=True)
        assert worker.stop() == 0
    scene.client.control.resume("celery")  # while the node is offline
    with scene.worker("new"):
        assert scene.run("add", 5, 6) == 11
        wait_until(lambda: scene.waiting() == 0)
        # Celery's client stores nothing on the broker, so the new node gets the state from the running one.
        scene.celery.control.broadcast("pause", arguments={"queue": "celery"}, reply=True, limit=1, timeout=5)
        with scene.worker("newer") as newer:
            assert "Queue celery is not consumed: it was paused at" in newer.output


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_a_node_that_was_frozen_applies_the_pause_that_it_has_missed(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, results="redis", worker={"queues": "celery, ours"})
    with scene.worker() as worker:
        assert scene.run("add", 1, 2) == 3
        worker.send(signal.SIGSTOP)
        try:
            assert not scene.client.control.pause("celery", reply=True, timeout=0.1)
            time.sleep(CLOCK_SKEW + 1.0)  # until the command has expired
        finally:
            worker.send(signal.SIGCONT)
        worker.wait_for_line("Remote control: pause")
        assert scene.run("add", 3, 4, queue="ours") == 7
        scene.send("add", 5, 6)
        assert scene.run("add", 7, 8, queue="ours") == 15
        assert scene.waiting() == 1


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", "redis", "postgresql", "sqlite"])
def test_a_pause_returns_the_tasks_that_wait_in_the_worker(open_scene: OpenScene, broker: str) -> None:
    limits = {"limit tests.work": {"rate_limit": "5/s"}, "limit tests.add": {"debounce": "5s"}}
    scene = open_scene(broker, results="redis", worker={"queues": "celery, ours"}, **limits)
    with scene.worker() as worker:
        limited = scene.send("work", count=40)
        delayed = scene.fill("slowly", 0, countdown=5)
        superseded, latest = scene.send("add", 1, 2, count=2)
        of_other_queue = scene.fill("slowly", 0, queue="ours", countdown=5)
        wait_until(lambda: scene.client.AsyncResult(superseded).state == "REVOKED")  # so the worker has had them all
        scene.client.control.pause("celery", reply=True, limit=1)

        ids = [*limited, *delayed, latest]
        results = [scene.client.AsyncResult(each) for each in ids]
        wait_until(lambda: scene.waiting() == sum(not each.ready() for each in results) > 0)
        returned = scene.waiting()
        scene.outcome(*of_other_queue)
        assert scene.waiting() == returned == sum(not each.ready() for each in results)

        scene.client.control.resume("celery")
        wait_until(lambda: all(each.successful() for each in results), 60.0)
        assert sorted(scene.ids("begin")) == sorted(limited)
        assert "Traceback" not in worker.output
