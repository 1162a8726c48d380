"""Django's own tests of its database layer pass inside a green task, if they pass inside a task of prefork."""

from __future__ import annotations

import fcntl
import functools
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import django
import pytest

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing
from tests.support.worker import REPOSITORY, Worker

TIMEOUT = 600.0
LABELS = (
    "transactions transaction_hooks backends select_for_update db_utils multiple_database queries "
    "async get_or_create raw_query delete_regress test_utils"
)
# By share_database_connections: the tests that may fail in a green task, and why
WITH_SHARING = {
    "backends.postgresql.tests.Tests.test_connect_pool": (
        "A session whose driver's object a task has used is closed, and Django's pool replaces it."
    ),
    "backends.tests.BackendTestCase.test_is_usable_after_database_disconnects": (
        "It imitates a lost connection with the private _close, which returns the session to the pool."
    ),
    "test_utils.tests.AssertNumQueriesUponConnectionTests.test_ignores_connection_configuration_queries": (
        "Its mock in the base class calls one object's bound method, which recurses with any subclass's override."
    ),
}
KNOWN = {
    "no": {},
    "yes": WITH_SHARING,
    "always": {
        **WITH_SHARING,
        "backends.postgresql.tests.Tests.test_connect_and_rollback": (
            "It leaves a time zone in its session, which the setting promises that no task does."
        ),
        "backends.tests.ConnectionCreatedSignalTest.test_signal": (
            "As documented, connection_created is sent only once for each session."
        ),
    },
}

pytestmark = [pytest.mark.packages, pytest.mark.timeout(3 * TIMEOUT)]

Outcomes = tuple[list[str], dict[str, str]]


@functools.cache
def download_tests() -> Path:
    """Return the folder with the tests of the installed Django, which only its sdist has."""
    folder = REPOSITORY / ".venv" / f"django-sdist-{django.__version__}"
    folder.mkdir(exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "made").exists():
            pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "django"]
            subprocess.run([*pip, f"django=={django.__version__}"], cwd=folder, check=True, timeout=TIMEOUT)
            (archive,) = folder.glob("*.tar.gz")
            extract = ["tar", "-xf", archive, "--strip-components=1", "--wildcards", "*/tests"]
            subprocess.run(extract, cwd=folder, check=True, timeout=TIMEOUT)
            (folder / "made").touch()
    return folder / "tests"


def run_suite(folder: Path, url: str, driver: str, sharing: str | None) -> Outcomes:
    """Run the tests with this ``share_database_connections``, or in prefork if that is None."""
    (folder / "project.py").write_text(load_program("django_suite/project"))
    with Postgres(50) as server, celery_client(url, url) as client:
        environ = {
            "PYTHONPATH": os.pathsep.join(map(str, [folder, download_tests(), REPOSITORY])),
            "BROKER": url,
            "DATABASE_PORT": str(server.port),
            "DATABASE_DRIVER": driver,
            "LABELS": LABELS,
            "TMPDIR": str(folder),
        }
        if sharing is None:
            worker = CeleryWorker(folder, "project", environ, ["-c", "1"], pool="prefork")
        else:
            ini = {"worker": {"share_database_connections": sharing}}
            worker = Worker(folder, app="project", ini=ini, environ=environ, arguments=["--isolation", "green"])
        with worker:
            return client.send_task("run_tests").get(timeout=TIMEOUT)


@pytest.fixture(scope="module")
def in_prefork(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, redis_module_url: str
) -> Callable[[str], Outcomes]:
    skip_or_fail(request, missing())
    return functools.cache(lambda driver: run_suite(tmp_path_factory.mktemp("prefork"), redis_module_url, driver, None))


@pytest.mark.parametrize(
    ("driver", "sharing"), [("psycopg", "yes"), ("psycopg", "always"), ("psycopg", "no"), ("psycopg2", "yes")]
)
def test_what_passes_in_prefork_passes_in_a_green_task(
    in_prefork: Callable[[str], Outcomes], tmp_path: Path, redis_url: str, driver: str, sharing: str
) -> None:
    expected, failed_in_prefork = in_prefork(driver)
    passed, failed = run_suite(tmp_path, redis_url, driver, sharing)
    print(f"prefork: {len(expected)} passed, failed: {sorted(failed_in_prefork)}; green: {len(passed)} passed")
    assert len(expected) > 1000
    differences = sorted(set(expected) - set(passed) - KNOWN[sharing].keys())
    assert not differences, "\n".join(f"{test}\n{failed.get(test, 'did not run')}" for test in differences)
