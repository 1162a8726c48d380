"""A Celery project on a broker that greenworker has no driver for: kombu's own transport serves it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, environment

PROJECT = load_program("celery_project_brokers/project")
SEND = """
from shop import add, app
print(add.delay(1, 2).id, app.send_task("shop.unknown").id)
"""


def test_tasks_run_and_what_cannot_work_there_is_said(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROJECT)
    (tmp_path / "results").mkdir()
    environ = {"FOLDER": str(tmp_path)}
    # Sent before the worker starts: writers and readers of an SQLite file wait for each other.
    sent = subprocess.run(
        [sys.executable, "-c", SEND],
        env=environment(tmp_path, environ),
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    done, unknown = sent.stdout.split()
    with Worker(tmp_path, app="shop", environ=environ) as worker:
        worker.wait_for_line("Remote control and gossip are unavailable")
        worker.wait_for_line(rf"to celery\.dead: .*{unknown}")
        result = tmp_path / "results" / f"celery-task-meta-{done}"
        wait_until(lambda: result.exists() and result.read_text(), what="the result of shop.add")
        assert '"result": 3' in result.read_text()
        assert worker.stop() == 0
