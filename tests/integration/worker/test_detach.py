"""``--detach`` runs a worker or beat in the background, and reports a failed start in the foreground."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import socket
import subprocess
import sys

import psutil
import pytest
from celery import Celery

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import run

TIMEOUT = 60.0
DETACH = ("--detach", "--pidfile=node.pid", "--logfile=node.log")


@pytest.fixture
def client(tmp_path, redis_url, monkeypatch):
    """A client of the project in ``tmp_path``. Afterwards, kills the processes that have left a pid file there."""
    monkeypatch.setenv("BROKER", redis_url)
    monkeypatch.setenv("BACKEND", redis_url)
    (tmp_path / "proj.py").write_text(load_program("celery_versions/project"))
    with Celery(broker=redis_url, backend=redis_url, set_as_current=False) as celery:
        yield celery
    for file in tmp_path.glob("*.pid"):
        with contextlib.suppress(psutil.NoSuchProcess):
            process = psutil.Process(int(file.read_text()))
            for each in (process, *process.children(recursive=True)):
                each.kill()


def start(folder, *arguments):
    """Return the detached PID. ``run`` returns only once every process has let go of the caller's output."""
    done = run(folder, "-A", "proj", *arguments, *DETACH, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    return int((folder / "node.pid").read_text())


def stop(folder, pid):
    os.kill(pid, signal.SIGTERM)
    wait_until(lambda: not (folder / "node.pid").exists(), TIMEOUT)


@pytest.mark.environment("flags")
@pytest.mark.parametrize(
    "flags",
    [
        "",
        pytest.param("--thread-safe", marks=pytest.mark.full),
        pytest.param("--processes 2", marks=pytest.mark.full),
        pytest.param("-P eventlet", marks=pytest.mark.full),
    ],
)
def test_detached_worker_runs_tasks_and_refuses_a_second_start(flags, tmp_path, client):
    pid = start(tmp_path, "worker", *flags.split())
    assert os.getsid(pid) != os.getsid(0)
    assert client.send_task("proj.add", (1, 2)).get(TIMEOUT) == 3
    second = run(tmp_path, "-A", "proj", "worker", *flags.split(), *DETACH, timeout=TIMEOUT)
    assert second.returncode == 64
    assert f"process {pid} from node.pid is still running" in second.stderr
    stop(tmp_path, pid)
    assert "shutdown" in (tmp_path / "node.log").read_text().lower()


@pytest.mark.full
def test_reload_keeps_the_pid_and_stderr_follows_a_rotated_log(tmp_path, client):
    pid = start(tmp_path, "worker")
    assert client.send_task("proj.add", (1, 2)).get(TIMEOUT) == 3
    (tmp_path / "node.log").rename(tmp_path / "node.log.1")
    project = tmp_path / "proj.py"
    project.write_text(project.read_text().replace("x + y", "os.write(2, b'from C code') and os.getpid()"))
    os.kill(pid, signal.SIGHUP)
    wait_until(lambda: client.send_task("proj.add", (1, 2)).get(TIMEOUT) != 3, TIMEOUT)
    assert psutil.Process(pid) in psutil.Process(client.send_task("proj.add", (1, 2)).get(TIMEOUT)).parents()
    assert "from C code" in (tmp_path / "node.log").read_text()
    stop(tmp_path, pid)


@pytest.mark.full
@pytest.mark.parametrize("command", ["worker", "beat"])
def test_failed_import_is_reported_as_in_the_foreground(command, tmp_path):
    (tmp_path / "proj.py").write_text("raise RuntimeError('no settings')")
    detached = run(tmp_path, "-A", "proj", command, *DETACH, timeout=TIMEOUT)
    assert detached.returncode == run(tmp_path, "-A", "proj", command).returncode != 0
    assert "no settings" in detached.stderr
    assert not (tmp_path / "node.pid").exists()


@pytest.mark.full
def test_detached_beat_sends_tasks_and_warns_that_it_has_no_log(tmp_path, client):
    with (tmp_path / "proj.py").open("a") as project:
        project.write("app.add_periodic_task(1, add.s(1, 2))")
    done = run(tmp_path, "-A", "proj", "beat", "--detach", "--pidfile=node.pid", timeout=TIMEOUT)
    assert done.returncode == 0
    assert "--logfile" in done.stderr
    wait_until(lambda: client.backend.client.llen("celery"), TIMEOUT)
    stop(tmp_path, int((tmp_path / "node.pid").read_text()))


@pytest.mark.full
def test_commands_printed_for_multi_start_nodes_that_celery_multi_stops(tmp_path, client):
    nodes = ["one", "two", "--pidfile=%n.pid", "--logfile=%n%I.log"]
    options = ["-Q:two", "mail", "--time-limit=300 --concurrency=8"]
    advice = run(tmp_path, "-A", "proj", "multi", "start", *nodes, *options).stderr
    for line in advice.splitlines()[-2:]:
        assert run(tmp_path, *shlex.split(line)[1:], timeout=TIMEOUT).returncode == 0
    for queue in ("celery", "mail"):
        assert client.send_task("proj.add", (1, 2), queue=queue).get(TIMEOUT) == 3
    subprocess.run([sys.executable, "-m", "celery", "multi", "stop", *nodes], cwd=tmp_path, check=True, timeout=TIMEOUT)
    wait_until(lambda: not list(tmp_path.glob("*.pid")), TIMEOUT)


def extend_project(folder, *programs):
    with (folder / "proj.py").open("a") as project:
        project.writelines(load_program(f"detach/{name}") for name in programs)


@pytest.mark.full
@pytest.mark.parametrize("flags", ["", "--processes 2"])
def test_failure_after_the_import_is_reported(flags, tmp_path, client):
    extend_project(tmp_path, "helper", "failing_step")
    done = run(tmp_path, "-A", "proj", "worker", *flags.split(), *DETACH, timeout=TIMEOUT)
    assert done.returncode == 70
    assert "no licence" in done.stderr


@pytest.mark.full
@pytest.mark.parametrize("command", ["worker", "beat"])
def test_helper_process_does_not_keep_the_callers_output(command, tmp_path, client):
    extend_project(tmp_path, "helper")
    stop(tmp_path, start(tmp_path, command))


@pytest.mark.full
def test_unavailable_broker_is_no_failed_start(tmp_path, client):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"redis://127.0.0.1:{unused.getsockname()[1]}"
        stop(tmp_path, start(tmp_path, "worker", "--processes", "1", "-b", url))
