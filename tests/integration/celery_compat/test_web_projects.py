"""Django and Flask projects run unchanged, and a thousand tasks share the few connections that a database allows."""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
import pytest
from celery import Celery
from celery.result import ResultSet

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.integrations.django_project import SHARED, SHARING_FLAGS, django_environ, server
from tests.support.programs import load_program
from tests.support.scene import OpenScene
from tests.support.servers.postgres import Postgres
from tests.support.worker import REPOSITORY, Worker, imported_ini

__all__ = ["server"]

FLASK = REPOSITORY / "tests/support/projects/with_flask"


def make_worker(
    folder: Path, app: str | None, slots: int, environ: Mapping[str, str], arguments: Sequence[str] = ()
) -> Worker:
    arguments = [*arguments, "--isolation", "green", "-c", str(slots)]  # flags override an imported INI file
    return Worker(folder, app=app, ini={"log": {"level": "WARNING"}}, environ=environ, arguments=arguments)


def most_connections(worker: Worker, server: Postgres, results: ResultSet) -> int:
    """Wait for the results, and return the worker's peak number of database connections over 40 samples."""
    process, most = psutil.Process(worker.pid), 0
    for result in results.results[:: len(results) // 40]:
        result.get(timeout=300.0)
        sockets = process.net_connections("tcp4")
        most = max(most, sum(bool(socket.raddr) and socket.raddr.port == server.port for socket in sockets))
    return most


def send(client: Celery, name: str, count: int, **options: object) -> ResultSet:
    return ResultSet([client.send_task(name, (number,), options) for number in range(count)], app=client)


@pytest.mark.full
@pytest.mark.parametrize(
    ("count", "database"),
    [
        pytest.param(2_000, {}, id="psycopg"),
        pytest.param(200, {"CONN_MAX_AGE": 600}, id="persistent"),
        pytest.param(200, {"OPTIONS": {"pool": True}}, id="pool"),
        pytest.param(200, {"driver": "psycopg2"}, id="psycopg2"),
    ],
)
@pytest.mark.timeout(400)
def test_django_tasks_share_connections(
    count: int, database: dict[str, Any], server: Postgres, redis_url: str, tmp_path: Path
) -> None:
    """Each task uses the ORM, waits for a page, and uses the ORM again. There are more tasks than connections.

    Earlier tasks leave transactions open, which are rolled back and hold no connection. Another hits its time limit
    during a query, and continues. The worker gets the app, broker and result backend from an INI file generated from
    the project's settings.
    """
    server.execute("TRUNCATE shop_order")
    client = celery_client(redis_url, redis_url)
    imported = imported_ini(tmp_path, "mysite", django_environ(server, redis_url, **database))
    environ = django_environ(server, "redis://nowhere", **database)
    with make_worker(tmp_path, None, min(count, 1_000), environ, ["-C", str(imported), *SHARING_FLAGS]) as worker:
        assert send(client, "shop.tasks.forget_transaction", 2 * SHARED).join(timeout=40.0) == [1] * 2 * SHARED
        seconds = 2 if "driver" in database else 60  # as in prefork, psycopg2 finishes its query first
        assert client.send_task("shop.tasks.count_slowly", (seconds,), soft_time_limit=0.5).get(timeout=20.0) == 0
        results = send(client, "shop.tasks.place_order", count, page=0.2)
        assert 0 < most_connections(worker, server, results) <= SHARED
        assert results.join(timeout=300.0) == list(range(count))
    assert server.execute("SELECT count(*) FROM shop_order") == [(count,)]


@pytest.mark.parametrize(
    ("pool", "database"),
    [
        pytest.param("gevent", {}, id="psycopg"),
        pytest.param("gevent", {"driver": "psycopg2"}, id="psycopg2", marks=pytest.mark.full),
        pytest.param("gevent", {"OPTIONS": {"pool": {"min_size": 2}}}, id="own-pool", marks=pytest.mark.full),
        pytest.param("eventlet", {}, id="eventlet", marks=pytest.mark.full),
    ],
)
def test_django_connection_pool(pool: str, database: dict[str, Any], server: Postgres) -> None:
    """The scenarios are in tests/support/projects/django_scenes.py."""
    scenes = subprocess.run(
        [sys.executable, REPOSITORY / "tests/support/projects/django_scenes.py", pool],
        env={**os.environ, **django_environ(server, "memory://", **database), "RESULT_URL": "cache+memory://"},
        stdout=subprocess.PIPE,
        check=True,
        timeout=100.0,
    )
    assert {name: wrong for name, wrong in json.loads(scenes.stdout).items() if wrong} == {}


@pytest.mark.full
@pytest.mark.parametrize("app", ["make_celery", "celery_worker"])
def test_flask_tasks_have_sessions_of_their_own(
    app: str, request: pytest.FixtureRequest, server: Postgres, redis_url: str, tmp_path: Path
) -> None:
    """A hundred tasks share the five connections of SQLAlchemy's pool. Uncommitted changes are rolled back."""
    missing = importlib.util.find_spec("flask_sqlalchemy") is None
    skip_or_fail(request, "no Flask-SQLAlchemy here (pip install flask-sqlalchemy)" if missing else None)
    server.execute("DROP TABLE IF EXISTS item")
    environ = {
        "PYTHONPATH": f"{FLASK}{os.pathsep}{REPOSITORY}",
        "DATABASE_URL": server.url("postgresql+psycopg"),
        "BROKER_URL": redis_url,
        "RESULT_URL": redis_url,
    }
    client = celery_client(redis_url, redis_url)
    with make_worker(tmp_path, app, 100, environ):
        assert client.send_task("store.tasks.create_tables").get(timeout=20.0) == "store"
        results = send(client, "store.tasks.add_item", 100)
        assert results.join(timeout=40.0) == [[number] for number in range(100)]
    assert server.execute("SELECT count(*) FROM item") == [(50,)]


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_flask_receivers_have_the_pushed_context(open_scene: OpenScene, server: Postgres, isolation: str) -> None:
    scene = open_scene("redis", results="redis")
    (scene.folder / "receivers.py").write_text(load_program("libraries/flask_receivers"))
    environ = {
        "PYTHONPATH": os.pathsep.join(map(str, (FLASK, scene.folder, REPOSITORY))),
        "DATABASE_URL": server.url("postgresql+psycopg"),
        "BROKER_URL": scene.url,
        "RESULT_URL": scene.results_url,
    }
    arguments = ["-I", "receivers", "--isolation", isolation, "-c", "4"]
    with scene.worker(app="celery_worker", arguments=arguments, environ=environ) as worker:
        places = [scene.outcome(each) for each in scene.send("receivers.wait", count=30)]
        assert worker.stop() == 0
    assert "Traceback" not in worker.output
    assert len(scene.ids("before")) == len(scene.ids("after")) == len(places)
    assert len(scene.ids("late")) == places.count(worker.pid) == (30 if isolation == "green" else 0)
