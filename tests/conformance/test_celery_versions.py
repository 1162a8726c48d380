"""A Celery project runs with each version of Celery that is supported: its tasks, its canvas, its remote control."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest
from amqp.exceptions import ResourceLocked

from tests.support.celery_compat.celery_versions import VERSIONS, packages
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.programs import load_program
from tests.support.scene import amqp_channel, node
from tests.support.worker import REPOSITORY, Worker

pytestmark = pytest.mark.packages

PROJECT = load_program("celery_versions/project")
CLIENT = load_program("celery_versions/client")


@pytest.mark.full
@pytest.mark.parametrize(("version", "broker"), list(product(VERSIONS, ["rabbitmq", "redis"])))
@pytest.mark.parametrize("ini", [{}, BEGIN_GREEN], ids=["default", "green"])
def test_project_runs_with_each_supported_celery(
    *, version: str, broker: str, ini: dict, tmp_path: Path, redis_url: str, request: pytest.FixtureRequest
) -> None:
    path = os.pathsep.join([str(packages(version)), str(tmp_path), str(REPOSITORY)])
    url = request.getfixturevalue(f"{broker}_url")
    environ = {"PYTHONPATH": path, "BROKER": url, "BACKEND": redis_url}
    with Worker(tmp_path, app="proj", ini=ini, files={"proj.py": PROJECT}, environ=environ):
        if broker == "rabbitmq":  # RabbitMQ 4.3 refuses such queues unless they are exclusive
            with amqp_channel(url) as channel, pytest.raises(ResourceLocked):
                channel.queue_declare(f"worker@{socket.gethostname()}.celery.pidbox", passive=True)
        client = [sys.executable, "-c", CLIENT]
        done = subprocess.run(
            client, env={**os.environ, **environ}, capture_output=True, text=True, timeout=40, check=False
        )
        ping = [
            sys.executable,
            "-m",
            "greenworker",
            "inspect",
            "-A",
            "proj",
            "--timeout",
            "10",
            "-d",
            node("worker"),
            "ping",
        ]
        pinged = subprocess.run(
            ping, env={**os.environ, **environ}, capture_output=True, text=True, timeout=40, check=False
        )
    assert "pong" in pinged.stdout, pinged.stderr
    assert done.returncode == 0, done.stderr
    found, *answers = done.stdout.splitlines()
    assert found.startswith(version)
    assert answers == ["6", "12", "2", "TimeLimitExceeded", "NotRegistered", "{'ok': 'pong'}", "1"]
