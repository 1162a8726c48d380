"""Database and gRPC drivers in child processes."""

from __future__ import annotations

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers.postgres import Postgres
from tests.support.worker import REPOSITORY


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene, postgresql_session: Postgres) -> Scene:
    scene = open_module_scene("redis", results="redis")
    (scene.folder / "queries.py").write_text(load_program("isolation/queries"))
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "DATABASE": postgresql_session.url()}
    scene.start("worker", app="queries:app", environ=environ, arguments=["-P", "gevent"])
    return scene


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
