"""A Celery or Django outside the tested versions gets a fallback or one clear line, never a traceback."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.worker import REPOSITORY, Worker

PROJECT = load_program("celery_versions/project")
NEWER = "import celery\ncelery.VERSION, celery.__version__ = (5, 99, 0), '5.99.0'\n"
USES_DJANGO = "import django.conf, django.db\ndjango.conf.settings.configure()\n"
REPORT = """
@app.task(bind=True)
def parts(self):
    return [self.__trace__.__module__, type(self.backend).__module__]
"""
CLIENT = "from proj import parts\nprint(*parts.delay().get(timeout=30))\n" + load_program("celery_versions/client")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        pytest.param(NEWER, "Celery 5.99.0 is newer than the tested versions (5.6 to 5.7)", id="newer"),
        pytest.param(
            "import celery.app.trace, celery.utils.threads\ndel celery.utils.threads._LocalStack\n",
            "lacks celery.utils.threads:_LocalStack",
            id="private name",
            marks=pytest.mark.full,
        ),
    ],
)
@pytest.mark.parametrize("isolation", ["green", pytest.param("process", marks=pytest.mark.full)])
def test_tasks_use_celerys_own_tracer_and_backend(
    change: str, reason: str, isolation: str, tmp_path: Path, redis_url: str
) -> None:
    environ = {"PYTHONPATH": f"{tmp_path}:{REPOSITORY}", "BROKER": redis_url, "BACKEND": redis_url}
    files, ini = {"proj.py": change + PROJECT + REPORT}, {"task": {"isolation": isolation}}
    with Worker(tmp_path, app="proj", files=files, ini=ini, environ=environ, start_timeout=40) as worker:
        client = [sys.executable, "-c", CLIENT]
        done = subprocess.run(client, env=os.environ | environ, capture_output=True, text=True, timeout=50, check=False)
        assert worker.stop() == 0
    assert f"{reason}, so tasks use Celery's own tracer and result backend" in worker.output
    assert done.returncode == 0, done.stderr
    parts, _, *answers = done.stdout.splitlines()
    assert parts == "celery.app.trace celery.backends.redis"
    assert answers[:5] == ["6", "12", "2", "TimeLimitExceeded", "NotRegistered"]


@pytest.mark.quick_cases("import")
@pytest.mark.parametrize(
    ("packages", "change", "expected"),
    [
        pytest.param(
            [],
            "import celery.worker.request\ndel celery.worker.request.Request._announce_revoked\n",
            "Request._announce_revoked): upgrade greenworker, or pip install 'celery<5.7.",
            id="private name",
        ),
        pytest.param(
            [],
            "import celery.worker.strategy\ndel celery.worker.strategy.hybrid_to_proto2\n",
            " lacks what greenworker needs (cannot import name 'hybrid_to_proto2'",
            id="import",
        ),
        pytest.param(
            ["celery==5.5.3", "kombu==5.5.4"],
            "",
            "expected Celery 5.6 to 5.7, got 5.5.3: pip install",
            id="Celery 5.5",
            marks=pytest.mark.packages,
        ),
        pytest.param(
            ["django==4.0.10"],
            USES_DJANGO,
            "expected Django 4.1 or later, got 4.0.10",
            id="Django 4.0",
            marks=pytest.mark.packages,
        ),
    ],
)
def test_worker_refuses_to_start_with_a_one_line_error(
    packages: list[str], change: str, expected: str, tmp_path: Path
) -> None:
    folders = [install(packages[0].replace("==", "-"), ["--no-deps", *packages])] if packages else []
    path = os.pathsep.join(map(str, [*folders, tmp_path, REPOSITORY]))
    environ = {"PYTHONPATH": path, "BROKER": "memory://", "BACKEND": "cache+memory://"}
    worker = Worker(tmp_path, app="proj", files={"proj.py": change + PROJECT}, environ=environ)
    worker.launch()
    assert worker.wait(50) == 78, worker.output
    (line,) = worker.output.splitlines()
    assert expected in line
