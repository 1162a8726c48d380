"""What probes and container platforms expect of a Celery project's worker."""

from __future__ import annotations

import json
import os
import pickle
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from pickletools import genops

import psutil
import pytest
from celery import Celery
from kombu.serialization import register, unregister

from greenworker.control import inspect_commands
from greenworker.errors import SettingsError
from greenworker.settings import load_settings
from tests.support.celery_compat.celery_client import celery_client
from tests.support.polling import wait_until
from tests.support.programs import fill, load_program
from tests.support.worker import Worker, environment

PROJECT = load_program("health_checks/project")
HOST = socket.gethostname()
CELERY_NAME = f"celery@{HOST}"
SERIALIZERS = ("pickle", "own", "msgpack", "yaml")  # not JSON
ENVIRON = {"SERIALIZERS": " ".join(SERIALIZERS)}
TIMEOUT = 20.0


@pytest.fixture(scope="module")
def worker(tmp_path_factory: pytest.TempPathFactory, redis_module_url: str) -> Iterator[Worker]:
    files = {"project.py": fill(PROJECT, url=redis_module_url)}
    register("own", json.dumps, json.loads, content_type="application/x-own", content_encoding="utf-8")
    with Worker(tmp_path_factory.mktemp("probed"), app="project", files=files, environ=ENVIRON, named=False) as worker:
        yield worker
    unregister("own")


def client(url: str, serializer: str = "pickle") -> Celery:
    return celery_client(url, task_serializer=serializer, accept_content=[serializer], broker_pool_limit=10)


def run_module(worker: Worker, *arguments: str) -> subprocess.CompletedProcess[str]:
    command, environ = [sys.executable, "-m", *arguments], environment(worker.folder, ENVIRON)
    return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=50, check=False)


def test_celery_inspect_ping_probe_passes(worker: Worker) -> None:
    probe = run_module(worker, "celery", "-A", "project", "inspect", "ping", "-d", CELERY_NAME, "-t", str(TIMEOUT))
    assert (probe.returncode, f"{CELERY_NAME}: OK" in probe.stdout) == (0, True), probe


@pytest.mark.parametrize("serializer", SERIALIZERS)
def test_replies_use_serializer_of_command(worker: Worker, redis_module_url: str, serializer: str) -> None:
    names = {command.name for command in inspect_commands.commands} - {"query_task", "objgraph", "hello"}
    with client(redis_module_url, serializer) as app:
        for name in sorted(names):
            (reply,) = app.control.broadcast(name, destination=[CELERY_NAME], reply=True, timeout=TIMEOUT)
            assert "cannot be encoded" not in str(reply), name
            assert not any(str(text).startswith("greenworker.") for _, text, _ in genops(pickle.dumps(reply))), name


@pytest.mark.full
def test_cli_commands_use_accepted_serializer(worker: Worker) -> None:
    ping = run_module(worker, "greenworker", "inspect", "ping", "-A", "project", "-d", CELERY_NAME, "--timeout", "20")
    assert (ping.returncode, CELERY_NAME in ping.stdout) == (0, True), ping


@pytest.mark.full
def test_a_supervisor_with_pid_1_reaps_orphans(tmp_path: Path, redis_url: str) -> None:
    container = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*container, "true"], check=False, timeout=TIMEOUT).returncode:
        pytest.skip("cannot create a PID namespace")
    files = {"project.py": fill(PROJECT, url=redis_url)}
    worker = Worker(tmp_path, app="project", files=files, environ=ENVIRON, arguments=["--processes", "1"])
    worker._command[:0] = container
    with worker, client(redis_url) as app:
        (supervisor,) = psutil.Process(worker.pid).children()
        app.send_task("project.leave_orphan")
        worker.wait_for_line("the orphan has exited", TIMEOUT)
        wait_until(lambda: len(supervisor.children()) == 1, TIMEOUT, state=supervisor.children)
        supervisor.terminate()
        assert worker.wait() == os.EX_OK


@pytest.mark.parametrize("service", ["GREENWORKER", "GREENWORKER_HTTP"])
def test_kubernetes_service_variables_are_not_read_as_settings(service: str, tmp_path: Path) -> None:
    injected = {
        "SERVICE_HOST": "127.0.0.1",
        "SERVICE_PORT": "9270",
        "SERVICE_PORT_METRICS": "9270",
        "PORT": "tcp://127.0.0.1:9270",
        "PORT_9270_TCP": "tcp://127.0.0.1:9270",
        "PORT_9270_TCP_PROTO": "tcp",
        "PORT_9270_TCP_PORT": "9270",
        "PORT_9270_TCP_ADDR": "127.0.0.1",
    }
    environ = {"STATE_DIRECTORY": str(tmp_path), **{f"{service}_{name}": value for name, value in injected.items()}}
    assert load_settings(environ=environ).http.listen is None
    with pytest.raises(SettingsError, match=f"unknown variable '{service}_PORT'"):
        load_settings(environ={**environ, f"{service}_PORT": "9270"})
