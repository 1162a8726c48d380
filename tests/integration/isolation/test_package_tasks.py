"""With Django's tasks, those of installed packages run one at a time, even if ``-c`` lets the project's own overlap."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import REPOSITORY, Worker

SETTINGS = """\
SECRET_KEY = "for tests"
INSTALLED_APPS = ["search", "shop"]
TASKS = {"default": {"BACKEND": "greenworker.django.Backend"}}
"""
PACKAGES = "search.tasks.index"
OWN = "shop.tasks.index"
COUNT = 6


def site(scene: Scene, *arguments: str, **sections: Any) -> Worker:
    installed = scene.folder / "site-packages"
    for package in installed / "search", scene.folder / "shop":
        package.mkdir(parents=True)
        (package / "__init__.py").touch()
        (package / "tasks.py").write_text(load_program("package_tasks/tasks"))
    (scene.folder / "settings.py").write_text(SETTINGS)
    environ = {"PYTHONPATH": f"{REPOSITORY}:{scene.folder}:{installed}"}
    return scene.worker(app="settings", arguments=arguments, environ=environ, **sections)


def max_at_once(scene: Scene, seconds: float = 0.3) -> dict[str, int]:
    """Send a backlog of each task, and return how many runs of each have overlapped."""
    for name in PACKAGES, OWN:
        scene.send(name, seconds, count=COUNT, queue="default")
    wait_until(lambda: len(scene.ids("end")) == 2 * COUNT, 60, "all tasks have ended")
    changes = {name: [] for name in (PACKAGES, OWN)}
    for line in scene.journal.lines():
        changes[line["task"]].append(1 if line["event"] == "start" else -1)
    return {name: max(itertools.accumulate(each)) for name, each in changes.items()}


@pytest.mark.quick_cases("sqlite")
@pytest.mark.parametrize("broker", ["sqlite", "rabbitmq"])
def test_packages_task_runs_one_at_a_time_and_holds_up_no_other(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker)
    with site(scene, "-c", "100"):
        peaks = max_at_once(scene)
    assert peaks[PACKAGES] == 1
    assert peaks[OWN] > 1
    assert scene.journal.lines()[-1]["task"] == PACKAGES


@pytest.mark.full
def test_packages_task_runs_one_at_a_time_across_processes(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    with site(scene, "--processes", "2", "-c", "4") as worker:
        worker.wait_for_line(r" ready$", count=2)
        assert max_at_once(scene)[PACKAGES] == 1


@pytest.mark.full
def test_limit_lets_packages_task_overlap(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite")
    with site(scene, "-c", "100", **{"limit search.*": {"max_running": 3}}):
        assert max_at_once(scene, seconds=1.0)[PACKAGES] == 3
