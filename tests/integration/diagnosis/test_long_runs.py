"""The log and ``doctor`` name the late-acked tasks that a shutdown would cut off."""

from __future__ import annotations

import json

import pytest
from celery import Celery

from tests.support.programs import load_program
from tests.support.worker import Worker, run

TIMEOUT = 60.0


@pytest.fixture
def client(redis_url, monkeypatch):
    monkeypatch.setenv("BROKER", redis_url)
    with Celery(broker=redis_url, backend=redis_url, set_as_current=False) as celery:
        yield celery


def worker_in(folder, isolation):
    ini = {"worker": {"shutdown_timeout": "0.5s"}, "task": {"isolation": isolation}}
    return Worker(folder, app="proj", ini=ini, files={"proj.py": load_program("long_runs/project")})


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_finished_run_is_reported_once_and_only_if_acked_late(isolation, tmp_path, client):
    with worker_in(tmp_path, isolation) as worker:
        for result in [client.send_task(name, (0.6,)) for name in ("proj.late", "proj.late", "proj.early")]:
            result.get(TIMEOUT)
        report = json.loads(run(tmp_path, "doctor", "-A", "proj", "--json", timeout=TIMEOUT).stdout)
        worker.stop()
    [finding] = [each for each in report["findings"] if each["check"] == "shutdown"]
    assert finding["level"] == "warning"
    assert "proj.late" in finding["text"]
    assert "shutdown_timeout" in finding["fix"]
    assert worker.output.count("has run for") == 1


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_run_is_logged_before_it_ends(isolation, tmp_path, client):
    with worker_in(tmp_path, isolation) as worker:
        client.send_task("proj.late", (600,))
        worker.wait_for_line("proj.late has run for .* shutdown_timeout", TIMEOUT)
        assert worker.stop() == 75


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_task_with_checkpoints_is_not_said_to_start_over(isolation, tmp_path):
    ini = {"worker": {"shutdown_timeout": "0.5s"}, "task": {"isolation": isolation}}
    with Worker(tmp_path, app="shop", ini=ini, files={"shop.py": load_program("long_runs/checkpointed")}) as worker:
        for name in ("shop.resumable", "shop.plain"):
            assert run(tmp_path, "call", "-A", "shop", "--wait", name, timeout=TIMEOUT).returncode == 0
        worker.wait_for_line("shop.plain has run for", TIMEOUT)
    assert "shop.resumable has run for" not in worker.output
