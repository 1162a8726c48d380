"""The worker's own errors reach a Celery project's log and error handlers, as those of Celery's worker do."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from greenworker.errors import EXIT_SOFTWARE
from tests.support.programs import load_program
from tests.support.scene import OpenScene
from tests.support.worker import Worker

pytestmark = pytest.mark.full

FILES = {"proj.py": load_program("celery_project_logs/alerts")}
TIMEOUT = 30.0


def records(worker: Worker) -> list[dict[str, str]]:
    return [json.loads(line) for line in worker.output.splitlines() if line.startswith("{")]


@pytest.mark.parametrize("level", ["error", "info"])
def test_a_crash_is_one_record_with_the_traceback(redis_url: str, tmp_path: Path, level: str) -> None:
    environ = {"BROKER": redis_url, "CRASH": "yes"}
    worker = Worker(tmp_path, app="proj", files=FILES, environ=environ, arguments=["-l", level, "--log-format", "json"])
    worker.launch()
    try:
        exit_code = worker.wait(60.0)
    finally:
        worker.kill()
    (crash,) = (each for each in records(worker) if each["level"] != "INFO")
    assert crash["message"].startswith("The worker crashed")
    assert crash["exception"].endswith("ZeroDivisionError: division by zero")
    assert worker.output.count("ALERT The worker crashed") == 1
    assert exit_code == EXIT_SOFTWARE


def test_errors_reach_a_handler_on_celerys_logger(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    proxy = scene.proxy()
    with Worker(scene.folder, app="proj", files=FILES, environ={"BROKER": scene.through(proxy)}) as worker:
        scene.celery.send_task("proj.missing")
        worker.wait_for_line(r"^ALERT .*\(unknown\).*proj.missing")
        with scene.celery.producer_or_acquire() as producer:
            producer.publish("{", routing_key="celery", content_type="application/json")
        worker.wait_for_line(r"^ALERT .*\(malformed\)")
        scene.celery.control.broadcast("broken")
        worker.wait_for_line("^ALERT .*a broken command")
        proxy.refuse()
        proxy.cut()
        worker.wait_for_line("^ALERT Cannot connect")
        proxy.refuse(False)  # the shutdown waits for a dead letter that the cut has left unconfirmed
    assert worker.output.count("(unknown)") == 2  # the alert, and the line in the log
