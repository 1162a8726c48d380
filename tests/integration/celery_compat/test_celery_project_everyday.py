"""Everyday use of a Celery project: revoking with a signal, printing in a task, and reading a blocking warning."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Iterator

import pytest
from celery.exceptions import SoftTimeLimitExceeded

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene, node
from tests.support.tiers import quick_only
from tests.support.worker import Worker

SHOP = load_program("celery_project_habits/shop")
PLACES = {"green": ["--thread-safe"], "default": []}


def project_worker(scene: Scene, *arguments: str, environ: dict[str, str] | None = None, **settings: object) -> Worker:
    """Return an unstarted worker for the project, with these Celery settings. Python buffers its output."""
    (scene.folder / "shop.py").write_text(SHOP)
    shared = {"BROKER": scene.url, "SETTINGS": json.dumps(settings), "PYTHONUNBUFFERED": ""}
    environ = {**scene.journal.environ, **shared, **(environ or {})}
    ini = {"log": {"format": "text"}}
    return Worker(scene.folder, app="shop", ini=ini, arguments=arguments, environ=environ, start_timeout=50.0)


@pytest.fixture(scope="module", params=quick_only(PLACES, "green"))
def place(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene, place: str) -> Scene:
    opened = open_module_scene("redis")
    opened.results_url = opened.url  # for its Celery client
    return opened


@pytest.fixture(scope="module")
def worker(scene: Scene, place: str) -> Iterator[Worker]:
    with project_worker(scene, *PLACES[place]) as started:
        yield started


@pytest.mark.parametrize(("name", "catches"), [("SIGUSR1", True), ("usr1", False), (signal.SIGUSR1.value, True)])
def test_terminate_with_sigusr1_raises_soft_time_limit(
    scene: Scene, worker: Worker, name: str | int, catches: bool
) -> None:
    result = scene.celery.send_task("shop.waits", [catches])
    scene.wait_notes(1, result.id)
    result.revoke(terminate=True, signal=name)
    outcome = result.get(timeout=20, propagate=False)
    assert outcome == "cleaned up" if catches else isinstance(outcome, SoftTimeLimitExceeded)
    assert [(each["terminated"], each["signum"]) for each in scene.notes(result.id)[1:]] == [(True, signal.SIGUSR1)]
    assert "Soft time limit" not in worker.output


@pytest.mark.parametrize("place", ["green"], indirect=True)
def test_blocking_warning_names_line_in_project(scene: Scene, worker: Worker) -> None:
    gate = scene.folder / "gate"
    result = scene.celery.send_task("shop.computes", [str(gate)])
    try:
        line = worker.wait_for_line("Event loop blocked", 30.0)
    finally:
        gate.touch()
    assert re.search(r"is at \S+/shop\.py:\d+ \(computes\)", line)
    wait_until(result.ready)


def test_task_output_is_redirected_to_log(scene: Scene, worker: Worker) -> None:
    result = scene.celery.send_task("shop.prints", ["hello"])
    for text in ("hello", "hello to stderr"):
        worker.wait_for_line(rf"WARNING celery.redirected \[shop.prints\[{result.id}\]\]: {text}$", 20.0)
    assert f"\n{node('worker')} ready\n" in worker.output


@pytest.mark.full
@pytest.mark.parametrize("arguments", PLACES.values(), ids=PLACES)
def test_task_output_is_unbuffered_without_redirection(open_scene: OpenScene, arguments: list[str]) -> None:
    scene = open_scene("redis")
    with project_worker(scene, *arguments, worker_redirect_stdouts=False) as worker:
        scene.send("shop.prints", "hello")
        worker.wait_for_line("^hello$", 20.0)


REMAP = {"REMAP_SIGTERM": "SIGQUIT"}


@pytest.mark.full
@pytest.mark.parametrize("arguments", [(), ("--processes", "2")])
def test_remap_sigterm_makes_term_a_cold_shutdown(open_scene: OpenScene, arguments: tuple[str, ...]) -> None:
    scene = open_scene("redis")
    settings = {"task_acks_late": True, "worker_soft_shutdown_timeout": 0.1}
    with project_worker(scene, *arguments, environ=REMAP, **settings) as worker:
        scene.wait_notes(1, *scene.send("shop.waits"))
        assert worker.stop() == 75
        assert "Cold shutdown: requeuing running tasks that do not finish within 0.1 s" in worker.output
    assert scene.waiting() == 1


@pytest.mark.full
@pytest.mark.parametrize("how", ["soft timeout", "remote control"])
def test_a_task_still_finishes_with_remap_sigterm(open_scene: OpenScene, how: str) -> None:
    scene = open_scene("redis")
    gate, soft = scene.folder / "gate", how == "soft timeout"
    with project_worker(scene, environ=REMAP, worker_soft_shutdown_timeout=600 if soft else 0) as worker:
        (task_id,) = scene.send("shop.held", str(gate))
        scene.wait_notes(1, task_id)
        if soft:
            worker.send(signal.SIGTERM)
        else:
            scene.celery.control.shutdown()
        worker.wait_for_line("Cold shutdown" if soft else "Warm shutdown", 20.0)
        gate.touch()
        assert worker.wait() == 0
    assert scene.events(task_id) == ["start", "end"]


@pytest.mark.full
def test_a_child_collects_garbage_as_often_as_prefork(open_scene: OpenScene) -> None:
    """With the worker's threshold, about 100 clients would be open at once."""
    scene = open_scene("redis")
    scene.results_url = scene.url
    with project_worker(scene, "--isolation", "process"):
        assert scene.celery.send_task("shop.leaves_clients_open").get(timeout=30) < 60
