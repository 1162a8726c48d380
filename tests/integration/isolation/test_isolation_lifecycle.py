"""Child processes start, are recycled and exit with their worker. A worker that cannot start any logs the reason."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.support.execution.isolation import NO_GREEN_TASK, is_running, pids, shop
from tests.support.polling import wait_until
from tests.support.scene import OpenScene
from tests.support.worker import READY

full = pytest.mark.full
PARENTS = [pytest.param(NO_GREEN_TASK, id="unpatched"), pytest.param({}, id="patched", marks=full)]


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()[1])


def test_children_are_recycled_at_task_or_memory_limit(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    limits = {"worker_max_tasks_per_child": 3, "worker_max_memory_per_child": 250_000}
    everything = {"task *": {"isolation": "process"}}
    with shop(scene, "celery", "--children", "1", celery=limits, **everything) as worker:
        first, second, third, fourth = (scene.run("where") for _ in range(4))
        assert first == second == third != fourth
        assert scene.run("grow", 250) == fourth
        last = scene.run("where")
        assert last != fourth
        assert worker.stop() == 0
    assert pids(scene, "process_init") == [first, fourth, last], "as in prefork, not in a worker that runs no tasks"
    assert sorted(pids(scene, "process_shutdown")) == sorted([first, fourth, last])


@pytest.mark.parametrize("sections", PARENTS)
def test_a_warm_shutdown_waits_for_children_even_if_they_get_the_signal_too(
    open_scene: OpenScene, tmp_path: Path, sections: dict
) -> None:
    scene, gate = open_scene("redis", results="redis"), tmp_path / "gate"
    with shop(scene, "celery", **sections) as worker:
        running = scene.call("pinned_process", str(gate))
        child = scene.wait_notes(1, running)[0]["pid"]
        server = parent_of(child)
        for pid in (child, server, worker.pid):
            os.kill(pid, signal.SIGTERM)
        worker.wait_for_line("Warm shutdown")
        gate.touch()
        assert worker.wait() == 0
    assert running.get(timeout=20) == child
    assert not is_running(child)
    assert not is_running(server)


@pytest.mark.parametrize("signum", [signal.SIGKILL, pytest.param(signal.SIGQUIT, marks=full)])
def test_no_process_outlives_the_worker(open_scene: OpenScene, signum: signal.Signals) -> None:
    scene = open_scene("sqlite", results=True)
    with shop(scene, "app", "--isolation", "process") as worker:
        stuck = scene.call("stuck_in_c")
        (began,) = scene.wait_notes(1, stuck)
        others = (parent_of(began["pid"]), began["pid"], began["sleeper"])
        worker.stop(signum)
        wait_until(lambda: not any(map(is_running, others)), 20, "the server, the child and its subprocess to end")
    if signum is signal.SIGQUIT:
        assert scene.waiting() == 1


@pytest.mark.environment("arguments")
@full
@pytest.mark.parametrize("sections", PARENTS)
@pytest.mark.parametrize("arguments", [(), ("--processes", "2")])
def test_a_reload_lets_children_finish_and_forks_new_ones(
    open_scene: OpenScene, tmp_path: Path, arguments: tuple[str, ...], sections: dict
) -> None:
    scene, gate = open_scene("redis", results="redis"), tmp_path / "gate"
    with shop(scene, "celery", *arguments, **sections) as worker:
        running = scene.call("pinned_process", str(gate))
        child = scene.wait_notes(1, running)[0]["pid"]
        worker.send(signal.SIGHUP)
        worker.wait_for_line("Warm shutdown", 40)
        gate.touch()
        assert running.get(timeout=20) == child
        wait_until(lambda: not is_running(child), 40, "the old child to exit")
        assert scene.call("pinned_process").get(timeout=40) != child


@pytest.mark.full
def test_if_no_child_can_start_green_tasks_run_and_the_others_wait(
    open_scene: OpenScene,
) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", "-P", "gevent") as worker:
        (scene.folder / "no-children").touch()
        waiting = scene.call("pinned_process")
        worker.wait_for_line("Cannot start a child process: it ended with exitcode 3 before it was ready")
        assert scene.run("where") == worker.pid
        assert waiting.state == "PENDING"
    assert scene.waiting() == 1


@full
def test_if_no_child_can_start_tasks_of_a_prefork_project_wait(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery") as worker:
        (scene.folder / "no-children").touch()
        waiting = scene.call("where")
        worker.wait_for_line("Cannot start a child process")
        (scene.folder / "no-children").unlink()
        assert waiting.get(timeout=40) != worker.pid


@full
def test_worker_restarts_when_it_needs_dead_fork_server(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery") as worker:
        child = scene.run("pinned_process")
        os.kill(parent_of(child), signal.SIGKILL)
        wait_until(lambda: not is_running(child), 20, "the child to die with its parent")
        assert scene.call("pinned_process").get(timeout=40) not in (child, worker.pid)
        worker.wait_for_line(READY, count=2)
