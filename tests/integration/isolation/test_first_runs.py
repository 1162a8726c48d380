"""The worker does not examine a prefork project's tasks, so their first runs have the outcomes that Celery's have."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support import speed
from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import REPOSITORY, Worker

RUNS = 6  # of each task name


def project(scene: Scene, *folders: object, **sections: Any) -> Worker:
    """Return an unstarted worker without flags. ``folders`` have further packages."""
    (scene.folder / "shop.py").write_text(load_program("defaults/first_runs"))
    path = os.pathsep.join(map(str, (*folders, scene.folder, REPOSITORY)))
    return scene.worker(app="shop", environ={"BROKER": scene.url, "PYTHONPATH": path}, **sections)


def outcomes(scene: Scene, task: str, count: int = RUNS) -> list[Any]:
    """Run a task ``count`` times, one after the other."""
    return [scene.outcome(scene.call(task).id) for _ in range(count)]


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis")
    with project(scene):
        yield scene


def test_a_global_dict_that_a_task_replaces_is_freed(scene: Scene) -> None:
    assert outcomes(scene, "shop.replace_model") == [True] * RUNS


@pytest.mark.skipif(sys.version_info < (3, 14), reason="older versions have no InterpreterPoolExecutor")
def test_a_task_can_use_other_interpreters(scene: Scene) -> None:
    assert outcomes(scene, "shop.use_interpreters") == [49] * RUNS


def test_a_time_limit_stops_the_first_runs_on_time(scene: Scene) -> None:
    assert [type(each).__name__ for each in outcomes(scene, "shop.overrun", 2)] == ["TimeLimitExceeded"] * 2
    ages = [line["age"] for line in scene.journal.lines()]
    speed.at_most(max(ages), 1.5, "seconds until the last write of a run with time_limit=1")


@pytest.mark.packages
def test_an_array_over_closed_shared_memory_crashes_no_other_task(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    numpy = install(f"numpy-{sys.implementation.cache_tag}-packages", ["numpy"], 250.0)
    with project(scene, numpy):
        assert outcomes(scene, "shop.keep_array") == [0] * RUNS
        assert [type(each) for each in outcomes(scene, "shop.unrelated")] == [int] * RUNS


@pytest.mark.full
def test_neither_the_worker_nor_its_children_import_the_watch(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with project(scene, **{"task shop.green_modules": {"isolation": "green"}}) as worker:
        assert outcomes(scene, "shop.green_modules") == [[worker.pid, []]] * RUNS
        for pid, modules in outcomes(scene, "shop.modules"):
            assert pid != worker.pid
            assert modules == []
