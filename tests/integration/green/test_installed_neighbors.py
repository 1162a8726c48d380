"""Installing gevent and eventlet affects other libraries: the worker says so, and can do without eventlet."""

import pytest
from celery import Celery

from tests.support.programs import load_program
from tests.support.worker import Worker, run

TIMEOUT = 60.0
WARNING = "Flask-SocketIO has no async_mode"


@pytest.mark.full
def test_flask_socketio_without_a_mode_is_reported(tmp_path, monkeypatch):
    with Worker(tmp_path, app="chat", files={"chat.py": load_program("neighbors/chat")}) as worker:
        assert WARNING in worker.output
    assert WARNING in run(tmp_path, "check-config", "-A", "chat", "--import").stderr
    monkeypatch.setenv("MODE", "threading")
    assert run(tmp_path, "check-config", "-A", "chat", "--import").stderr == ""


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_worker_runs_without_eventlet(isolation, tmp_path, redis_url):
    files = {
        "proj.py": load_program("celery_versions/project"),
        "sitecustomize.py": load_program("neighbors/without_eventlet"),
    }
    environ = {"BROKER": redis_url, "BACKEND": redis_url}
    arguments = ["--isolation", isolation, "--thread-safe"]
    worker = Worker(tmp_path, app="proj", files=files, environ=environ, arguments=arguments)
    with worker, Celery(broker=redis_url, backend=redis_url, set_as_current=False) as client:
        assert client.send_task("proj.add", (1, 2)).get(TIMEOUT) == 3
        assert worker.stop() == 0
    assert "Traceback" not in worker.output
