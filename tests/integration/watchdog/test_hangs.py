"""A hung event loop in a real worker: the process exits, and only the task that caused the hang is penalized."""

from __future__ import annotations

import pytest

from greenworker.errors import EXIT_OK, EXIT_PUT_BACK, TimeLimitExceeded
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene

STUCK = load_program("hangs/stuck")


def test_hang_exits_process_and_names_task(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite", guardian={"hang_after": "2s"}, log={"format": "text"})
    (scene.folder / "stuck.py").write_text(STUCK)
    with scene.worker(arguments=["-I", "stuck"]) as worker:
        (stuck,) = scene.send("stuck.read", False)
        assert worker.wait() == EXIT_PUT_BACK
        worker.wait_for_line(rf"Event loop hung for \d s because of task stuck.read.{stuck}.*with code 75.*time_limit")


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_hang_counts_as_crash_only_for_its_task(pool: str, open_scene: OpenScene) -> None:
    scene = open_scene(
        "rabbitmq",
        worker={"pool": pool, "concurrency": 20},
        guardian={"hang_after": "2s"},
        log={"format": "text"},
        task={"max_crashes": 3},
    )
    (scene.folder / "stuck.py").write_text(STUCK)
    gate = scene.folder / "gate"
    neighbours = scene.send("held", str(gate), count=10)
    arguments = ["-I", "stuck"]
    with scene.worker(arguments=arguments) as worker:
        wait_until(lambda: len(scene.ids("begin")) == 10, what="the neighbours run")
        (stuck,) = scene.send("stuck.read", True)
        assert worker.wait() == EXIT_PUT_BACK
        worker.wait_for_line(rf"Event loop hung for \d s because of task stuck.read.{stuck}.*with code 75.*time_limit")
        worker.wait_for_line("threading.py.* in run$")
    for _ in range(2):
        with scene.worker(arguments=arguments) as worker:
            assert worker.wait() == EXIT_PUT_BACK
    gate.touch()
    with scene.worker(arguments=arguments) as worker:
        [letter] = scene.wait_dead_letters(1)
        assert letter.headers["id"] == stuck
        wait_until(lambda: sorted(scene.ids("end")) == sorted(neighbours), what="the neighbours have ended")
        assert all(f"{each}] was running when its process died" not in worker.output for each in neighbours)


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_hung_thread_of_task_does_not_outlast_time_limit_or_shutdown(pool: str, open_scene: OpenScene) -> None:
    scene = open_scene(results=True, worker={"pool": pool, "concurrency": 20, "shutdown_timeout": "1s"})
    (scene.folder / "stuck.py").write_text(STUCK)
    with scene.worker(arguments=["-I", "stuck"]) as worker:
        (neighbour,) = scene.send("work", 3.0)
        (limited,) = scene.send("stuck.read", True, time_limit=1.0)
        assert isinstance(scene.outcome(limited), TimeLimitExceeded)
        assert scene.outcome(neighbour) == 3.0
        worker.wait_for_line(f"task stuck.read.{limited}. has blocked the event loop for longer than its time")

        scene.send("stuck.read", True)
        worker.wait_for_line("Event loop blocked", count=2)
        assert worker.stop(timeout=15.0) != EXIT_OK
