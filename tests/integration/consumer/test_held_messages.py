"""A Celery project's worker holds no more than it will start, and sorts it only as the broker does."""

from __future__ import annotations

import time

import pytest

from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.scheduling.project import lines, start
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.tiers import quick_only

LONG_TASKS = {"worker_prefetch_multiplier": 1, "task_acks_late": True}  # Celery's recipe
TWO_SLOTS = ("-c", "2")
TWO_CHILDREN = ("-c", "100", "--children", "2")


def taken(scene: Scene, sent: int, begun: int) -> int:
    """Wait until ``begun`` tasks have begun, and return how many of those that were ``sent`` have left the queue."""
    wait_until(lambda: len(scene.ids("begin")) >= begun, 60, f"{begun} starts", lambda: len(scene.ids("begin")))
    time.sleep(1)  # time enough to take too many
    return sent - scene.waiting()


def assert_holds_none(scene: Scene, sent: int, begun: int) -> None:
    """Check that each task that was taken begins. Its child may have to start first."""
    count = taken(scene, sent, begun)
    wait_until(lambda: len(scene.ids("begin")) >= count, 10, f"{count} starts", lambda: len(scene.ids("begin")))


@pytest.mark.full
@pytest.mark.environment("is_late")
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("broker", quick_only(["classic", "quorum"], "quorum"))
def test_slow_tasks_that_follow_quick_ones_are_shared(open_scene: OpenScene, broker: str, is_late: bool) -> None:
    scene = open_scene(broker)
    scene.send("light", count=1_000)
    slow = scene.send("wait_in_child", "go", count=60)
    start(scene, "first", *TWO_CHILDREN, task_acks_late=is_late)
    wait_until(lambda: scene.ids("begin") and not scene.waiting(), 60, "the first worker to take all")
    start(scene, "second", *TWO_CHILDREN, task_acks_late=is_late)
    wait_until(lambda: lines(scene, "begin", node="second"), 60)
    assert taken(scene, len(slow), 4) - len(scene.ids("begin")) <= 44  # of 56; on a quorum queue, each holds about 20
    (scene.folder / "go").touch()
    wait_until(lambda: len(scene.ids("begin")) >= len(slow), 30)
    assert sorted(scene.ids("begin")) == sorted(slow)
    assert not lines(scene, "begin", redelivered=True)


@pytest.mark.parametrize("broker", quick_only(["classic", "quorum", "redis", "sqlite"], "classic"))
def test_the_recipe_for_long_tasks_holds_what_may_run(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker)
    scene.send("wait_for_file", "first", count=6)
    scene.send("wait_for_file", "never", count=94)
    start(scene, "first", *TWO_SLOTS, **LONG_TASKS)
    assert_holds_none(scene, 100, 2)
    (scene.folder / "first").touch()
    assert_holds_none(scene, 100, 6 + 2)


@pytest.mark.full
def test_the_recipe_for_long_tasks_holds_what_a_prefork_project_can_run(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    scene.send("wait_for_file", ".", count=6)
    scene.send("wait_for_file", "never", count=94)
    start(scene, "first", *TWO_SLOTS, thread_safe=False, **LONG_TASKS)
    assert_holds_none(scene, 100, 6 + 2)


@pytest.mark.full
def test_the_recipe_for_long_tasks_holds_what_the_children_can_run(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq", worker={"children": 2})
    scene.send("wait_in_child", ".", count=6)
    scene.send("wait_in_child", "never", count=94)
    start(scene, "first", *TWO_SLOTS, **LONG_TASKS)
    assert_holds_none(scene, 100, 6 + 2)


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_the_recipe_for_long_tasks_reaches_past_etas_and_waiting_parents(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, results="redis")
    scene.fill("light", count=20, countdown=300)
    scene.send("ask", count=150)
    worker = start(scene, "first", "-c", "1000", result_backend=scene.results_url, **LONG_TASKS)
    wait_until(lambda: len(scene.ids("answered")) == 150, 60, "all answers", lambda: worker.output[-2_000:])


@pytest.mark.full
def test_the_recipe_for_long_tasks_stays_within_the_consumer_timeout(open_scene: OpenScene, rabbitmq: RabbitMQ) -> None:
    """A task that waited for another one's run would exceed it."""
    scene = open_scene("rabbitmq")
    rabbitmq.set_consumer_timeout(14_000, 500)
    try:
        worker = start(scene, "first", *TWO_SLOTS, **LONG_TASKS)
        scene.send("query", 8, count=6)
        wait_until(lambda: len(scene.ids("end")) >= 6, 90)
    finally:
        rabbitmq.set_consumer_timeout(1_800_000, 60_000)
    assert "consumer_timeout" not in worker.output


@pytest.mark.full
@pytest.mark.parametrize(
    ("broker", "queue", "usual", "odd"),
    [
        ("rabbitmq", {}, 5, None),
        ("rabbitmq", {"max_priority": 3}, 9, 3),
        ("redis", {}, 3, 5),
    ],
)
def test_priorities_that_are_equal_to_the_broker_keep_their_order(
    open_scene: OpenScene, broker: str, queue: dict, usual: int, odd: int | None
) -> None:
    scene = open_scene(broker, **{"queue celery": queue})
    sent = scene.send("query", 0.01, count=10, priority=usual)
    sent += scene.send("query", priority=odd)
    sent += scene.send("query", 0.01, count=20, priority=usual)
    start(scene, "first", "-c", "1", "--prefetch-multiplier", "50")
    wait_until(lambda: len(scene.ids("end")) == len(sent), 30)
    assert scene.ids("begin") == sent
