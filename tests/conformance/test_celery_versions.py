"""A Celery project runs with each version of Celery that is supported: its tasks, its canvas, its remote control."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from amqp.exceptions import ResourceLocked

from tests.support.celery_versions import VERSIONS, packages
from tests.support.scene import amqp_channel, node
from tests.support.worker import REPOSITORY, Worker

PROJECT = """\
import os
import time

from celery import Celery

app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


@app.task
def add(x, y):
    return x + y


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True, max_retries=3)
def flaky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.01)
    return self.request.retries


@app.task(time_limit=0.2)
def endless():
    time.sleep(60)
"""
CLIENT = """\
import celery
from celery import chain, chord
from proj import add, app, endless, flaky, total

print(celery.__version__)
results = [
    chain(add.s(1, 2), add.s(3))(),
    chord([add.s(i, i) for i in range(4)], total.s())(),
    flaky.delay(),
    endless.delay(),
    app.send_task("proj.unknown"),
]
for result in results:
    value = result.get(timeout=20, propagate=False)
    print(value if isinstance(value, int) else type(value).__name__)
print(*[answer for node in app.control.ping(timeout=1) for answer in node.values()])
print(len(app.control.inspect().registered() or ()))
"""


@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
@pytest.mark.parametrize("version", VERSIONS)
def test_a_project_runs_with(
    version: str, broker: str, tmp_path: Path, redis_url: str, request: pytest.FixtureRequest
) -> None:
    path = os.pathsep.join([str(packages(version)), str(tmp_path), str(REPOSITORY)])
    url = request.getfixturevalue(f"{broker}_url")
    environ = {"PYTHONPATH": path, "BROKER": url, "BACKEND": redis_url}
    with Worker(tmp_path, app="proj", files={"proj.py": PROJECT}, environ=environ):
        if broker == "rabbitmq":  # version 4.3 lets nobody have such a queue that is not exclusive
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
