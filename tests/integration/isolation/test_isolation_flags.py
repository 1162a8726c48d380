"""Flags with which a Celery project asks for a process get one."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from greenworker.base.resources import cpu_count
from greenworker.execution.isolation.children.pool import IDLE_TIMEOUT
from tests.support.execution.isolation import BEGIN_GREEN, NO_GREEN_TASK, isolation_of, pids, shop
from tests.support.scene import OpenScene
from tests.support.worker import run

full = pytest.mark.full


def test_one_task_per_child_gives_each_task_a_fresh_process(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", celery={"worker_max_tasks_per_child": 1}) as worker:
        places = {scene.outcome(each) for each in scene.send("where", count=6)}
        assert len(places - {worker.pid}) == 6
        assert scene.run("pinned_green") == worker.pid


@pytest.mark.full
@pytest.mark.parametrize("idle", [0, IDLE_TIMEOUT + 2])
def test_concurrency_of_one_has_one_process_from_the_start(open_scene: OpenScene, idle: float) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", "-c", "1", **NO_GREEN_TASK):
        (process,) = pids(scene, "process_init")
        assert {scene.outcome(each) for each in scene.send("compute", 0.15, count=4)} == {process}
        time.sleep(idle)  # the idle time is what is tested
        assert scene.run("where") == process
        assert pids(scene, "process_init") == [process]


@full
def test_doctor_judges_by_all_runs_if_each_has_a_fresh_process(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")

    def cpu_seconds_after(*runs: float) -> float:
        for seconds in runs:
            scene.run("compute", seconds)
        done = run(scene.folder, "doctor", "-b", scene.url, "--json", "--timeout", "5")
        return json.loads(done.stdout)["tasks"]["tests.compute"]["typical_run"][0]

    with shop(scene, "celery", celery={"worker_max_tasks_per_child": 1}):
        first = cpu_seconds_after(1.0)
        assert cpu_seconds_after(*[0.0] * 10) < first / 2


@full
def test_as_many_children_as_prefork_keeps_outlast_a_lull(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    (scene.folder / "hasty.py").write_text(
        "from greenworker.execution.isolation.children import pool\npool.IDLE_TIMEOUT = 0.3\n"
    )
    with shop(scene, "celery", "--autoscale", "4,1", "--include", "hasty", **NO_GREEN_TASK):
        child = scene.run("pinned_process")
        time.sleep(1.0)  # the idle time is what is tested
        assert scene.run("pinned_process") == child


@full
@pytest.mark.parametrize("flags", ["-c 1 -P gevent", "--max-tasks-per-child 1 --isolation green"])
def test_other_flags_allow_green_tasks(open_scene: OpenScene, flags: str) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", *flags.split(), **BEGIN_GREEN) as worker:
        assert scene.run("where") == worker.pid


@full
def test_concurrency_for_green_threads_does_not_become_as_many_children(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", "-c", "999", "--thread-safe"):
        assert isolation_of(scene)["max_children"] == cpu_count()


@pytest.mark.full
@pytest.mark.parametrize(
    "flags",
    [
        "-c 1000 --children 20 --isolation process",
        "-c 1000 --children 20",
        "-c 1000 --children 20 --max-tasks-per-child 1",
        "-c 20",
    ],
)
def test_waiting_tasks_get_as_many_children_as_the_concurrency(
    open_scene: OpenScene, tmp_path: Path, flags: str
) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", *flags.split()):
        ids = scene.send("pinned_process", str(tmp_path / "gate"), count=20)
        assert len({note["pid"] for note in scene.wait_notes(20, *ids, timeout=60)}) == 20
        (tmp_path / "gate").touch()


@full
def test_small_children_outnumber_the_cores(open_scene: OpenScene, tmp_path: Path) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", "-c", "100"):
        ids = scene.send("pinned_process", str(tmp_path / "gate"), count=cpu_count() + 1)
        scene.wait_notes(len(ids), *ids, timeout=60)
        (tmp_path / "gate").touch()
