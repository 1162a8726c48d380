"""A project that names its pool keeps what that pool gives it in Celery: its order of tasks, and its limits."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.celery_compat.celery_versions import install
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.greenproc import green_pools
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing
from tests.support.worker import REPOSITORY, Worker, run

pytestmark = pytest.mark.full

CELERY, OURS = "celery", "greenworker"
HTTPX_LIMIT = 100


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest) -> Iterator[Postgres]:
    skip_or_fail(request, missing())
    with Postgres(100) as server:
        server.execute("CREATE TABLE counter AS SELECT 0 AS number; GRANT ALL ON counter TO shop")
        yield server


class Project:
    def __init__(self, folder: Path, server: Postgres, url: str, client: Celery) -> None:
        self.folder = folder
        self.client = client
        self.environ = {"BROKER": url, "DATABASE": server.url(), "PYTHONPATH": f"{folder}{os.pathsep}{REPOSITORY}"}
        for name in "project", "packages":
            (folder / f"{name}.py").write_text(load_program(f"named_pool/{name}"))

    def worker(self, kind: str, pool: str, *flags: str) -> CeleryWorker | Worker:
        if kind == CELERY:
            return CeleryWorker(self.folder, "project", self.environ, flags, pool=pool)
        return Worker(self.folder, app="project", environ=self.environ, arguments=["-P", pool, *flags])

    def send(self, task: str, calls: list[tuple[Any, ...]]) -> list[Any]:
        return [self.client.send_task(f"project.{task}", args) for args in calls]

    def run(self, task: str) -> Any:
        return self.client.send_task(task).get(timeout=60)


def outcomes(results: list[Any]) -> list[Any]:
    return [result.get(timeout=90, propagate=False) for result in results]


@pytest.fixture
def project(tmp_path: Path, server: Postgres, redis_url: str) -> Iterator[Project]:
    server.execute("UPDATE counter SET number = 0")
    with celery_client(redis_url, redis_url, broker_pool_limit=3) as client:  # a broadcast takes two
        yield Project(tmp_path, server, redis_url, client)


@green_pools
def test_tasks_switch_where_they_do_in_celery(project: Project, pool: str) -> None:
    seen = []
    for kind in CELERY, OURS:
        with project.worker(kind, pool, "-c", "4"):
            seen.append({**project.run("project.switches"), **project.run("project.surroundings")})
    assert seen[1] == seen[0]


@green_pools
def test_thread_safe_lets_all_waits_overlap(project: Project, pool: str) -> None:
    with project.worker(OURS, pool, "-c", "4", "--thread-safe"):
        switches = project.run("project.switches")
    assert switches == dict.fromkeys(switches, True)


@pytest.mark.parametrize("pool", ["gevent", "eventlet", "threads"])
def test_tasks_do_not_get_the_context_from_startup(project: Project, pool: str) -> None:
    for kind in CELERY, OURS:
        with project.worker(kind, pool):
            assert project.run("project.rounded") == "1.24"


@pytest.mark.packages
@pytest.mark.parametrize("init_gevent", ["", "yes"])
def test_grpc_and_uvloop_switch_as_in_celery(project: Project, init_gevent: str) -> None:
    project.environ["PYTHONPATH"] += os.pathsep + str(install("grpcio-uvloop", ["grpcio", "uvloop"], timeout=300.0))
    project.environ["INIT_GEVENT"] = init_gevent
    for kind in CELERY, OURS:
        with project.worker(kind, "gevent", "--include", "packages"):
            assert project.run("packages.switches") == {"grpc": bool(init_gevent), "uvloop": False}


@pytest.mark.parametrize("kind", [CELERY, OURS])
def test_no_update_is_lost_with_psycopg2(project: Project, server: Postgres, kind: str) -> None:
    results = project.send("add_one", [()] * 200)
    with project.worker(kind, "gevent", "-c", "100"):
        assert outcomes(results) == [None] * 200
    assert server.execute("SELECT number FROM counter") == [(200,)]


@pytest.mark.parametrize("kind", [CELERY, OURS])
def test_a_forgotten_transaction_does_not_block_the_next_task(project: Project, kind: str) -> None:
    with project.worker(kind, "gevent", "-c", "1"):
        for way in "return", "thread-local":
            assert outcomes(project.send("leave_locked", [(way,)] * 3)) == [None] * 3, way


def test_a_failed_task_does_not_keep_its_locks(project: Project, server: Postgres) -> None:
    with project.worker(OURS, "gevent", "-c", "1"):
        assert outcomes(project.send("leave_locked", [("session",)] * 3)) == [None] * 3
        assert isinstance(outcomes(project.send("leave_locked", [("failure",)]))[0], LookupError)
        wait_until(lambda: not server.execute("SELECT 1 FROM pg_stat_activity WHERE state = 'idle in transaction'"))


@pytest.mark.full
def test_a_task_pays_for_no_turns_no_false_leaks_and_few_timings(project: Project) -> None:
    with project.worker(OURS, "gevent", "-c", "4"):
        assert project.run("project.wrappers") == {"files": ["hooks.py", "queries.py"], "driver": "psycopg2.extensions"}
        (borrower,) = project.send("borrow", [()])
        project.run("project.open_for_others")
        project.run("project.end_borrowing")
        assert outcomes([borrower]) == [[]]

        are_traced = [project.run("project.switch_often") for _ in range(10)]
        assert are_traced[0]
        assert sum(are_traced) <= 3

        def costs() -> dict[str, float]:
            (reply,) = project.client.control.broadcast("task_costs", reply=True, limit=1, timeout=20)[0].values()
            return reply["tasks"]["project.switch_often"]

        wait_until(lambda: costs()["runs"] == 10)
        assert costs()["queries"] == 10
        assert costs()["database"] > 0.05


def test_a_wait_for_the_server_lets_no_task_between_two_transactions(project: Project, server: Postgres) -> None:
    results = project.send("add_one_in_two_transactions", [(True,), (True,), (False,)] * 100)
    with project.worker(OURS, "gevent", "-c", "200"):
        assert outcomes(results) == [None] * 300
    assert server.execute("SELECT number FROM counter") == [(100,)]


def test_the_doctor_says_what_thread_safe_would_gain(project: Project) -> None:
    with project.worker(OURS, "gevent"):
        report = run(project.folder, "doctor", "-b", project.environ["BROKER"]).stdout
    assert "No other task runs during a call of psycopg2, as in Celery's pool" in " ".join(report.split())
    assert "--thread-safe lets other tasks run" in " ".join(report.split())


class Service(ThreadingHTTPServer):
    """Holds all calls until ``released``, and refuses those beyond httpx's default limit."""

    request_queue_size = 1_000

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ServiceHandler)
        self.calls: list[None] = []
        self.released = threading.Event()


class ServiceHandler(BaseHTTPRequestHandler):
    server: Service

    def do_GET(self) -> None:
        self.server.calls.append(None)
        is_refused = len(self.server.calls) > HTTPX_LIMIT and not self.server.released.is_set()
        self.server.released.wait(60)
        self.send_response(503 if is_refused else 200)
        self.end_headers()

    def log_message(self, *args: Any) -> None:
        pass


@contextmanager
def serving() -> Iterator[Service]:
    with Service() as service:
        threading.Thread(target=service.serve_forever, daemon=True).start()
        try:
            yield service
        finally:
            service.released.set()
            service.shutdown()


@pytest.mark.parametrize(
    ("kind", "flags", "library"),
    [
        (CELERY, "gevent", "httpx"),
        (OURS, "gevent", "httpx"),
        (OURS, "gevent --worker-reuse-connections", "httpx"),
        (OURS, "eventlet --thread-safe", "httpx2"),
    ],
)
def test_a_global_httpx_client_keeps_its_limit(project: Project, kind: str, flags: str, library: str) -> None:
    def running() -> int:
        return len(list(project.folder.glob("calling-*")))

    # With reuse_connections, the worker sees that calls wait for the client, and then starts no more tasks.
    started = HTTPX_LIMIT + 1 if "reuse" in flags else 150
    with serving() as service, project.worker(kind, *flags.split(), "-c", "200"):
        results = project.send("call", [(library, f"http://127.0.0.1:{service.server_port}/")] * 150)
        wait_until(lambda: len(service.calls) >= HTTPX_LIMIT and running() >= started, timeout=40)
        service.released.set()
        assert outcomes(results) == [200] * 150


@pytest.mark.every_environment
@pytest.mark.parametrize("pool", ["gevent", "eventlet", "threads"])
def test_tasks_wait_if_sqlalchemys_pool_is_larger_than_the_server(project: Project, pool: str) -> None:
    results = project.send("upload", [()] * 120)
    with project.worker(OURS, pool, "-c", "200"):
        assert outcomes(results) == [1] * 120


def test_sqlalchemys_pools_keep_their_size(project: Project) -> None:
    with project.worker(OURS, "gevent", "-c", "50"):
        nested = outcomes(project.send("hold", [("small_engine", True)] * 12))
        plain = outcomes(project.send("hold", [("default_engine", False)] * 50))
    assert max(nested) <= 4 + 2  # one ends a deadlock, and the server may still list the previous one
    assert max(plain) <= 4 + 15
