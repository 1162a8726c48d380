"""``isolation = auto`` keeps a task that uses gevent or eventlet in the worker, since children are not patched."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.execution.isolation import BEGIN_GREEN, isolation_of, shop
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

EVENTLET = pytest.param(("-P", "eventlet", "--isolation", "auto"), marks=pytest.mark.full)


def gevent_shop(scene: Scene, *arguments: str, **sections) -> Worker:
    (scene.folder / "gevent_shop.py").write_text(load_program("isolation/gevent_shop"))
    return shop(scene, "celery", "--include", "gevent_shop", *arguments, **sections)


@pytest.fixture(scope="module", params=[(), EVENTLET], ids=["prefork", "eventlet"])
def scene(open_module_scene: OpenScene, request: pytest.FixtureRequest) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis")
    with gevent_shop(scene, *request.param, **BEGIN_GREEN) as worker:
        scene.workers.append(worker)
        yield scene


def runs_green(scene: Scene, name: str, *args: object, count: int = 3) -> list[bool]:
    return [scene.run(name, *args) == scene.workers[0].pid for _ in range(count)]


@pytest.mark.parametrize("name", ["sets_timeout", "maps", "spawns"])
def test_task_stays_although_it_blocks(scene: Scene, name: str) -> None:
    assert all(runs_green(scene, name))
    assert f"tests.{name}" in isolation_of(scene)["use_gevent"]


def test_timeouts_move_nothing(scene: Scene) -> None:
    outcomes = [scene.outcome(each) for each in scene.send("times_out", count=20)]
    assert all(isinstance(each, Exception) for each in outcomes)


def test_import_and_use_by_libraries_do_not_count(scene: Scene) -> None:
    assert runs_green(scene, "uses_standard_library", count=4)[2:] == [False, False]


def test_use_in_a_child_brings_the_task_back(scene: Scene) -> None:
    assert runs_green(scene, "may_spawn", False) == [True, True, False]
    assert runs_green(scene, "may_spawn", True) == [False, True, True]


def test_explicit_process_isolation_wins(scene: Scene) -> None:
    assert not any(runs_green(scene, "spawns_in_process"))


@pytest.mark.full
def test_use_is_found_in_the_code_or_in_a_child_and_is_remembered(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with gevent_shop(scene) as worker:
        assert scene.run("names_gevent") == worker.pid
        assert scene.run("may_spawn", True) != worker.pid
    with gevent_shop(scene) as worker:
        assert {scene.run("may_spawn", False) for _ in range(3)} == {worker.pid}
