"""The worker's internal threads: they read other threads' stacks safely, and are restarted if they fail."""

from __future__ import annotations

import signal

import pytest

from greenworker.errors import EXIT_OK, TimeLimitExceeded
from tests.support.greenproc import green_pools
from tests.support.polling import wait_until
from tests.support.scene import OpenScene

TASKS = ["-I", "tests.support.task_modules.watchdog_tasks"]


@pytest.mark.full
@pytest.mark.parametrize(
    "pool",
    ["gevent", "eventlet", "threads"],
)
def test_stacks_are_read_while_finalizers_release_the_gil(pool: str, open_scene: OpenScene) -> None:
    """In green pools the watchdog reads the task's stack. In the ``threads`` pool, the SIGUSR1 handler does."""
    scene = open_scene("sqlite", results=True, worker={"pool": pool})
    with scene.worker(arguments=TASKS) as worker:
        result = scene.call("watchdog.litter", 3.0)
        wait_until(lambda: scene.ids("begin"), what="the task")

        def ask_for_stacks() -> bool:
            assert worker.alive, f"exit code {worker.wait()}"
            worker.send(signal.SIGUSR1)
            return result.ready()

        wait_until(ask_for_stacks, 30.0, "its result")
        assert result.get(timeout=20) == "survived"
        assert worker.stop() == EXIT_OK
    assert "Error" not in worker.output


@green_pools
def test_a_thread_that_fails_is_restarted(pool: str, open_scene: OpenScene) -> None:
    scene = open_scene("sqlite", results=True, worker={"pool": pool}, log={"format": "text"})
    with scene.worker(arguments=TASKS) as worker:
        scene.run("watchdog.fail_once", "greenworker.execution.watchdog.blocking", "BlockWatch", "_sample")
        scene.run("watchdog.fail_once", "greenworker.worker.timer", "HeapTimer", "_take_due")
        (limited,) = scene.send("spin", time_limit=0.3)
        assert isinstance(scene.outcome(limited), TimeLimitExceeded)
        worker.wait_for_line("Thread 'watchdog' failed")
        worker.wait_for_line("Thread 'timer' failed")

        for thread, kind, method in ("guardian", "Guardian", "_forward"), ("signals", "Guardian", "listener_ran"):
            scene.run("watchdog.fail_once", "greenworker.execution.watchdog.guardian", kind, method)
            worker.send(signal.SIGUSR1)
            worker.wait_for_line(f"Thread '{thread}' failed")
        assert worker.stop() == EXIT_OK
    assert worker.output.count("MemoryError: injected") == 4
