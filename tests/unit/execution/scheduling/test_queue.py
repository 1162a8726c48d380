"""The order in which waiting requests start."""

from __future__ import annotations

import pytest

from greenworker.execution.scheduling.queue import QueueOrder, WaitingQueue
from greenworker.execution.scheduling.stats import TaskStats
from tests.support.execution.fakes import make_app, make_request

APP = make_app()


def make_stats(name: str = "a") -> TaskStats:
    return TaskStats(name)


def add(waiting: WaitingQueue, stats: TaskStats, count: int, queue: str = "bulk", priority: int | None = None) -> list:
    requests = [make_request(app=APP, priority=priority) for _ in range(count)]
    for request in requests:
        request.delivery.queue = request.delivery.routing_key = queue
        waiting.add(request, stats)
    return requests


def drain(waiting: WaitingQueue, held: TaskStats | None = None) -> list:
    started = []
    for request in waiting.in_order():
        if request.line.stats is not held:
            waiting.remove(request)
            started.append(request)
    return started


@pytest.mark.parametrize("is_same_name", [True, False])
@pytest.mark.parametrize(
    ("order", "bulk", "urgent"),
    [
        ({}, None, {"priority": 9}),
        ({"lowest_first": True}, 6, {"priority": 0}),
        ({"lowest_first": True, "across_queues": True}, 6, {"queue": "urgent", "priority": 3}),
        ({"strict": ("urgent", "bulk")}, 9, {"queue": "urgent"}),
    ],
)
def test_urgent_tasks_are_next_and_returned_last(order: dict, bulk: int | None, urgent: dict, is_same_name) -> None:
    waiting, stats = WaitingQueue(QueueOrder(**order)), make_stats()
    backlog = add(waiting, stats, 5, priority=bulk)
    tasks = add(waiting, stats if is_same_name else make_stats("b"), 2, **urgent)
    assert list(waiting.least_urgent(stats, "bulk"))[:5] == backlog[::-1]
    assert drain(waiting) == tasks + backlog
    assert (waiting.length, stats.waiting, waiting.lines()) == (0, 0, [])


def test_queues_take_turns() -> None:
    waiting, stats = WaitingQueue(QueueOrder()), make_stats()
    add(waiting, stats, 4, priority=9)
    add(waiting, stats, 2, queue="other")
    assert [each.delivery.queue for each in drain(waiting)] == ["bulk", "other", "bulk", "other", "bulk", "bulk"]


def test_names_keep_their_order_of_arrival_and_pass_one_that_is_held() -> None:
    waiting, names = WaitingQueue(QueueOrder()), [make_stats(name) for name in "abc"]
    requests = [add(waiting, stats, 1)[0] for stats in names * 3]
    assert drain(waiting, held=names[0]) == [each for each in requests if each not in requests[::3]]
    assert drain(waiting) == requests[::3]


def test_a_request_that_is_put_back_has_its_old_place() -> None:
    waiting, stats = WaitingQueue(QueueOrder()), make_stats()
    requests = add(waiting, stats, 4)
    for request in requests[1:3]:
        waiting.remove(request)
    for request in reversed(requests[1:3]):
        waiting.add(request, stats)
    assert drain(waiting) == requests
