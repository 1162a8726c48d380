"""Elections among real processes: whenever one of them is killed, exactly one task is sent."""

from __future__ import annotations

import pytest

from greenworker.control.elections import CLAIM, ELECT
from tests.support.polling import wait_until
from tests.support.scene import NODES, QUEUE, OpenScene, Scene, node
from tests.support.worker import Worker

NAMES = ("one", "two", "three")
TAKEN_OVER = 12.0  # seconds; it takes 1.5 to 4, while heartbeats are 15 apart


@pytest.fixture(params=["rabbitmq", pytest.param("redis", marks=pytest.mark.full)])
def scene(request: pytest.FixtureRequest, open_scene: OpenScene) -> Scene:
    return open_scene(request.param, **{**NODES, "cluster": {"heartbeat_interval": "15s"}})


def numbers(scene: Scene) -> list[int]:
    """Return the numbers that the tasks have recorded, sorted."""
    return sorted(line["number"] for line in scene.journal.lines())


def elect(scene: Scene, number: int) -> None:
    """Elect a node to send the task that records ``number``."""
    scene.client.control.election(f"election {number}", "task", scene.client.signature("shop.note", (number,)))


def all_know_all(workers: list[Worker]) -> None:
    for worker in workers:
        for other in workers:
            if other is not worker:
                worker.wait_for_line(rf"(joined: |Synced with ){node(other.name)}")


def kill_who_sends(scene: Scene, workers: list[Worker], kind: str, number: int) -> Worker:
    """Hold an election, and kill the first node that sends an event of ``kind``."""
    by_node = {node(worker.name): worker for worker in workers}
    began = False
    for event in scene.client.events(timeout=20.0):
        if not began:  # the reply to the receiver's initial heartbeat request: from now on, no event is missed
            began = True
            elect(scene, number)
        if event["type"] == kind:
            killed = by_node[event["hostname"]]
            killed.kill()
            return killed
    raise AssertionError(f"no {kind}")


def test_one_task_is_sent_when_a_node_is_killed_mid_election(scene: Scene) -> None:
    # Nobody consumes the tasks yet: one that a killed node had taken would come back only when its lease ends.
    workers = scene.start(*NAMES, worker={"queues": "ours"})
    scene.send("shop.note", 0)  # declares the queue
    all_know_all(workers)
    for number, kind in enumerate((CLAIM, ELECT), start=1):
        workers.remove(kill_who_sends(scene, workers, kind, number))
        wait_until(lambda number=number: scene.waiting() > number, TAKEN_OVER, f"the task {number}")
    elect(scene, 3)  # any duplicate of an earlier election is sent before this one finishes
    scene.client.control.add_consumer(QUEUE)
    wait_until(lambda: set(numbers(scene)) == {0, 1, 2, 3} and not scene.waiting(), TAKEN_OVER, "all tasks")
    assert numbers(scene) == [0, 1, 2, 3]
