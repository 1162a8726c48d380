"""Children of green workers are unpatched Python processes, in which objects created at import still work."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers.agent_sink import open_sink
from tests.support.servers.amqp_certificates import make_certificates

pytestmark = pytest.mark.quick_cases("celery")

SETUPS = [
    ("celery", "gevent"),
    ("app", "eventlet"),
    pytest.param(("app", "gevent"), marks=pytest.mark.full),
    pytest.param(("celery", "eventlet"), marks=pytest.mark.full),
]


@pytest.fixture(scope="module", params=SETUPS, ids="-".join)
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Scene]:
    kind, pool = request.param
    scene = open_module_scene("redis", results="redis")
    for name in "shop", "native", "describe":
        (scene.folder / f"{name}.py").write_text(load_program(f"isolation/{name}"))
    environ = {"BACKEND": scene.results_url, **({"BROKER": scene.url} if kind == "celery" else {})}
    with scene.worker(
        app="native:app", arguments=["-P", pool, "--isolation", "process", "-c", "2"], environ=environ
    ) as worker:
        yield scene
    assert "Exception ignored" not in worker.output


def test_nothing_is_patched(scene: Scene) -> None:
    assert scene.run("patched_names") == []


@pytest.mark.parametrize(
    "task",
    [
        *("names_imported_earlier", "locks", "events_and_queues", "threads", "connections"),
        *("processes", "terminals", "green_threads", "renew_while_computing", "trio_and_uvloop"),
    ],
)
def test_feature_works_as_in_plain_process(scene: Scene, task: str) -> None:
    result = scene.call(task)
    assert result.get(timeout=60, propagate=False) is None, result.traceback


def test_state_is_stored_during_cpu_bound_task(scene: Scene, tmp_path: Path) -> None:
    running = scene.call("progress_while_computing", str(tmp_path / "gate"))
    try:
        wait_until(lambda: running.state == "PROGRESS", 20, "the state PROGRESS")
    finally:
        (tmp_path / "gate").touch()
    running.get(timeout=20)


def test_the_event_loop_runs_while_the_child_is_idle(scene: Scene) -> None:
    scene.wait_notes(1, scene.call("leave_coroutine"))


@pytest.mark.parametrize("where", ["computing", "green", "socket", "event"])
def test_the_soft_time_limit_reaches_a_task(scene: Scene, where: str) -> None:
    assert scene.run("wait_in", where, soft_time_limit=0.3) == "caught"


@pytest.mark.parametrize("where", ["computing", "await"])
def test_time_limits_reach_a_coroutine(scene: Scene, where: str) -> None:
    assert scene.run("wait_in_coroutine", where, soft_time_limit=0.5) == "caught"
    stopped = scene.call("wait_in_coroutine", where, time_limit=0.3)
    assert type(stopped.get(timeout=20, propagate=False)).__name__ == "TimeLimitExceeded"


PATCHES = [(pool, when) for pool in ("gevent", "eventlet") for when in ("at import", "in the task")]


@pytest.mark.full
@pytest.mark.parametrize(("pool", "when"), PATCHES)
def test_a_project_that_patches_itself_has_patched_children(open_scene: OpenScene, pool: str, when: str) -> None:
    scene = open_scene("redis", results="redis")
    for name in "shop", "self_patching":
        (scene.folder / f"{name}.py").write_text(load_program(f"isolation/{name}"))
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "PATCH": when}
    arguments = ["-P", pool, "--isolation", "process", "-c", "1"]
    with scene.worker(app="self_patching:app", arguments=arguments, environ=environ) as worker:
        assert scene.run("talk") == ["hello", False]
        assert scene.run("clean_up", soft_time_limit=0.2) == "caught"
        assert scene.run("coroutine") != worker.pid
    assert "Exception ignored" not in worker.output


@pytest.mark.full
@pytest.mark.every_environment
@pytest.mark.parametrize(
    ("pool", "unpatched"), [("gevent", ""), ("gevent", "thread select"), ("gevent", "socket ssl"), ("eventlet", "")]
)
def test_https_works_in_the_children_of_a_project_that_patches_itself(open_scene, pool, unpatched):
    scene = open_scene("redis", results="redis")
    for name in "shop", "self_patching", "patched_clients":
        (scene.folder / f"{name}.py").write_text(load_program(f"isolation/{name}"))
    certificates = make_certificates(scene.folder / "tls")
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "CA": str(certificates.ca)}
    environ |= {"PATCH": "at import", "UNPATCHED": unpatched}
    arguments = ["-P", pool, "--isolation", "process", "-c", "1"]
    worker = scene.worker(app="patched_clients:app", arguments=arguments, environ=environ)
    with open_sink(certificates) as sink, worker:
        assert scene.run("fetch", f"https://localhost:{sink.server_port}/") == [200, 200, 200]
        assert scene.run("names_imported_earlier")
    assert "Traceback" not in worker.output
