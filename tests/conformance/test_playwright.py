"""A browser that Playwright starts in ``worker_process_init`` serves the tasks of a child process, and ends with it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress

import psutil
import pytest

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_versions import install
from tests.support.execution.isolation import is_running, pids
from tests.support.monitoring import browser
from tests.support.polling import wait_until
from tests.support.programs import PROGRAMS
from tests.support.scene import OpenScene, Scene
from tests.support.worker import REPOSITORY

pytestmark = [pytest.mark.packages, pytest.mark.timeout(400)]

TIMEOUT = 90.0
LIMIT = 8.0  # seconds; opening a page must take less


@pytest.fixture(scope="module", params=["gevent", "threads"])
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Scene]:
    skip_or_fail(request, browser.missing())
    packages = install("playwright", ["--no-deps", "playwright==1.66.1", "pyee==13.*"], timeout=200.0)
    scene = open_module_scene("redis", results="redis")
    environ = {
        "PYTHONPATH": f"{packages}:{PROGRAMS / 'playwright_project'}:{REPOSITORY}",
        "BROKER": scene.url,
        "BACKEND": scene.results_url,
        "BROWSER_PROGRAM": next(filter(None, map(shutil.which, browser.PROGRAMS))),
    }
    arguments = ["-P", request.param, "--isolation", "process", "-c", "1"]
    with scene.worker(app="scraper:app", arguments=arguments, environ=environ) as worker:
        scene.workers.append(worker)
        yield scene
        child, processes = browser_of(scene)
        assert worker.stop() == 0
        assert child in pids(scene, "closed")
        wait_for_exit(processes)


def render(scene: Scene, text: str) -> int:
    """Render a page, and return the id of the process that did."""
    found, pid = scene.call("render", text).get(timeout=TIMEOUT)
    assert found == text
    return pid


def browser_of(scene: Scene) -> tuple[int, list[int]]:
    """Return the id of the child, and those of Playwright's driver and the browser."""
    child = render(scene, "ready")
    processes = [each.pid for each in psutil.Process(child).children(recursive=True)]
    assert len(processes) > 1
    return child, processes


def wait_for_exit(processes: list[int]) -> None:
    wait_until(lambda: not any(map(is_running, processes)), TIMEOUT, "the browser to exit", lambda: processes)


def test_tasks_use_one_browser_in_turn(scene: Scene) -> None:
    (child,) = {render(scene, f"page {number}") for number in range(3)}
    assert pids(scene, "opened").count(child) == 1
    assert scene.workers[0].pid not in pids(scene, "opened")


def test_the_browser_is_still_usable_after_a_soft_time_limit(scene: Scene) -> None:
    child = render(scene, "ready")
    hanging = scene.call("hang", soft_time_limit=LIMIT)
    assert hanging.get(timeout=TIMEOUT) == "caught"
    assert render(scene, "afterwards") == child


@pytest.mark.parametrize("how", ["time_limit", "terminate", "crash"])
def test_a_stopped_task_leaves_no_browser_behind(scene: Scene, how: str) -> None:
    child, processes = browser_of(scene)
    hanging = scene.call("hang", **({how: LIMIT} if how == "time_limit" else {}))
    wait_until(lambda: child in pids(scene, "hanging"), TIMEOUT, "the page to hang")
    with suppress(psutil.NoSuchProcess):
        processes += [each.pid for each in psutil.Process(child).children(recursive=True)]  # with the page's renderer
    if how == "terminate":
        scene.client.control.revoke(hanging.id, terminate=True)
    elif how == "crash":
        psutil.Process(child).kill()
    expected = {"time_limit": "TimeLimit", "terminate": "Revoked", "crash": "WorkerLost"}
    assert expected[how] in repr(hanging.get(timeout=TIMEOUT, propagate=False))
    wait_for_exit([child, *processes])
    assert render(scene, "afterwards") != child
