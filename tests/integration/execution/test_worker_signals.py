"""Signal receivers that raise, on a real worker: they are logged, and harm no task, message or worker.

tests/conformance/test_celery_signals.py compares each signal's arguments with those of a real Celery worker.
"""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from greenworker import App
from greenworker.errors import EXIT_PUT_BACK, NotRegistered
from greenworker.settings import load_settings
from tests.support.programs import load_program
from tests.support.worker import Worker

BROKEN = load_program("worker_signals/broken")
ONCE_A_RUN = ("task_received", "task_prerun", "task_postrun")


@pytest.mark.parametrize(
    "pool",
    [
        "gevent",
        pytest.param("eventlet", marks=pytest.mark.full),
        pytest.param("threads", marks=pytest.mark.full),
        pytest.param("solo", marks=pytest.mark.full),
    ],
)
def test_receivers_that_raise_are_logged_and_ignored(pool: str, tmp_path: Path) -> None:
    overrides = {("broker", "url"): f"sqlite:///{tmp_path}/state/broker.db"}
    with App("client", settings=load_settings(overrides=overrides, environ={})) as client:
        worker = Worker(
            tmp_path, app="broken:app", ini={"worker": {"pool": pool, "concurrency": 4}}, files={"broken.py": BROKEN}
        ).start()
        try:
            assert client.send_task("broken.add", [1, 2]).get(20.0) == 3
            with pytest.raises(NotRegistered):
                client.send_task("broken.missing").get(20.0)
            assert worker.stop() == 0
        finally:
            worker.kill()
    output = worker.output
    for name in (*ONCE_A_RUN, "task_success", "task_retry", "task_unknown", "before_task_publish", "worker_shutdown"):
        assert f"receiver of {name}" in output
    assert "could not be settled" not in output


@pytest.mark.full
def test_blocking_receiver_does_not_prevent_cold_shutdown(tmp_path: Path) -> None:
    tasks = load_program("worker_signals/blocking_receiver")
    files = {"shop/__init__.py": "", "shop/tasks.py": tasks}
    overrides = {("broker", "url"): f"sqlite:///{tmp_path}/state/broker.db"}
    with (
        App("client", settings=load_settings(overrides=overrides, environ={})) as client,
        Worker(tmp_path, app="shop.tasks:app", files=files) as worker,
    ):
        client.send_task("shop.long")
        worker.wait_for_line("long: started")
        worker.send(signal.SIGTERM)
        worker.wait_for_line("leaving: Warm")
        assert worker.stop(signal.SIGQUIT, 10.0) == EXIT_PUT_BACK
