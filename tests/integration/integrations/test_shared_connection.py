"""A connection that makes tasks take turns is reported, and none of them sees the transaction of another."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
from celery import Celery

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing
from tests.support.servers.proxy import Proxy
from tests.support.worker import Worker

LOGGED = "keeps other tasks waiting for a database connection"
FILES = {"project.py": load_program("shared_connection/project")}

Start = Callable[..., tuple[Worker, Celery]]


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest) -> Iterator[Postgres]:
    skip_or_fail(request, missing())
    with Postgres(60) as server:
        server.execute("SET ROLE shop; CREATE TABLE notes (number int)")
        yield server


@pytest.fixture
def start(server: Postgres, redis_url: str, tmp_path: Path) -> Iterator[Start]:
    def start(driver: str, *arguments: str, open_at: str = "worker_process_init") -> tuple[Worker, Celery]:
        database = "notes.db" if driver == "sqlite3" else server.url()
        environ = {"BROKER": redis_url, "DRIVER": driver, "DATABASE": database, "OPEN_AT": open_at}
        worker = Worker(tmp_path, app="project", ini=BEGIN_GREEN, files=FILES, environ=environ, arguments=arguments)
        return stack.enter_context(worker), stack.enter_context(celery_client(redis_url, redis_url))

    with closing(sqlite3.connect(tmp_path / "notes.db")) as file:
        file.execute("CREATE TABLE notes (number)")
    with ExitStack() as stack:
        yield start


def pids(client: Celery, calls: list[tuple[Any, ...]]) -> list[int]:
    """Run the calls, each a task's name and its arguments, and return the process of each."""
    results = [client.send_task(name, args) for name, *args in calls]
    return [result.get(timeout=60) for result in results]


@pytest.mark.environment("driver")
@pytest.mark.parametrize(
    ("driver", "commits"),
    [
        ("psycopg2", True),
        pytest.param("psycopg", True, marks=pytest.mark.full),
        pytest.param("psycopg2", False, marks=pytest.mark.full),
    ],
)
def test_tasks_that_wait_inside_their_transactions_are_reported(start: Start, driver: str, commits: bool) -> None:
    worker, client = start(driver, "-c", "2")
    pids(client, [("work", 0.2, 0, commits)] * 10)
    worker.wait_for_line(LOGGED)


@pytest.mark.full
def test_only_the_name_that_holds_the_connection_is_reported(start: Start) -> None:
    worker, client = start("psycopg2", "-c", "8")
    pids(client, [("work", 0.2), ("other", 0, 0.1)] * 15)
    assert "Task work[" in worker.wait_for_line(LOGGED)
    assert worker.output.count(LOGGED) == 1


@pytest.mark.full
@pytest.mark.parametrize(
    "calls",
    [[("work", 0)] * 1000, [("work", 2), *[("work", 0)] * 100]],
    ids=["short transactions", "one slow transaction"],
)
def test_a_harmless_wait_is_not_reported(start: Start, calls: list[tuple[Any, ...]]) -> None:
    worker, client = start("psycopg2", "-c", "8")
    pids(client, calls)
    assert LOGGED not in worker.output


@pytest.mark.full
@pytest.mark.parametrize(
    ("driver", "open_at", "outside", "slots"),
    [
        pytest.param("psycopg2", "worker_process_init", 1, "100", id="held for a small part of each run"),
        pytest.param("psycopg2", "import", 0, "8", id="opened at import"),
        pytest.param("sqlite3", "worker_process_init", 0, "8", id="sqlite3"),
    ],
)
def test_the_wait_is_logged_once(start: Start, driver: str, open_at: str, outside: float, slots: str) -> None:
    worker, client = start(driver, "-c", slots, open_at=open_at)
    assert set(pids(client, [("work", 0.05, outside)] * 100)) == {worker.pid}
    worker.wait_for_line(LOGGED)
    assert worker.output.count(LOGGED) == 1


@pytest.mark.full
def test_tasks_share_a_session_as_in_celerys_gevent_pool(server: Postgres, redis_url: str, tmp_path: Path) -> None:
    files = {"project.py": load_program("shared_connection/global_session")}
    environ = {"BROKER": redis_url, "DATABASE": server.url()}
    worker = Worker(tmp_path, app="project", files=files, environ=environ, arguments=("-P", "gevent", "-c", "8"))
    with worker, celery_client(redis_url, redis_url) as client:
        for result in [client.send_task("project.meets", [8]) for _ in range(8)]:
            result.get(timeout=30)


@pytest.mark.full
def test_connections_that_tasks_drop_are_collected_as_soon_as_in_celery(redis_url: str, tmp_path: Path) -> None:
    files = {"project.py": load_program("shared_connection/litter")}
    worker = Worker(tmp_path, app="project", files=files, environ={"BROKER": redis_url}, arguments=("-P", "gevent"))
    with worker, celery_client(redis_url, redis_url) as client:
        assert client.send_task("project.peak_pools").get(timeout=30) < 50


@pytest.mark.parametrize(
    ("driver", "kind", "arguments"),
    [
        ("psycopg2", "signal", []),
        pytest.param("psycopg", "celery", [], marks=pytest.mark.full),
        pytest.param("session", "signal", [], marks=pytest.mark.full),
        pytest.param("core", "signal", [], marks=pytest.mark.full),
        pytest.param("sqlite3", "celery", [], marks=pytest.mark.full),
        pytest.param("psycopg2", "app", ["-P", "eventlet"], marks=pytest.mark.full),
        pytest.param("psycopg2", "celery", ["--isolation", "process"], marks=pytest.mark.full),
    ],
)
def test_nobody_commits_what_a_stopped_task_has_left_open(server, open_scene, driver, kind, arguments):
    scene = open_scene("redis", results="redis", app="stopped")
    (scene.folder / "stopped.py").write_text(load_program("shared_connection/stopped"))
    server.execute("DELETE FROM notes")
    with closing(sqlite3.connect(scene.folder / "notes.db")) as file:
        file.execute("CREATE TABLE notes (number)")
    environ = {"DRIVER": driver, "KIND": kind, "DATABASE": "notes.db" if driver == "sqlite3" else server.url()}
    with scene.worker(arguments=arguments, environ=environ, **BEGIN_GREEN) as worker:
        for number, (then, time_limit) in enumerate([("sleep", None), ("exit", None), ("query", 2)]):
            result = scene.call("begin", number, then, time_limit=time_limit)
            if then == "sleep":
                wait_until((scene.folder / f"inserted-{number}").exists, 30.0)
                scene.client.control.revoke(result.id, terminate=True)
            result.get(timeout=30, propagate=False)
            assert scene.run("count", number) == 0, then
    assert "cannot be rolled back" not in worker.output


@pytest.mark.full
@pytest.mark.every_environment
@pytest.mark.parametrize(
    "arguments", ["", "--thread-safe -c 1000", "--isolation green -c 8", "--isolation process -c 2"], ids=repr
)
def test_overlapping_runs_on_a_global_session_commit_whole_transactions(server, open_scene, arguments):
    scene = open_scene("redis", results="redis", app="stopped")
    (scene.folder / "stopped.py").write_text(load_program("shared_connection/stopped"))
    server.execute("DELETE FROM notes")
    kind = "signal" if "green" in arguments else "celery"  # as in prefork, a terminated child still runs task_postrun
    options = {"arguments": arguments.split(), "environ": {"DRIVER": "session", "KIND": kind, "DATABASE": server.url()}}

    def send(numbers):
        return [scene.call("write_pair", number, priority=number % 2 * 9) for number in numbers]

    with scene.worker(**options):
        stopped = scene.call("begin", 1000, "sleep")
        wait_until((scene.folder / "inserted-1000").exists, 30.0)
        results = send(range(1, 11))
        wait_until(lambda: any(scene.folder.glob("started-*")), 30.0)
        scene.client.control.revoke(stopped.id, terminate=True)
        stopped.get(timeout=30, propagate=False)
    results += send(range(11, 21))
    with scene.worker(**options), scene.worker("second", **options):
        for result in results + send(range(21, 41)):
            result.get(timeout=60)
    rows = server.execute("SELECT number FROM notes ORDER BY number")
    assert [number for (number,) in rows] == [*range(-40, 0), *range(1, 41)]


@pytest.mark.full
@pytest.mark.every_environment
@pytest.mark.parametrize("arguments", ["--thread-safe -c 1000", "--isolation process -c 2"], ids=repr)
def test_a_run_that_is_slow_after_its_commit_on_a_global_session_holds_up_no_other(server, open_scene, arguments):
    scene = open_scene("redis", results="redis", app="slow_customer")
    (scene.folder / "slow_customer.py").write_text(load_program("shared_connection/slow_customer"))
    server.execute("DELETE FROM notes")
    with scene.worker(arguments=arguments.split(), environ={"DATABASE": server.url()}):
        slow = scene.call("write", 1, kwargs={"calls_service": True})
        try:
            wait_until((scene.folder / "called").exists, 30.0)
            scene.call("write", 2).get(timeout=30)
        finally:
            (scene.folder / "answer").touch()
        slow.get(timeout=30)
    assert sorted(server.execute("SELECT number FROM notes")) == [(1,), (2,)]


@pytest.mark.full
@pytest.mark.every_environment
@pytest.mark.parametrize("arguments", ["--thread-safe -c 1000", "--isolation green -c 4", "-c 2"], ids=repr)
def test_a_run_keeps_its_objects_in_a_global_session_after_a_commit(server, open_scene, arguments):
    scene = open_scene("redis", results="redis", app="kept_object")
    (scene.folder / "kept_object.py").write_text(load_program("shared_connection/kept_object"))
    server.execute("DELETE FROM notes")
    with scene.worker(arguments=arguments.split(), environ={"DATABASE": server.url()}):
        for number, method in enumerate(["close", "expunge_all", "reset", "invalidate"], 1):
            result = scene.call("write", number, number % 2 == 0)
            wait_until((scene.folder / f"waiting-{number}").exists, 30.0)
            scene.run("clear", number, method)
            result.get(timeout=30)
    assert sorted(server.execute("SELECT number FROM notes")) == [(1,), (2,), (3,), (4,)]


@pytest.mark.full
@pytest.mark.parametrize("implementation", ["binary", "python"])  # the latter has the system's libpq, often before 17
def test_cancelling_on_a_frozen_server_blocks_no_other_task(server, open_scene, implementation):
    scene = open_scene("redis", results="redis", app="stopped")
    (scene.folder / "stopped.py").write_text(load_program("shared_connection/stopped"))
    sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    with Proxy(server.port) as proxy, psycopg.connect(server.url(), autocommit=True) as observer:
        database = server.url().replace(str(server.port), str(proxy.port))
        environ = {"DRIVER": "psycopg", "KIND": "celery", "DATABASE": database, "PSYCOPG_IMPL": implementation}
        earlier = set(observer.execute(sleeping))

        def is_querying():
            return bool(set(observer.execute(sleeping)) - earlier)

        with scene.worker(environ=environ, **BEGIN_GREEN) as worker:
            for is_frozen in False, True:
                wait_until(lambda: not is_querying(), 30.0)
                result = scene.call("begin", 1, "query")
                wait_until(is_querying, 30.0)
                if is_frozen:
                    proxy.freeze()
                scene.client.control.revoke(result.id, terminate=True)
            worker.wait_for_line("was terminated", count=2)
            assert scene.run("pid") == worker.pid
