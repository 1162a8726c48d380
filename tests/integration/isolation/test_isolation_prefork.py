"""A Celery project sees the same environment in a child process as in a prefork child."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker


def project_worker(scene: Scene, *arguments: str, **settings: object) -> Worker:
    for name in "shop", "prefork_habits":
        (scene.folder / f"{name}.py").write_text(load_program(f"isolation/{name}"))
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "SETTINGS": json.dumps(settings)}
    # This shows a green task before the import. A second import would hang up the terminal that the first opens.
    green = {"task tests.pinned_green": {"isolation": "green"}}
    return scene.worker(app="prefork_habits:app", arguments=arguments, environ=environ, **green)


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis")
    with project_worker(scene, "-c", "1000", "--children", "2", worker_max_tasks_per_child=1):
        yield scene


def test_child_sees_state_set_up_by_boot_steps(scene: Scene) -> None:
    steps = "ConsumerStep", "WorkerStep"
    assert scene.run("read_flags") == [f"{step} {stage}" for step in steps for stage in ("built", "created")]


def test_child_has_unique_name_and_index(scene: Scene, tmp_path: Path) -> None:
    ids = scene.send("identify", str(tmp_path / "gate"), count=5)
    scene.wait_notes(2, *ids)
    (tmp_path / "gate").touch()
    assert {tuple(scene.outcome(each)) for each in ids} == {
        (index, f"ForkPoolWorker-{index + 1}", f"ForkPoolWorker-{index + 1}") for index in (0, 1)
    }
    events = [(line["index"], line["event"]) for line in scene.journal.lines() if "index" in line]
    assert events[0] == (2, "holds"), "the worker, which runs tasks too"
    first = [event for index, event in events if index == 0]
    assert first == (["holds", "released"] * len(first))[: len(first)]


def test_subprocess_of_child_is_not_stopped_for_using_terminal(scene: Scene) -> None:
    assert scene.run("use_terminal") == "done"


@pytest.mark.parametrize("isolation", ["green", "process"])
def test_terminate_raises_system_exit(scene: Scene, isolation: str) -> None:
    running = scene.call(f"catch_exit_{isolation}")
    scene.wait_notes(1, running)
    scene.client.control.revoke(running.id, terminate=True)
    assert scene.wait_notes(2, running)[1]["code"] == -241
    wait_until(lambda: running.state == "REVOKED", 20, "the state REVOKED", lambda: running.state)


def wait_for_state(scene: Scene, task_id: str, state: str) -> object:
    """Return the task's result. As in Celery, it is REVOKED first, which an AsyncResult would remember."""
    read = partial(scene.celery.backend.get_task_meta, task_id, cache=False)
    wait_until(lambda: read()["status"] == state, 20, f"the state {state}", read)
    return read()["result"]


@pytest.mark.parametrize(("reaction", "state"), [("flag", "SUCCESS"), ("raise", "FAILURE"), ("exit", "REVOKED")])
def test_terminate_leaves_a_task_to_its_handler_for_sigterm(scene: Scene, reaction: str, state: str) -> None:
    running = scene.call("handle_sigterm", reaction)
    scene.wait_notes(1, running)
    scene.client.control.revoke(running.id, terminate=True)
    _, handled, last = scene.wait_notes(3, running)
    assert (handled["signum"], last["event"]) == (signal.SIGTERM, "cleaned up")
    wait_for_state(scene, running.id, state)
    assert [each["terminated"] for each in scene.wait_notes(1, f"revoked-{running.id}")] == [True]


@pytest.mark.full
def test_terminate_does_not_end_a_task_that_has_set_sig_ign(scene: Scene, tmp_path: Path) -> None:
    running = scene.call("ignore_sigterm", str(tmp_path / "gate"))
    scene.wait_notes(1, running)
    assert scene.client.control.revoke(running.id, terminate=True, reply=True, limit=1, timeout=20)
    (tmp_path / "gate").touch()
    assert wait_for_state(scene, running.id, "SUCCESS") == "finished"


def test_sigkill_ends_a_task_that_ignores_sigterm(scene: Scene) -> None:
    running = scene.call("handle_sigterm", "ignore")
    scene.wait_notes(1, running)
    scene.client.control.revoke(running.id, terminate=True)
    scene.wait_notes(2, running)
    scene.client.control.revoke(running.id, terminate=True, signal="SIGKILL")
    wait_until(lambda: running.state == "REVOKED", 20, "the state REVOKED", lambda: running.state)
    assert len(scene.wait_notes(2, running)) == 2


@pytest.mark.full
def test_worker_proc_alive_timeout_limits_child_startup(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with project_worker(scene, worker_proc_alive_timeout=0.5) as worker:
        (scene.folder / "slow-start").touch()
        scene.send("read_flags")
        worker.wait_for_line(r"did not finish within 0.5 s \(raise worker_proc_alive_timeout\)")
        assert worker.output.count("worker_proc_alive_timeout") == 1, "it is not reported as ignored"


@pytest.mark.full
def test_worker_proc_alive_timeout_allows_a_start_of_over_a_minute(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with project_worker(scene, worker_proc_alive_timeout=200):
        (scene.folder / "slow-start").write_text("62")
        assert scene.call("read_flags").get(timeout=100)
