"""CPU-bound tasks in a green pool: a task that may still finish is never preempted, yet shutdown ends on time."""

from __future__ import annotations

import signal
import time

import pytest

from greenworker.errors import EXIT_OK, EXIT_PUT_BACK, TimeLimitExceeded
from tests.support import speed
from tests.support.greenproc import green_pools
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene

TASKS = ["-I", "tests.support.task_modules.cpu_bound_tasks"]
BLOCK = 0.6  # seconds: long enough for the watchdog to send its signal more than once


def open_gate(scene: Scene, running: int) -> None:
    """Wait for ``running`` tasks to start, release them, and return once the first one is computing."""
    wait_until(lambda: len(scene.ids("begin")) == running, what=f"{running} running tasks")
    (scene.folder / "gate").touch()
    wait_until(lambda: scene.ids("computing"), what="a task that computes")


def intact(scene: Scene) -> list[bool]:
    return [line["intact"] for line in scene.journal.lines() if line.get("event") == "end"]


@green_pools
def test_warm_shutdown_preempts_no_task(pool: str, open_scene: OpenScene) -> None:
    scene = open_scene("sqlite", worker={"pool": pool, "concurrency": 10})
    gate = str(scene.folder / "gate")
    with scene.worker(arguments=TASKS) as worker:
        scene.send("cpu.use_global", gate, BLOCK, count=2)
        scene.send("cpu.use_global", gate, BLOCK, "thread", count=2)
        scene.send("cpu.use_global_async", gate, BLOCK)
        open_gate(scene, 5)
        assert worker.stop() == EXIT_OK
    assert intact(scene) == [True] * 5


@green_pools
def test_no_task_starts_after_the_signal_and_no_system_call_is_interrupted(pool: str, open_scene: OpenScene) -> None:
    """The signal arrives while the event loop is blocked and further tasks are prefetched."""
    scene = open_scene("sqlite", worker={"pool": pool, "concurrency": 1, "prefetch_multiplier": 10})
    scene.send("cpu.wait_in_c", 2.0, count=4)
    with scene.worker(arguments=TASKS) as worker:
        wait_until(lambda: scene.ids("begin"), what="the first task")
        assert worker.stop() == EXIT_OK
    assert (intact(scene), scene.waiting()) == ([True], 3)


@pytest.mark.full
@green_pools
def test_time_limit_of_one_task_preempts_no_other(pool: str, open_scene: OpenScene) -> None:
    scene = open_scene("sqlite", results=True, worker={"pool": pool, "concurrency": 10})
    gate = str(scene.folder / "gate")
    with scene.worker(arguments=TASKS):
        scene.send("cpu.use_global", gate, BLOCK, count=2)
        wait_until(lambda: len(scene.ids("begin")) == 2, what="the neighbours")
        (limited,) = scene.send("cpu.spin", str(scene.folder), kwargs={"swallow": True}, time_limit=0.3)
        open_gate(scene, 3)
        assert isinstance(scene.outcome(limited), TimeLimitExceeded)
        wait_until(lambda: len(intact(scene)) == 2, what="the end of the neighbours")
    assert intact(scene) == [True] * 2


@pytest.mark.full
@pytest.mark.parametrize(
    ("pool", "signum", "timeout"),
    [("gevent", signal.SIGTERM, 1.0), ("eventlet", signal.SIGTERM, 1.0), ("gevent", signal.SIGQUIT, 0.0)],
)
def test_a_shutdown_ends_on_time_with_many_tasks_that_never_yield(
    pool: str, signum: signal.Signals, timeout: float, open_scene: OpenScene
) -> None:
    scene = open_scene("sqlite", worker={"pool": pool, "concurrency": 30, "shutdown_timeout": f"{timeout or 60}s"})
    gate = str(scene.folder / "gate")
    with scene.worker(arguments=TASKS) as worker:
        scene.send("cpu.spin", gate, count=20)
        scene.send("cpu.spin", gate, kwargs={"swallow": True})
        scene.send("cpu.use_global", gate, 3_600.0, "thread")
        open_gate(scene, 22)
        began = time.monotonic()
        assert worker.stop(signum) == EXIT_PUT_BACK
        took = time.monotonic() - began
        assert took >= timeout
        speed.at_most(took, timeout + 8.0, "seconds to stop")
    assert scene.waiting() == 22
    assert "Stopped; 22 running task(s) requeued" in worker.output
