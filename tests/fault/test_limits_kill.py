"""When a worker is killed, others take over its permits, side queue and locks within one lease."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.support import speed
from tests.support.broker.dead_letters import wait_dead_letters
from tests.support.polling import wait_until
from tests.support.scheduling.limits import LimitScene, open_limit_scene, peak_concurrency
from tests.support.servers import rabbitmq
from tests.support.servers.redis_server import RedisServer

LEASE = 3.0  # seconds
SLACK = 1.0  # for a machine that is busy


@pytest.mark.parametrize(
    "broker", ["sqlite", *(pytest.param(name, marks=pytest.mark.full) for name in ("redis", "rabbitmq"))]
)
def test_other_workers_take_over_within_a_lease(broker: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    with open_limit_scene(broker, tmp_path, request, workers=2, lease_timeout=f"{LEASE:g}s") as scene:
        one, other = scene.workers
        other.stop()
        scene.send_for("tenant", [0, 1], None)
        locked = scene.app.tasks["limits.once"].delay("locked")
        wait_until(lambda: len(scene.lines()) == 3, 30.0, "the first worker has all there is")
        scene.send_for("tenant", range(2, 12), 0.01)
        wait_until(lambda: scene.waiting_in_side_queue("tenant") == 10, 30.0, "the rest is put aside")
        other.start()
        one.kill()
        killed_at = time.time()
        scene.release("tenant")  # its tasks are redelivered, and may come first
        wait_until(lambda: len(scene.lines(tenant="tenant", begins=False)) == 12, 30.0, "all have run", scene.lines)
        later = [line for line in scene.lines(tenant="tenant") if line["at"] > killed_at]
        resumed_at = min(line["at"] for line in later if line["number"] >= 2)
        speed.at_most(resumed_at - killed_at, LEASE + SLACK, "seconds until the permits are free")
        assert peak_concurrency(later) <= 2
        the_lock_is_free_or_its_task_runs_again(scene, locked.id, killed_at)


@pytest.mark.full
@pytest.mark.parametrize(
    "broker", ["rabbitmq", *(pytest.param(name, marks=pytest.mark.full) for name in ("redis", "sqlite"))]
)
def test_crash_count_survives_a_side_queue(broker: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """The dead process still holds the permit on redelivery, so the task moves to a side queue as a new message."""
    with open_limit_scene(broker, tmp_path, request, workers=1, lease_timeout="3s") as scene:
        (worker,) = scene.workers
        scene.app.send_task("limits.deadly")
        for death in range(1, scene.client.settings.task.max_crashes + 1):
            worker.wait(10.0)
            assert len(scene.lines(deadly=True)) == death
            worker.launch()
        (letter,) = wait_dead_letters(scene.client.settings.broker.url[0], 1)
        assert letter.headers["x-greenworker-tries"] == scene.client.settings.task.max_crashes
        worker.stop()


def the_lock_is_free_or_its_task_runs_again(scene: LimitScene, task_id: str, killed_at: float) -> None:
    once = scene.app.tasks["limits.once"]

    def is_over() -> bool:
        return len(scene.lines(id=task_id)) == 2 or once.delay("locked").id != task_id

    wait_until(is_over, what="one of both")
    speed.at_most(time.time() - killed_at, LEASE + SLACK, "seconds until the lock is free or its task runs")


@pytest.mark.full
def test_tasks_wait_while_the_limit_store_is_down(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """None is lost, none runs without its limit, and tasks without limits keep running."""
    with (
        RedisServer(tmp_path / "redis") as redis,
        open_limit_scene("rabbitmq", tmp_path, request, workers=1, results=redis.url(1)) as scene,
    ):
        redis.kill()
        scene.send_for("tenant", range(10), 0.01)
        scene.app.send_task("limits.free", (time.time(),))
        wait_until(lambda: scene.lines(task="limits.free"), 10.0, "what has no limit runs")
        scene.workers[0].wait_for_line("limit store is unavailable", 30.0)
        assert not scene.lines(tenant="tenant")
        redis.start()
        wait_until(lambda: len(scene.lines(tenant="tenant", begins=False)) == 10, 30.0, "all have run")
        assert peak_concurrency(scene.lines(tenant="tenant")) <= 2
        scene.workers[0].wait_for_line("limit store is available again")


@pytest.mark.full
@pytest.mark.timeout(120)
@pytest.mark.skipif(rabbitmq.missing() is not None, reason="no RabbitMQ of its own can be started")
def test_side_queue_survives_a_broker_crash(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """RabbitMQ is killed with a side queue half done: the other half runs when it is back."""
    server = rabbitmq.RabbitMQ(tmp_path / "rabbitmq")
    server.start()
    try:
        with open_limit_scene("rabbitmq", tmp_path, request, workers=2, url=server.new_vhost()) as scene:
            scene.send_for("tenant", range(200), 0.05)
            wait_until(lambda: len(scene.lines(begins=False)) >= 20, 20.0, "some have run")
            server.evaluate("mnesia:dump_log().")  # 3.10 forgets a queue that it declared a moment before it was killed
            server.kill()
            server.start()
            wait_until(lambda: len({line["number"] for line in scene.lines(begins=False)}) == 200, 60.0, "all have run")
    finally:
        server.stop()
