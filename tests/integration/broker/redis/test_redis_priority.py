"""Priorities across the queues of a Redis source, compared with kombu's order."""

from __future__ import annotations

from collections import Counter

import pytest

from greenworker.broker.delivery import QueueSpec
from tests.support.broker.redis_scenes import consuming, publish
from tests.support.polling import wait_until
from tests.support.scene import LIGHT, Marks, OpenScene

FIRST, SECOND = QueueSpec("first"), QueueSpec("second")


def one_by_one(url: str, count: int, queues: list[QueueSpec], **options: bool) -> list[tuple[str, int]]:
    """Return the queue and priority of ``count`` messages, each taken by a call of its own."""
    order = []
    with consuming(url, queues, prefetch=1, **options) as consumer:
        for _ in range(count):
            [delivery] = consumer.take(1)
            order.append((delivery.queue, delivery.envelope.properties["priority"]))
            delivery.ack()
    return order


def test_priority_comes_before_the_strict_order_as_in_kombu(redis_url: str) -> None:
    expected = [("second", 0), ("second", 0), ("first", 3), ("second", 3), ("first", 9)]
    for queue, priority in reversed(expected):
        publish(redis_url, [0], QueueSpec(queue), priority=priority)
    assert one_by_one(redis_url, 5, [FIRST, SECOND], strict_order=True, by_priority=True) == expected


@pytest.mark.parametrize("priority", [0, 3, 9])
def test_queues_alternate_within_a_priority(redis_url: str, priority: int) -> None:
    for queue in (FIRST, SECOND):
        publish(redis_url, range(10), queue, priority=priority)
    order = one_by_one(redis_url, 10, [QueueSpec("empty"), FIRST, SECOND], by_priority=True)
    assert Counter(order) == {("first", priority): 5, ("second", priority): 5}


def test_a_worker_runs_the_highest_priority_of_all_its_queues_first(open_scene: OpenScene) -> None:
    scene = open_scene("redis", app=LIGHT)
    marks = Marks(scene)
    scene.send("mark", "low", count=5, queue="first", priority=9)
    scene.send("mark", "high", count=5, queue="second", priority=0)
    with scene.worker(worker={"queues": "first, second", "concurrency": 1}):
        wait_until(lambda: marks.count == 10, 30.0)
    assert marks.lines() == ["high"] * 5 + ["low"] * 5
