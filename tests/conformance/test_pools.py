"""With the same flags, each of Celery's pools and greenworker agree on signals, time limits, logs and shutdown."""

from __future__ import annotations

import re
import signal
import socket
from collections.abc import Sequence
from typing import Any

import pytest
from celery.utils.nodenames import worker_direct

from tests.support.celery_compat.either_worker import PROJECT, Run
from tests.support.journal import Journal
from tests.support.polling import wait_until
from tests.support.scene import OpenScene
from tests.support.worker import write_ini

pytestmark = pytest.mark.every_environment

FULL = pytest.mark.full
POOLS = [pytest.param(pool, marks=FULL) for pool in ("prefork", "eventlet", "threads", "solo")]


@pytest.fixture
def run(open_scene: OpenScene) -> Run:
    return Run(open_scene("redis", results="redis"))


def observe(run: Run, command: str, flags: Sequence[str]) -> dict[str, Any]:
    with run.worker(command, *flags) as process:
        facts: dict[str, Any] = {task: run.outcome(task) for task in ("engine", "where", "soft", "hard", "login")}
        facts["limit of a call"] = run.outcome("sleep", 1.5, soft_time_limit=0.3)
        export = run.scene.celery.send_task("pools.export")
        run.wait_for("exporting")
        process.send_signal(signal.SIGTERM)
        wait_until(lambda: "Warm shutdown" in run.log.read_text(), 30.0)
        (run.scene.folder / "exported").touch()
        facts["exit code"] = process.wait(30.0)
    return facts | {"export": export.get(timeout=5), "signals": run.signals(), "log": run.said()}


@pytest.mark.parametrize("pool", ["gevent", *POOLS])
def test_signals_limits_logs_and_shutdown_are_those_of_celerys_pool(open_scene: OpenScene, pool: str) -> None:
    flags = ["-P", pool, "-c", "2"]
    theirs, ours = (Run(open_scene("redis", results="redis")) for _ in range(2))
    expected = observe(theirs, "celery", [*flags, "--without-mingle"])
    assert len(expected["log"]) == 4
    assert observe(ours, "greenworker", flags) == expected
    log = ours.log.read_text()
    assert "waiting as long as it takes" in log
    assert "Stopped; all running tasks finished" in log
    assert ("pools.drop_engine (worker_process_init)" in log) == (expected["engine"] == "open")
    assert ("soft_time_limit of pools.soft, pools.upload" in log) == (expected["soft"] == "slept")
    assert ("time_limit of pools.hard" in log) == (expected["hard"] == "slept")


@FULL
@pytest.mark.parametrize(
    ("command", "pool"), [("celery", "threads"), ("greenworker", "threads"), ("greenworker", "eventlet")]
)
def test_sigquit_lets_the_tasks_of_some_pools_finish(run: Run, command: str, pool: str) -> None:
    """Celery's eventlet pool crashes when it tries to stop them, so its outcome varies."""
    with run.worker(command, "-P", pool, "--without-mingle") as process:
        export = run.scene.celery.send_task("pools.export")
        run.wait_for("exporting")
        process.send_signal(signal.SIGQUIT)
        wait_until(lambda: re.search("(Warm|Cold) shutdown|does not implement kill_job", run.log.read_text()), 30.0)
        (run.scene.folder / "exported").touch()
        process.wait(30.0)
    assert export.state == "SUCCESS"


@FULL
@pytest.mark.parametrize("command", ["celery", "greenworker"])
@pytest.mark.parametrize(("pool", "signum"), [("prefork", signal.SIGKILL), ("gevent", signal.SIGUSR1)])
def test_terminate_ends_a_task_and_reports_its_signal(
    run: Run, command: str, pool: str, signum: signal.Signals
) -> None:
    with run.worker(command, "-P", pool, "-c", "1", "--without-mingle"):
        result = run.scene.celery.send_task("pools.persist")
        run.wait_for("persisting")
        wait_until(lambda: any(run.scene.celery.control.inspect(limit=1, timeout=30).active().values()), 30.0)
        result.revoke(terminate=True, signal=signum.name)
        run.wait_for("revoked")
        assert result.state == "REVOKED"
    assert {line["signum"] for line in run.scene.journal.lines() if "signum" in line} == {signum}


@FULL
def test_task_revoked_is_sent_for_a_task_that_ignores_sigterm_until_its_time_limit(run: Run) -> None:
    with run.worker("greenworker", "-c", "1"):
        result = run.scene.celery.send_task("pools.persist", [True], time_limit=5)
        run.wait_for("persisting")
        result.revoke(terminate=True)
        run.wait_for("revoked")
        wait_until(lambda: "Hard time limit (5s) exceeded" in run.log.read_text(), 30.0, "the time limit")
    assert [line["signum"] for line in run.scene.journal.lines() if "signum" in line] == [signal.SIGTERM]


@FULL
def test_the_revokes_in_celerys_statedb_are_adopted(run: Run) -> None:
    flags = "-P", "threads", "--statedb", "%n.state", "-l", "FATAL", "--without-mingle"
    with run.worker("celery", *flags):
        assert run.scene.celery.control.revoke("unwanted", reply=True, limit=1, timeout=20)
    with run.worker("greenworker", *flags):
        assert run.outcome("sleep", 0, task_id="unwanted") == "TaskRevokedError"
        assert run.outcome("sleep", 0) == "slept"


@FULL
def test_several_processes_do_not_get_worker_process_init_either(run: Run) -> None:
    with run.worker("greenworker", "-P", "gevent", "-c", "4", "--processes", "2", "--worker-preload", "yes"):
        assert {run.outcome("engine") for _ in range(6)} == {"open"}
    assert "worker_process_init" not in run.signals()


@FULL
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_settings_turn_on_the_signals_and_the_limits(run: Run, pool: str) -> None:
    with run.worker("greenworker", "-P", pool, "--worker-process-signals", "--task-enforce-time-limits"):
        outcomes = [run.outcome(task) for task in ("engine", "soft", "hard")]
    assert outcomes == ["dropped", "SoftTimeLimitExceeded", "TimeLimitExceeded"]
    assert "worker_process_shutdown" in run.signals()
    assert "As in Celery's" not in run.log.read_text()


@FULL
def test_limits_apply_in_sections_and_children_but_not_from_flags(run: Run) -> None:
    sections = {"task pools.soft": {"soft_time_limit": "0.2s"}, "task pools.hard": {"isolation": "process"}}
    file = write_ini(run.scene.folder / "shop.ini", sections)
    with run.worker("greenworker", "-P", "eventlet", "-C", str(file), "--soft-time-limit", "0.3"):
        assert run.outcome("soft") == "SoftTimeLimitExceeded"
        assert run.outcome("hard").endswith("TimeLimitExceeded")
        assert run.outcome("sleep", 1.0) == "slept"
        (reply,) = run.scene.celery.control.time_limit("pools.sleep", soft=0.1, reply=True, limit=1, timeout=30)
        assert "the eventlet pool ignores soft_time_limit" in str(reply)


@FULL
def test_green_threads_that_replace_prefork_get_its_signals_and_limits(run: Run) -> None:
    with run.worker("greenworker", "--thread-safe"):
        outcomes = [run.outcome(task) for task in ("where", "engine", "soft")]
    assert outcomes == ["gevent", "dropped", "SoftTimeLimitExceeded"]


@FULL
@pytest.mark.parametrize(("pool", "where"), [("threads", "native"), ("solo", "native"), ("eventlet", "eventlet")])
def test_the_pool_in_the_projects_settings_is_used(run: Run, pool: str, where: str) -> None:
    with run.worker("greenworker", settings={"worker_pool": pool}):
        assert run.outcome("where") == where
        assert run.outcome("soft") == "slept"
    assert re.search(rf"pool +{pool}, ", run.log.read_text())


@FULL
@pytest.mark.parametrize("command", ["celery", "greenworker"])
def test_a_child_keeps_its_threads_after_a_soft_limit_and_its_retry_after_a_kill(run: Run, command: str) -> None:
    with run.worker(command, "-c", "1"):
        assert run.outcome("upload") == "gave up"
        assert run.outcome("sleep", 0.5) == "slept"
        (run.scene.folder / "uploaded").touch()
        run.wait_for("uploaded")
        for count, throw in enumerate((False, True), 1):
            run.scene.celery.send_task("pools.retry_and_die", (throw,))
            run.wait_for("retried", count)


@FULL
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_retry_that_does_not_end_its_task_is_sent_at_once(run: Run, pool: str) -> None:
    with run.worker("greenworker", "-P", pool, "-c", "2"):
        run.scene.celery.send_task("pools.retry_and_go_on")
        run.wait_for("went on", 2)


@FULL
def test_a_task_that_blocks_a_named_green_pool_gets_to_finish(run: Run) -> None:
    """The default is shortened, because it is five minutes."""
    patch = "from greenworker.settings.model import GuardianSettings as G; G.__init__.__defaults__ = (1.0, 2.0)"
    (run.scene.folder / "sitecustomize.py").write_text(patch)
    with run.worker("greenworker", "-P", "gevent"):
        assert run.outcome("query", 5.0) == "answered"
    run.scene.journal.path.unlink()
    run.scene.journal = Journal(run.scene.journal.path)
    with run.worker("greenworker", "--thread-safe") as process:
        run.scene.celery.send_task("pools.query", (20.0,))
        assert process.wait(15.0) == 75


@FULL
@pytest.mark.parametrize("command", ["celery", "greenworker"])
def test_variables_and_names_choose_the_queues(run: Run, command: str) -> None:
    variables = {"CELERY_APP": PROJECT, "CELERY_WORKER_QUEUES": "mail,-bulk", "CELERY_WORKER_LOGLEVEL": "info"}
    with run.worker(command, "-X", "-bulk", settings={"worker_direct": True}, **variables):
        assert run.outcome("login", queue="mail") == "SECRET"
        assert run.outcome("login", queue=worker_direct(f"celery@{socket.gethostname()}")) == "SECRET"
        (queues,) = run.scene.celery.control.inspect(limit=1, timeout=30).active_queues().values()
    assert {queue["name"] for queue in queues if not queue["name"].endswith(".dq2")} == {"mail"}
    line = r"^\[[\d-]{10} [\d:]{8},\d{3}: INFO/ForkPoolWorker-\d\] Task pools.login\S+ succeeded in \S+ 'SECRET'$"
    assert re.search(line, run.log.read_text(), re.MULTILINE)


@FULL
@pytest.mark.parametrize(
    ("call", "flags", "advice"),
    [
        ("import eventlet; eventlet.monkey_patch()", [], "-P eventlet"),
        ("import eventlet; eventlet.monkey_patch()", ["-P", "gevent"], "-P eventlet"),
        ("from eventlet import patcher; patcher.monkey_patch()", ["-P", "threads"], "-P eventlet"),
        ("from gevent import monkey; monkey.patch_all()", ["-P", "eventlet"], "-P gevent"),
    ],
)
def test_a_project_that_patches_for_another_pool_is_told_which(run: Run, call, flags, advice) -> None:
    (run.scene.folder / "shop.py").write_text(f"{call}\nfrom celery import Celery\napp = Celery()\n")
    worker = run.scene.worker(app="shop", arguments=flags)
    worker.launch()
    assert worker.wait() not in (0, 70)
    assert f"start the worker with {advice}" in worker.output
