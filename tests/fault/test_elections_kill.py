"""Elections among real processes, with one of them killed: at any moment of it, one task is sent and one alone."""

from __future__ import annotations

import pytest

from greenworker.control.elections import CLAIM, ELECT
from tests.support.polling import wait_until
from tests.support.scene import NODES, OpenScene, Scene, node
from tests.support.worker import Worker

NAMES = ("one", "two", "three")
TAKEN_OVER = 12.0  # seconds; it takes 1.5 to 4, while heartbeats are 15 apart


@pytest.fixture(params=["rabbitmq", pytest.param("redis", marks=pytest.mark.full)])
def scene(request: pytest.FixtureRequest, open_scene: OpenScene) -> Scene:
    return open_scene(request.param, **{**NODES, "cluster": {"heartbeat_interval": "15s"}})


def numbers(scene: Scene) -> list[int]:
    """What tasks have noted, in order."""
    return [line["number"] for line in scene.journal.lines()]


def elect(scene: Scene, number: int) -> None:
    """Have all nodes choose the one that sends the task that notes ``number``."""
    scene.client.control.election(f"election {number}", "task", scene.client.signature("shop.note", (number,)))


def all_know_all(workers: list[Worker]) -> None:
    for worker in workers:
        for other in workers:
            if other is not worker:
                worker.wait_for_line(rf"(joined: |Synced with ){node(other.name)}")


def kill_who_sends(scene: Scene, workers: list[Worker], kind: str, number: int) -> Worker:
    """Hold an election, and kill the first node that is heard to send an event of ``kind``."""
    by_node = {node(worker.name): worker for worker in workers}
    began = False
    for event in scene.client.events(timeout=20.0):
        if not began:  # the answer to the question with which listening begins: now we hear everything
            began = True
            elect(scene, number)
        if event["type"] == kind:
            killed = by_node[event["hostname"]]
            killed.kill()
            return killed
    raise AssertionError(f"no {kind}")


def test_one_is_killed_in_the_middle(scene: Scene) -> None:
    workers = scene.start(*NAMES)
    all_know_all(workers)
    for number, kind in enumerate((CLAIM, ELECT), start=1):
        workers.remove(kill_who_sends(scene, workers, kind, number))
        wait_until(lambda number=number: number in numbers(scene), TAKEN_OVER, f"the task {number}")  # type: ignore[misc]
    elect(scene, 3)  # whoever would act twice has done so when this one is over
    wait_until(lambda: 3 in numbers(scene), TAKEN_OVER, "the task 3")
    assert numbers(scene) == [1, 2, 3]
