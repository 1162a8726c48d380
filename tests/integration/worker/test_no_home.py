"""A container's user may have neither a passwd entry nor HOME. Only the embedded broker needs a directory."""

from __future__ import annotations

import subprocess

import pytest
from celery import Celery

from tests.support.programs import load_program
from tests.support.worker import Worker

TIMEOUT = 60.0


@pytest.fixture
def launcher():
    as_stranger = ["unshare", "--map-user=54321", "--map-group=54321"]
    if subprocess.run([*as_stranger, "true"], check=False, timeout=TIMEOUT).returncode:
        pytest.skip("cannot create a user namespace")
    return [*as_stranger, "env", "-u", "HOME", "-u", "XDG_DATA_HOME", "-u", "STATE_DIRECTORY"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("broker", "flags"),
    [("redis", ""), ("rabbitmq", "--processes 1 --isolation process -B")],
)
def test_worker_starts_if_the_project_names_a_broker(broker, flags, launcher, tmp_path, request):
    url = request.getfixturevalue(f"{broker}_url")
    backend = request.getfixturevalue("redis_url")
    files = {"proj.py": load_program("celery_versions/project")}
    environ = {"BROKER": url, "BACKEND": backend}
    worker = Worker(tmp_path, app="proj", files=files, environ=environ, launcher=launcher, arguments=flags.split())
    with worker, Celery(broker=url, backend=backend, set_as_current=False) as client:
        assert client.send_task("proj.add", (1, 2)).get(TIMEOUT) == 3
        assert worker.stop() == 0
    assert "Traceback" not in worker.output


@pytest.mark.full
def test_embedded_broker_asks_for_a_directory(launcher, tmp_path):
    files = {"shop.py": "from greenworker import App\napp = App('shop')"}
    worker = Worker(tmp_path, app="shop", files=files, launcher=launcher)
    worker.launch()
    assert worker.wait(TIMEOUT) == 78
    assert "no home; set [worker] state_directory" in worker.output


@pytest.mark.full
@pytest.mark.parametrize("variable", ["HOME", "STATE_DIRECTORY"])
def test_worker_starts_with_a_directory_that_it_may_not_enter(variable, launcher, tmp_path, redis_url):
    forbidden = tmp_path / "root"
    forbidden.mkdir(mode=0)
    directory = forbidden if variable == "HOME" else forbidden / "state"
    files = {"proj.py": load_program("celery_versions/project")}
    environ = {"BROKER": redis_url, "BACKEND": redis_url}
    worker = Worker(tmp_path, app="proj", files=files, environ=environ, launcher=[*launcher, f"{variable}={directory}"])
    with worker, Celery(broker=redis_url, backend=redis_url, set_as_current=False) as client:
        assert client.send_task("proj.add", (1, 2)).get(TIMEOUT) == 3
        assert worker.stop() == 0
    assert "Traceback" not in worker.output
    assert (str(forbidden) in worker.output) == (variable != "HOME")
