"""A Django project's tasks run programs, start process pools and lock files, in the worker and in child processes."""

from __future__ import annotations

import fcntl
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene

pytestmark = pytest.mark.environment("scene")

full = pytest.mark.full
TABLES = ["django_content_type 1", "django_content_type 2"]
LIKE_PREFORK = ("--thread-safe", "--worker-process-signals", "-c", "20")
SETUPS = [
    pytest.param(("--thread-safe", "-c", "1000"), id="green"),
    pytest.param(("-c", "4"), id="default", marks=full),
    pytest.param(("-P", "gevent", "--isolation", "process", "-c", "4"), id="process", marks=full),
    pytest.param(("-P", "gevent", *LIKE_PREFORK), id="gevent", marks=full),
    pytest.param(("-P", "eventlet", *LIKE_PREFORK), id="eventlet", marks=full),
]


@pytest.fixture(scope="module", params=SETUPS)
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis")
    for name in "site_tasks", "site_library", "site_models":
        (scene.folder / f"{name}.py").write_text(load_program(f"child_processes/{name}"))
    (scene.folder / "site_settings.py").write_text("INSTALLED_APPS = ['django.contrib.contenttypes']")
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url}
    with scene.worker(app="site_tasks:app", arguments=request.param, environ=environ):
        yield scene


def test_random_is_seeded_again_after_the_import(scene: Scene) -> None:
    seeded = random.Random(1)
    assert scene.run("draw") not in [seeded.random() for _ in range(1000)]


@pytest.mark.quick_cases("with_sh", "with_pexpect", "with_timeout", "terminate_at_once")
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("with_sh", [300_000, "hi\n"]),
        ("with_pexpect", ["hello you", 3]),
        ("with_timeout", ["begun\n", True]),
        ("terminate_at_once", -15),
        ("billiard_pool", TABLES),
        ("multiprocessing_pool", TABLES),
        ("joblib_parallel", TABLES),
    ],
)
def test_a_task_starts_processes(scene: Scene, name: str, expected: list) -> None:
    assert [scene.call(name).get(timeout=50) for _ in range(2)] == [expected] * 2


@pytest.mark.parametrize("kind", ["flock", "lockf", "shared flock", "shared lockf", "RLock"])
def test_a_lock_excludes_other_tasks(scene: Scene, tmp_path: Path, kind: str) -> None:
    counter = tmp_path / "counter"
    counter.write_text("0")
    for each in scene.send("count_under_lock", kind, str(counter), count=20):
        scene.outcome(each)
    assert counter.read_text() == "20"


def test_a_task_does_not_exclude_itself_from_a_posix_lock(scene: Scene, tmp_path: Path) -> None:
    assert scene.run("lock_twice", str(tmp_path / "lock")) == 0


@pytest.mark.parametrize("kind", ["flock", "lockf"])
def test_other_tasks_run_while_one_waits_for_another_process(scene: Scene, tmp_path: Path, kind: str) -> None:
    with (tmp_path / "lock").open("a") as file:
        getattr(fcntl, kind)(file, fcntl.LOCK_EX)
        waiting = scene.call("wait_for_lock", kind, file.name)
        assert scene.run("draw") != scene.run("draw")
        assert not waiting.ready()
    assert waiting.get(timeout=20) == "locked"
