"""A Celery project on a broker that greenworker has no driver for, which falls back to kombu's transport."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.source import SourceOptions
from greenworker.green.backends import get_backend
from tests.support.celery_compat.celery_client import celery_client
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, environment

PROJECT = load_program("celery_project_brokers/project")
SEND = """
from shop import add, app
print(add.delay(1, 2).id, app.send_task("shop.unknown").id)
"""


def test_tasks_run_and_unavailable_features_are_logged(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROJECT)
    (tmp_path / "results").mkdir()
    environ = {"FOLDER": str(tmp_path)}
    # Send before the worker starts, because readers and writers of an SQLite file block each other.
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


@pytest.mark.full
def test_tasks_start_before_backlog_is_fetched(tmp_path: Path) -> None:
    """Reading files never yields to other green threads."""
    folder = tmp_path / "queue"
    folder.mkdir()
    options = {
        "data_folder_in": str(folder),
        "data_folder_out": str(folder),
        "control_folder": str(tmp_path / "control"),
    }
    source = f"{PROJECT}\napp.conf.update(broker_url='filesystem://', broker_transport_options={options})"
    (tmp_path / "results").mkdir()
    with celery_client("filesystem://", broker_transport_options=options) as client:
        for number in range(200):
            client.send_task("shop.add", (number, 1))
    arguments = ["-c", "100", "--prefetch-multiplier", "4", "--thread-safe"]
    with Worker(
        tmp_path, app="shop", files={"shop.py": source}, environ={"FOLDER": str(tmp_path)}, arguments=arguments
    ) as worker:
        worker.wait_for_line("succeeded", 30)
    assert worker.output.partition("succeeded")[0].count("] received") < 50


def test_unextended_visibility_timeout_is_logged_once(redis_url: str, caplog: pytest.LogCaptureFixture) -> None:
    for url in ("memory://", f"kombu+{redis_url}", f"kombu+{redis_url}"):
        driver = make_driver([url], ConnectionOptions())
        driver.source(print, get_backend("threads").make_waiter(), SourceOptions()).close()
    assert caplog.text.count("is not extended") == caplog.text.count("redis transport") == 1
    assert "timeout of 3600 s" in caplog.text
