"""The packages that wrap Django's connection, cursor or backend have the same effects in 50 tasks as under prefork."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.celery_compat.celery_versions import install
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing
from tests.support.worker import REPOSITORY, Worker

TASKS = 50
TIMEOUT = 120.0
REQUIREMENTS = (
    *("django-dbconn-retry==0.3.*", "django-prometheus==2.5.*", "prometheus-client", "django-cachalot==2.9.*"),
    *("django-cacheops==7.2.*", "funcy", "django-pgtrigger==4.17.*", "django-pghistory==3.9.*", "django-pglock==1.8.*"),
    *("django-pgactivity", "django-multitenant==4.1.*", "django-silk==5.6.*", "gprof2dot"),
)
NUMBERS = range(TASKS)
# By package: what task number n returns, and the rows of ``Item`` afterwards
EXPECTED: dict[str, tuple[Any, list[list[int]]]] = {
    "django_dbconn_retry": (lambda n: 1, [[n, n] for n in NUMBERS]),
    "django_prometheus": (lambda n: 1, [[n, n] for n in NUMBERS]),
    "cachalot": (lambda n: [1, 2, 1, 1, n + 10], [[n, n + 10] for n in NUMBERS]),
    "cacheops": (lambda n: [1, 2, 1, 1, n + 10], [[n, n + 10] for n in NUMBERS]),
    "pgtrigger": (lambda n: "protected" if n % 2 else "deleted", [[n, n] for n in NUMBERS if n % 2]),
    "pghistory": (lambda n: [[0, None], [-1, {"task": n}], [n + 1, None]], [[n, n + 1] for n in NUMBERS]),
    "pglock": (lambda n: [f"{n + 1}s", "0"], [[-1, TASKS]]),
    "django_multitenant": (lambda n: [[n + 1, n]], []),
    "silk": (lambda n: [str(n)] * 2, []),
    "postgis": (lambda n: [x for x in (n - 1, n, n + 1) if x in NUMBERS], []),
}

pytestmark = [pytest.mark.packages, pytest.mark.timeout(600)]


def make_project(folder: Path, url: str, server: Postgres, package: str) -> dict[str, str]:
    """Write the project, create its tables, and return its environment."""
    packages = install("django-packages", ["--no-deps", *REQUIREMENTS], timeout=300.0)
    for name in "store", "metrics":
        (folder / name).mkdir()
    (folder / "project.py").write_text(load_program("django_packages/project"))
    (folder / "store/models.py").write_text(load_program("django_packages/models"))
    (folder / "store/__init__.py").touch()
    environ = {
        "PYTHONPATH": os.pathsep.join(map(str, [folder, packages, REPOSITORY])),
        "PACKAGE": package,
        "TASKS": str(TASKS),
        "BROKER": url,
        "DATABASE_PORT": str(server.port),
    }
    subprocess.run([sys.executable, "project.py"], cwd=folder, env=os.environ | environ, check=True, timeout=TIMEOUT)
    return {**environ, "PROMETHEUS_MULTIPROC_DIR": str(folder / "metrics")}


@pytest.mark.parametrize("pool", ["prefork", "green"])
@pytest.mark.parametrize("package", EXPECTED)
def test_effects(request: pytest.FixtureRequest, tmp_path: Path, redis_url: str, package: str, pool: str) -> None:
    """The tasks wait for each other. A green worker has only 20 connections for them, so they have to share."""
    skip_or_fail(request, missing())
    with Postgres(3 * TASKS) as server, celery_client(redis_url, redis_url) as client:
        if package == "postgis" and not server.execute("SELECT 1 FROM pg_available_extensions WHERE name = 'postgis'"):
            pytest.skip("no PostGIS here (apt-get install postgresql-postgis)")
        environ = make_project(tmp_path, redis_url, server, package)
        arguments = ["-c", str(TASKS)]
        if pool == "prefork":
            worker = CeleryWorker(tmp_path, "project", environ, arguments, pool="prefork", start_timeout=TIMEOUT)
        else:
            ini = {
                "worker": {"database_connections": 20, "share_database_connections": "yes"},
                "task": {"isolation": "green"},
            }
            worker = Worker(tmp_path, app="project", ini=ini, environ=environ, arguments=arguments)
        with worker:
            results = [client.send_task("work", [number]) for number in NUMBERS]
            returned = [result.get(timeout=TIMEOUT) for result in results]
            rows, metrics = client.send_task("effects").get(timeout=TIMEOUT)
    expected_return, expected_rows = EXPECTED[package]
    assert returned == [expected_return(number) for number in NUMBERS]
    assert rows == expected_rows
    assert metrics == ([TASKS, True] if package == "django_prometheus" else None)
