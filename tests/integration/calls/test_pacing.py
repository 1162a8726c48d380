"""A Django project written for prefork drains a backlog on green threads, with a high concurrency."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from statistics import median
from typing import Any

import pytest

from greenworker.base.resources import cpu_count
from tests.support.integrations.django_project import django_environ, server
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers.postgres import Postgres
from tests.support.worker import Worker

__all__ = ["server"]


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Scene:
    return open_module_scene("redis", results="redis")


@pytest.fixture(scope="module")
def worker(scene: Scene, server: Postgres) -> Iterator[Worker]:
    environ = {**django_environ(server, scene.url), "RESULT_URL": scene.results_url}
    environ["PYTHONPATH"] += f":{scene.folder}"
    # The tasks count each other in globals, so they have to run in one process.
    ini = {
        "worker": {"include": "paced_tasks", "concurrency": 1_000, "database_connections": 4},
        "task": {"isolation": "green"},
    }
    files = {"paced_tasks.py": load_program("pacing/tasks")}
    with Worker(scene.folder, app="mysite", ini=ini, files=files, environ=environ) as started:
        yield started


def backlog(scene: Scene, task: str, count: int) -> list[Any]:
    return [scene.outcome(each) for each in scene.send(task, count=count)]


@pytest.mark.full
def test_tasks_that_wait_for_each_other_all_start(scene: Scene, worker: Worker) -> None:
    results = [scene.call("meet") for _ in range(2 * cpu_count())]
    assert sorted(each.get(timeout=60) for each in results) == list(range(len(results)))


def test_tasks_wait_for_a_connection_before_they_start(scene: Scene, worker: Worker) -> None:
    assert backlog(scene, "hold_connection", 60).count(True) < 15


@pytest.mark.full
@pytest.mark.parametrize("library", ["sqlalchemy", "redis", "blocking redis"])
def test_tasks_do_not_pile_up_at_the_projects_own_pool(scene: Scene, worker: Worker, library: str) -> None:
    """Unpaced, nearly all would wait for it, with their time limits running."""
    ids = scene.fill("hold_own_connection", library, count=300)
    assert median(scene.outcome(each) for each in ids) < 75


def test_few_tasks_use_database_concurrently(scene: Scene, worker: Worker) -> None:
    """If all tasks started at once, most would read the same number."""
    assert len(Counter(backlog(scene, "take_number", 100))) > 15
