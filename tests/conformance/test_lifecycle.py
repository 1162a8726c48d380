"""A Celery project sees the same start and stop in both workers: the program's name, each signal once, and no haste."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

from tests.support.celery_compat.either_worker import Run
from tests.support.polling import wait_until
from tests.support.scene import OpenScene
from tests.support.worker import environment, write_ini

PROJECT = "tests.programs.differential.lifecycle"
FULL = pytest.mark.full
WORKERS = ["greenworker", pytest.param("celery", marks=FULL)]


@pytest.fixture
def run(open_scene: OpenScene) -> Run:
    return Run(open_scene("redis", results="redis"), PROJECT)


def sent(run: Run) -> list[str]:
    return [line["signal"] for line in run.scene.journal.lines() if "signal" in line]


@pytest.mark.parametrize("command", WORKERS)
def test_a_project_finds_celery_in_the_programs_name_and_each_startup_signal_comes_once(run: Run, command: str) -> None:
    flags = ["-P", "gevent"] if command == "celery" else []  # Celery patches only for the flag
    with run.worker(command, "-c", "2", *flags, settings={"worker_pool": "gevent"}):
        assert run.outcome("only_in_a_worker") == "ran"
        assert sent(run) == ["celeryd_init", "worker_init", "celeryd_after_setup", "worker_ready"]


@FULL
@pytest.mark.parametrize(
    ("flags", "options"), [([], {"isolation": "green"}), (["--thread-safe", "-c", "1"], {})], ids=["green", "native"]
)
def test_other_reasons_for_another_pool_do_not_repeat_the_signals(run: Run, flags, options) -> None:
    with run.worker("greenworker", "-l", "INFO", *flags, OPTIONS=json.dumps(options)):
        assert "Importing the project again" in run.log.read_text()
        assert sent(run) == ["celeryd_init", "worker_init", "celeryd_after_setup", "worker_ready"]


@FULL
@pytest.mark.parametrize("flags", [[], ["--processes", "2"]], ids=["one process", "supervised"])
def test_a_reload_starts_greenworker_again(run: Run, flags) -> None:
    with run.worker("greenworker", "-c", "2", *flags) as process:
        process.send_signal(signal.SIGHUP)
        wait_until(lambda: sent(run).count("worker_ready") == 2, 60.0, "the reload", run.log.read_text)
        assert run.outcome("only_in_a_worker") == "ran"
        stats = run.scene.celery.control.inspect(timeout=3).stats()
        assert {each["pool"]["implementation"] for each in stats.values()} == {"greenworker:threads"}


@FULL
@pytest.mark.parametrize("command", ["greenworker", "celery"])
def test_beat_has_that_name_too(run: Run, command: str) -> None:
    scene = run.scene
    environ = environment(scene.folder, {**scene.journal.environ, "BROKER": scene.url, "BACKEND": scene.url})
    with subprocess.Popen(
        [sys.executable, "-m", command, "-A", PROJECT, "beat"], cwd=scene.folder, env=environ
    ) as beat:
        try:
            wait_until(lambda: "beat_init" in sent(run), 60.0)
        finally:
            beat.kill()
    assert {"event": "registered"}.items() <= scene.journal.lines()[0].items()


@FULL
@pytest.mark.parametrize("command", ["greenworker", "celery"])
def test_slow_shutdown_handlers_finish(run: Run, command: str) -> None:
    slow = {"worker_shutting_down": 2, "worker_process_shutdown": 12, "worker_shutdown": 1}
    with run.worker(command, "-c", "1", SLOW=json.dumps(slow)) as process:
        assert run.outcome("only_in_a_worker") == "ran"
        process.terminate()
        assert process.wait(60.0) == 0
    assert set(slow) <= set(sent(run))


@FULL
def test_a_slow_handler_in_the_template_finishes(run: Run) -> None:
    slow = json.dumps({"worker_shutdown": 37})
    with run.worker("greenworker", "-c", "2", "--processes", "2", SLOW=slow) as process:
        process.terminate()
        assert process.wait(90.0) == 0
    assert "worker_shutdown" in sent(run)


@FULL
@pytest.mark.parametrize("pool", ["gevent", "threads"])
@pytest.mark.parametrize(
    ("command", "signum"), [("greenworker", signal.SIGTERM), ("greenworker", signal.SIGHUP), ("celery", signal.SIGTERM)]
)
def test_a_thread_that_a_task_has_left_finishes(run: Run, command: str, signum: signal.Signals, pool: str) -> None:
    with run.worker(command, "-P", pool, "-c", "2") as process:
        assert run.outcome("upload_later", 12) == "started"
        process.send_signal(signum)
        run.wait_for("uploaded")
        if signum is signal.SIGHUP:
            wait_until(lambda: sent(run).count("worker_ready") == 2, 60.0, "the reload", run.log.read_text)
        else:
            assert process.wait(30.0) == 0
    is_named = "of the project before exiting, as Celery does: upload." in run.log.read_text()
    assert is_named == (command == "greenworker")


@FULL
def test_a_cold_shutdown_ends_the_wait_for_a_thread(run: Run) -> None:
    with run.worker("greenworker", "-P", "gevent", "-c", "2") as process:
        assert run.outcome("upload_later", 600) == "started"
        process.terminate()
        wait_until(lambda: "before exiting" in run.log.read_text(), 30.0)
        process.send_signal(signal.SIGQUIT)
        assert process.wait(15.0) == 0


@FULL
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_acks_late_in_a_section_survives_a_kill(open_scene: OpenScene, isolation: str) -> None:
    run = Run(open_scene("rabbitmq", results=True), PROJECT)
    run.scene.results_url = "rpc://"
    sections = {"task pools.deliver": {"isolation": isolation, "acks_late": "yes"}}
    flags = ["-c", "3", "-C", str(write_ini(run.scene.folder / "late.ini", sections))]
    with run.worker("greenworker", *flags) as process:
        run.scene.send_each("pools.deliver", [()] * 3)
        run.wait_for("delivering", 3)
        process.kill()
        process.wait(10.0)
        wait_until(lambda: run.scene.waiting() == 3, 30.0, "the tasks are back in their queue")
