"""How much of a backlog a real worker leaves on the broker."""

from __future__ import annotations

import time

import pytest

from tests.support.polling import wait_until
from tests.support.scene import LIGHT, Marks, OpenScene, Scene

SLOTS = 1_000  # the default


def cases(*quick: tuple[str, bool]) -> pytest.MarkDecorator:
    every = [(broker, late) for broker in ("classic", "quorum", "redis", "sqlite") for late in (True, False)]
    return pytest.mark.parametrize(
        ("broker", "late"), [pytest.param(*each, marks=() if each in quick else pytest.mark.full) for each in every]
    )


def left_once_asleep(scene: Scene, count: int) -> int:
    """Wait until ``count`` tasks are asleep, and return how many messages then stay on the broker."""
    marks = Marks(scene)
    wait_until(lambda: marks.lines().count("asleep") == count, 60.0, f"{count} tasks are asleep", lambda: marks.count)
    time.sleep(0.5)  # time enough to prefetch too many
    return scene.waiting()


@pytest.mark.quick_cases("classic")
@cases(("classic", False), ("redis", False), ("sqlite", True))
def test_waiting_tasks_fill_the_pool_and_the_rest_stay_queued(broker: str, late: bool, open_scene: OpenScene) -> None:
    scene = open_scene(broker, app=LIGHT, task={"acks_late": late}, log={"level": "WARNING"})
    scene.send("sleep_for_good", count=2 * SLOTS)
    scene.start("worker")
    assert left_once_asleep(scene, SLOTS) >= 0.75 * SLOTS


@pytest.mark.full
def test_an_explicit_multiplier_is_not_paced(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite", app=LIGHT, task={"acks_late": True})
    scene.send("sleep_for_good", count=450)
    scene.start("worker", worker={"concurrency": 200, "prefetch_multiplier": 2})
    assert left_once_asleep(scene, 200) == 50


@pytest.mark.quick_cases("redis")
@cases(("classic", True), ("redis", False), ("sqlite", False))
def test_disable_prefetch_takes_only_what_can_start(broker: str, late: bool, open_scene: OpenScene) -> None:
    scene = open_scene(broker, app=LIGHT, task={"acks_late": late})
    scene.send("fetch", 0.01, count=60)  # if a free slot went unnoticed, these would take minutes
    scene.send("sleep_for_good", count=10)
    scene.start("worker", arguments=["--disable-prefetch", "-c", "3"])
    pushed = broker in {"classic", "quorum"} and not late  # RabbitMQ answers the last ack with another message
    assert left_once_asleep(scene, 3) == 7 - pushed


@pytest.mark.full
@pytest.mark.parametrize("broker", ["sqlite", "redis"])
def test_disable_prefetch_with_child_processes(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker, app=LIGHT, task={"acks_late": False, "isolation": "process"})
    scene.send("fetch", 0.01, count=10)
    scene.send("sleep_for_good", count=10)
    scene.start("worker", arguments=["--disable-prefetch", "-c", "2"])
    assert left_once_asleep(scene, 2) == 8
