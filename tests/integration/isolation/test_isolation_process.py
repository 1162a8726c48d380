"""Tasks with ``isolation = process`` behave as they do in the worker, in both kinds of app and with every pool."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from greenworker.execution.run_times import MIN_RUNS
from tests.support.execution.isolation import NO_GREEN_TASK, is_running, isolation_of, pids, shop
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.worker import run

pytestmark = pytest.mark.quick_cases("celery")

full = pytest.mark.full
SETUPS = [
    ("celery", "gevent", "redis"),
    ("app", "threads", "sqlite"),
    pytest.param(("celery", "prefork", "redis"), marks=full),
    pytest.param(("app", "gevent", "redis"), marks=full),
    pytest.param(("celery", "threads", "rabbitmq"), marks=full),
    pytest.param(("celery", "eventlet", "redis"), marks=full),
    pytest.param(("app", "eventlet", "rabbitmq"), marks=full),
]


@pytest.fixture(scope="module", params=SETUPS, ids="-".join)
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Scene]:
    kind, pool, broker = request.param
    scene = open_module_scene(broker, results=True if broker == "sqlite" else "redis")
    sections = NO_GREEN_TASK if pool == "prefork" else {}
    with shop(
        scene, kind, "-P", pool, "--isolation", "process", "-c", "3", "--log-format", "json", **sections
    ) as worker:
        scene.workers.append(worker)
        yield scene


def test_tasks_run_in_children_unless_their_option_says_otherwise(scene: Scene, request: pytest.FixtureRequest) -> None:
    (worker,) = scene.workers
    child = scene.run("where")
    assert child != worker.pid
    assert child in pids(scene, "process_init")
    assert scene.run("coroutine") != worker.pid
    is_overridden = "prefork" in request.node.callspec.id
    assert (scene.run("pinned_green") == worker.pid) != is_overridden


@pytest.mark.full
def test_doctor_distinguishes_cpu_bound_from_waiting_tasks(open_scene: OpenScene) -> None:
    """This is how a project that migrates from prefork learns which tasks can go green."""
    scene = open_scene("sqlite", results=True)
    with shop(scene, "app", "-P", "threads", "--isolation", "process", "-c", "1"):
        for _ in range(1 + MIN_RUNS):  # the first run of a child could be importing
            scene.run("compute", 0.2)
        scene.run("block_in_c", 1.0)
        done = run(scene.folder, "doctor", "-b", scene.url, "--json", "--timeout", "3")
    tasks = json.loads(done.stdout)["tasks"]
    assert (tasks["tests.compute"]["behavior"], tasks["tests.compute"]["suits"]) == ("CPU-bound", "process")
    assert tasks["tests.block_in_c"]["behavior"] == "mostly waits"
    assert tasks["tests.block_in_c"]["suits"] != "process"


def test_a_child_frees_the_arguments_of_a_task_without_a_garbage_collection(scene: Scene) -> None:
    counts = max((scene.run("references", ["large"]) for _ in range(4)), key=len)
    assert len(counts) > 1
    assert len(set(counts)) == 1


def test_unpicklable_exception_is_reported(scene: Scene) -> None:
    failed = scene.call("fail")
    assert "order 7: out of stock" in str(failed.get(timeout=20, propagate=False))
    assert "raise OrderError" in failed.traceback
    (hook,) = scene.wait_notes(1, failed)
    assert hook["error"] in ("OrderError", "UnpickleableExceptionWrapper")  # the second is Celery's
    assert hook["pid"] != scene.workers[0].pid
    assert scene.run("retry_once") == 1


def test_result_need_not_be_picklable(scene: Scene) -> None:
    assert scene.run("tally") == {"a": 1}
    failed = scene.call("unserializable")
    assert "serializable" in str(failed.get(timeout=20, propagate=False))


def test_a_task_publishes_logs_and_stores_states(scene: Scene) -> None:
    caller = scene.call("call_another")
    assert isinstance(scene.outcome(caller.get(timeout=20)), int)
    assert caller.id in scene.workers[0].wait_for_line('"calling"')


def test_queue_created_at_import_works_in_child(scene: Scene) -> None:
    assert scene.run("use_queue") == "passed"


@pytest.mark.parametrize("task", ["fork_and_talk", "fork_and_talk_green"])
def test_a_forked_process_uses_and_closes_inherited_sockets(scene: Scene, task: str) -> None:
    assert scene.run(task) == ["HELLO", 0]


def test_the_soft_time_limit_can_be_caught(scene: Scene) -> None:
    assert scene.run("clean_up", soft_time_limit=0.2) == "caught"


def test_hard_time_limit_kills_c_code_and_its_subprocesses(scene: Scene) -> None:
    stuck = scene.call("stuck_in_c", time_limit=1.5)
    assert type(stuck.get(timeout=30, propagate=False)).__name__ == "TimeLimitExceeded"
    began = scene.notes(stuck)[0]
    wait_until(lambda: not is_running(began["pid"]) and not is_running(began["sleeper"]), 20, "both to be gone")


@pytest.mark.parametrize("task", ["clean_up", "stuck_in_c"])
def test_terminate_stops_task_in_child(scene: Scene, task: str, request: pytest.FixtureRequest) -> None:
    running = scene.call(task)
    (began,) = scene.wait_notes(1, running)
    (active,) = scene.client.control.inspect(limit=1, timeout=20).active().values()
    assert [each["worker_pid"] for each in active] == [began["pid"]]
    scene.client.control.revoke(running.id, terminate=True)
    wait_until(lambda: running.state == "REVOKED", 20, "the state REVOKED", lambda: running.state)
    if task == "stuck_in_c" and request.node.callspec.id.startswith("celery"):  # as in prefork, it may yet clean up
        assert is_running(began["pid"])
        scene.client.control.revoke(running.id, terminate=True, signal="SIGKILL")
    wait_until(lambda: not is_running(began.get("sleeper", began["pid"])), 20, "the process to be gone")
    assert ("finally" in scene.events(running)) == (task == "clean_up")


def test_a_crash_fails_only_its_own_task(scene: Scene, tmp_path: Path) -> None:
    neighbour = scene.call("hold", str(tmp_path / "gate"))
    scene.wait_notes(1, neighbour)
    error = scene.call("crash").get(timeout=20, propagate=False)
    assert (type(error).__name__, "signal 11 (SIGSEGV)" in str(error)) == ("WorkerLostError", True)
    (tmp_path / "gate").touch()
    assert neighbour.get(timeout=20) == scene.notes(neighbour)[0]["pid"]


def test_a_task_that_always_crashes_is_dead_lettered_after_max_crashes(scene: Scene) -> None:
    crashing = scene.call("crash_late")
    assert "died 3 times" in str(crashing.get(timeout=40, propagate=False))
    assert scene.events(crashing) == ["begin"] * 3


def test_killing_idle_child_loses_no_task(scene: Scene) -> None:
    child = scene.run("where")
    wait_until(lambda: isolation_of(scene)["busy"] == 0, 20, "all children to be idle")
    os.kill(child, signal.SIGKILL)
    wait_until(lambda: not is_running(child), 20, "the child to die")
    assert scene.run("where") != child


def test_a_task_goes_to_a_new_child_if_its_child_dies_before_reading_it(scene: Scene) -> None:
    """A stopped child stands in for one that takes a while to die, and so still seems alive."""
    child = scene.run("where")
    wait_until(lambda: isolation_of(scene)["busy"] == 0, 20, "all children to be idle")
    os.kill(child, signal.SIGSTOP)
    wait_until(lambda: psutil.Process(child).status() == psutil.STATUS_STOPPED)
    handed_over = scene.call("where")
    wait_until(lambda: isolation_of(scene)["busy"] == 1, 20, "the task to get the child")
    os.kill(child, signal.SIGKILL)
    assert handed_over.get(timeout=20) != child
    scene.workers[0].wait_for_line(f"Child process {child} ended with signal 9 .* while it was idle")


def test_the_concurrency_is_the_number_of_children(scene: Scene, tmp_path: Path) -> None:
    ids = scene.send("hold", str(tmp_path / "gate"), count=5)
    scene.wait_notes(3, *ids)
    found = isolation_of(scene)
    assert (found["max_children"], found["busy"], len(scene.notes(*ids))) == (3, 3, 3)
    (tmp_path / "gate").touch()
    assert len({scene.outcome(each) for each in ids}) == 3
