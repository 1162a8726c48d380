"""Messages that return to RabbitMQ many times, which it drops unless the worker prevents that."""

from __future__ import annotations

import signal

import pytest

from tests.support.polling import wait_until
from tests.support.scene import QUEUE, OpenScene, amqp_channel

DELIVERY_LIMIT = 20  # RabbitMQ 4's default for quorum queues; older versions have no default


def test_message_parked_twice_is_not_dropped(open_scene: OpenScene) -> None:
    """First for its ETA, then for its rate limit: to RabbitMQ, that looks like a dead-letter cycle."""
    scene = open_scene("classic", **{"worker": {"deferred_limit": 0}, "limit tests.work": {"rate_limit": "15/m"}})
    with scene.worker() as worker:
        ids = scene.send("work", count=2, countdown=2)
        wait_until(lambda: sorted(scene.ids("end")) == sorted(ids), 30.0, "both have run")
        assert worker.stop() == 0


@pytest.mark.full
def test_message_requeued_past_the_delivery_limit_is_not_dropped(open_scene: OpenScene) -> None:
    """Its worker requeues it at every pause, more often than RabbitMQ's delivery limit allows."""
    scene = open_scene("quorum", worker={"concurrency": 1})
    with amqp_channel(scene.url) as channel:
        arguments = {"x-queue-type": "quorum", "x-delivery-limit": DELIVERY_LIMIT}
        channel.queue_declare(QUEUE, durable=True, auto_delete=False, arguments=arguments)
    until = scene.folder / "until"
    with scene.worker() as worker:
        [holds] = scene.send("held", str(until))
        wait_until(lambda: scene.ids("begin") == [holds], what="the only slot is taken")
        [waits] = scene.send("work")
        for number in range(1, DELIVERY_LIMIT + 5):
            worker.wait_for_line(f"{waits}. received", count=number)
            worker.send(signal.SIGTSTP)
            wait_until(lambda: scene.waiting() == 1, what=f"it is back for time {number}")
            worker.send(signal.SIGCONT)
        until.touch()
        wait_until(lambda: scene.ids("end") == [holds, waits], what="both have run")
        assert worker.stop() == 0
    assert (scene.ids("begin"), scene.waiting()) == ([holds, waits], 0)
