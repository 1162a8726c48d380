"""The outcome of a task in a child process reaches the worker, whatever project objects it contains."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.scene import OpenScene, Scene
from tests.support.tiers import quick_only

pytestmark = pytest.mark.every_environment

APP = "tests.support.task_modules.outcome_tasks:app"
ERRORS = {"group": "some requests failed", "frozen": "7", "child only": "unknown to the worker"}


@pytest.fixture(scope="module", params=quick_only(["project", "app"], "project"))
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Scene]:
    with open_module_scene("redis", app=APP, results="redis") as scene:
        environ = {"BROKER": scene.url, "BACKEND": scene.results_url} if request.param == "project" else {}
        scene.start("worker", environ=environ, arguments=["--isolation", "process", "-c", "1"])
        yield scene


@pytest.mark.parametrize("error", ERRORS)
def test_retry_works_with_unpicklable_exception(scene: Scene, error: str) -> None:
    assert scene.run("retries", error) == "retried"


@pytest.mark.parametrize("error", ERRORS)
def test_failure_keeps_exception_message_and_traceback(scene: Scene, error: str) -> None:
    failed = scene.call("fails", error)
    assert ERRORS[error] in repr(failed.get(timeout=20, propagate=False))
    assert "raise ERRORS[error]()" in failed.traceback


def test_an_ignored_value_need_not_unpickle(scene: Scene) -> None:
    (task_id,) = scene.send("returns")
    assert scene.run("retries", "frozen") == "retried"  # there is one child, so this runs afterwards
    assert not [line for line in scene.workers[0].output.splitlines() if task_id in line and "ERROR" in line]


@pytest.mark.parametrize("scene", ["project"], indirect=True)
@pytest.mark.parametrize("how", ["cannot be pickled", "cannot be unpickled"])
def test_a_retrys_headers_need_not_reach_the_worker_because_the_child_sends_it(scene: Scene, how: str) -> None:
    assert scene.run("retries_with_header", how) == "text"
