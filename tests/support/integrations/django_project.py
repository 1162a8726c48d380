"""The database and the environment of the project in ``projects/with_django``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from greenworker.settings.worker import WorkerSettings
from tests.conftest import skip_or_fail
from tests.support.servers import postgres as postgres_support
from tests.support.servers.postgres import RESERVED, Postgres
from tests.support.worker import REPOSITORY

DJANGO = REPOSITORY / "tests/support/projects/with_django"
CONNECTIONS = 100 - RESERVED  # PostgreSQL's default
SHARED = WorkerSettings().database_connections
SHARING = {"share_database_connections": "yes"}  # for [worker]
SHARING_FLAGS = ("--worker-share-database-connections", "yes")


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest) -> Iterator[Postgres]:
    skip_or_fail(request, postgres_support.missing())
    with Postgres(CONNECTIONS) as server:
        server.execute("CREATE DATABASE archive OWNER shop")
        server.execute("CREATE ROLE refused LOGIN CONNECTION LIMIT 0")
        environ = {**os.environ, **django_environ(server, "")}
        subprocess.run([sys.executable, "-m", "shop.create_tables"], env=environ, check=True, timeout=30.0)
        yield server


def django_environ(server: Postgres, url: str, driver: str = "", **database: object) -> dict[str, str]:
    """Return the project's environment. ``url`` is broker and result backend; ``database`` sets every database."""
    return {
        "PYTHONPATH": f"{DJANGO}{os.pathsep}{REPOSITORY}",
        "DJANGO_SETTINGS_MODULE": "mysite.settings",
        "DATABASE_PORT": str(server.port),
        "DATABASE_DRIVER": driver,
        "DATABASE_SETTINGS": json.dumps(database),
        "BROKER_URL": url,
        "RESULT_URL": url,
    }
