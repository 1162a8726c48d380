"""Database and gRPC drivers in child processes."""

from __future__ import annotations

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers.postgres import Postgres
from tests.support.worker import REPOSITORY


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene, postgresql_session: Postgres) -> Scene:
    scene = open_module_scene("redis", results="redis")
    (scene.folder / "queries.py").write_text(load_program("isolation/queries"))
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "DATABASE": postgresql_session.url()}
    scene.start("worker", app="queries:app", environ=environ, **BEGIN_GREEN)
    return scene


@pytest.mark.full
def test_slow_queries_do_not_keep_task_in_child_processes(scene: Scene) -> None:
    (worker,) = scene.workers
    assert [scene.run("query", 0.15, 0.0) for _ in range(2)] == [worker.pid] * 2
    worker.wait_for_line("Task tests.query moves to child processes")
    assert scene.run("query", 0.15, 0.05) != worker.pid
    wait_until(
        lambda: scene.outcome(scene.send("query", 0.0, 0.05, count=20)[-1]) and "goes green" in worker.output,
        90,
        "the move back",
    )


@pytest.mark.packages
def test_grpcio_works_in_the_threads_of_a_child(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite", results=True)
    (scene.folder / "calls.py").write_text(load_program("isolation/with_grpcio"))
    environ = {"PYTHONPATH": f"{install('grpcio', ['grpcio'], 300.0)}:{scene.folder}:{REPOSITORY}"}
    with scene.worker(app="calls:app", environ=environ):
        assert [scene.run("call", 5, how) for how in ("threads", "futures", "aio")] == [5, 5, 5]
        assert "isolation = process" in scene.run("green_aio")


@pytest.mark.full
def test_two_threads_of_a_child_use_psycopg2(scene: Scene) -> None:
    assert scene.run("lock_in_two_threads") == "psycopg2.extensions"
