"""Priorities and groups from a Celery client, on a RabbitMQ priority queue that client and worker both declare."""

from __future__ import annotations

import random

import kombu
import pytest
from celery import group

from tests.support.polling import wait_until
from tests.support.scene import OpenScene

QUEUE = "urgent"


def test_waiting_messages_run_by_priority(open_scene: OpenScene) -> None:
    """Messages queued before the worker starts run by priority, and in FIFO order within a priority."""
    queue = kombu.Queue(QUEUE, kombu.Exchange(QUEUE), routing_key=QUEUE, queue_arguments={"x-max-priority": 9})
    worker = {"queues": QUEUE, "concurrency": 1, "prefetch_multiplier": 1}
    scene = open_scene("rabbitmq", worker=worker, **{f"queue {QUEUE}": {"max_priority": 9}})
    client = scene.new_celery(task_queues=[queue])
    chance = random.Random(5)
    sent = [(chance.randint(0, 9), number) for number in range(60)]
    for priority, number in sent:
        client.send_task("tests.told", [number], queue=QUEUE, priority=priority)
    with scene.worker() as running:
        wait_until(lambda: len(scene.journal.lines()) == len(sent), 20.0, "all run")
        assert running.stop() == 0
    ran = [(line["priority"], line["args"][0]) for line in scene.journal.lines()]
    assert ran == sorted(sent, key=lambda item: (-item[0], item[1]))


@pytest.mark.full
def test_groups_run_and_share_their_id(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    with scene.worker() as worker:
        signatures = [scene.celery.signature("tests.told", args=[number]) for number in range(20)]
        called = group(signatures, app=scene.celery).apply_async()
        wait_until(lambda: len(scene.journal.lines()) == 20, 15.0, "all run")
        assert worker.stop() == 0
    lines = scene.journal.lines()
    assert {line["id"] for line in lines} == {result.id for result in called.results}
    assert {line["group"] for line in lines} == {called.id}
    assert sorted(line["args"][0] for line in lines) == list(range(20))
