"""Tasks that keep event loops, clients and sessions for the life of their process work as they do under prefork."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.celery_compat.project_state import Project, open_client
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres
from tests.support.worker import AS_IN_PREFORK, Worker

pytestmark = pytest.mark.environment("flags")

SOURCE = load_program("prefork_habits/project")
TIMEOUT = 60.0
TASKS = 20
HABITS: list[tuple[Any, ...]] = [
    ("global_client",),
    ("nested_async",),
    ("global_loop",),
    ("global_runner",),
    ("disposed_engine", "psycopg"),
    ("disposed_engine", "unpooled"),
    ("disposed_engine", "asyncpg"),
    ("unremoved_session", "local"),
    ("unremoved_session", "ident"),
    ("local_session",),
    ("local_session_and_kept_context",),
    ("nested_sessions", 3),
    ("full_async_pool", 1),
    ("full_async_pool", 2),
    ("opposite_orders",),
    ("querying_threads",),
]
CONFIGURATIONS = [
    "prefork",
    "",
    "-c 1",
    "--thread-safe -c 1000",
    "--thread-safe -c 20",
    "--isolation process -c 2",
    "-P eventlet -c 20",
]
OpenProject = Callable[..., AbstractContextManager[Project]]


class EchoPath(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        body = self.path[1:].encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


class Site(ThreadingHTTPServer):
    request_queue_size = 100


@pytest.fixture(scope="module")
def services(postgresql_session: Postgres) -> Iterator[dict[str, str]]:
    with Site(("127.0.0.1", 0), EchoPath) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        yield {"DATABASE": postgresql_session.url(), "SITE": f"http://127.0.0.1:{site.server_port}"}
        site.shutdown()


@pytest.fixture(scope="module")
def open_project(services: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> OpenProject:
    @contextmanager
    def opened(url: str, flags: str, source: str = SOURCE, **settings: str) -> Iterator[Project]:
        folder = tmp_path_factory.mktemp("project")
        (folder / "project.py").write_text(source)
        environ = {**services, "BROKER": url}
        worker: Any
        if flags == "prefork":
            worker = CeleryWorker(folder, "project", environ, ["-c", "1"], pool="prefork")
        else:
            arguments = ["-l", "INFO", *flags.split()]
            worker = Worker(folder, app="project", ini={"worker": settings}, environ=environ, arguments=arguments)
        with open_client(url) as client, worker:
            yield Project(client, folder, worker)

    return opened


@pytest.fixture(scope="module")
def green(open_project: OpenProject, redis_module_url: str) -> Iterator[Project]:
    with open_project(redis_module_url, " ".join(["-P gevent -c 20", *AS_IN_PREFORK])) as project:
        yield project


def check_habit(project: Project, task: str, *args: Any) -> None:
    results = [project.client.send_task(task, [number, *args]) for number in range(TASKS)]
    assert [result.get(TIMEOUT, propagate=False) for result in results] == list(range(TASKS)), task


@pytest.mark.parametrize("habit", HABITS, ids=lambda habit: "-".join(map(str, habit)))
def test_no_green_task_fails(green: Project, habit: tuple[Any, ...]) -> None:
    check_habit(green, *habit)


@pytest.mark.full
@pytest.mark.parametrize("flags", CONFIGURATIONS)
def test_no_task_fails_in_any_configuration(open_project: OpenProject, redis_url: str, flags: str) -> None:
    with open_project(redis_url, flags) as project:
        for habit in HABITS:
            check_habit(project, *habit)
        assert "Traceback" not in project.worker.output


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_each_task_has_a_thread_for_sync_to_async(open_project: OpenProject, redis_url: str, pool: str) -> None:
    source = load_program("prefork_habits/async_orm")
    with open_project(redis_url, f"-P {pool} -c 8", source, database_connections="3") as project:
        for how in "run", "default":
            check_habit(project, "meet", how)
            check_habit(project, "query", how)
        wait_until(lambda: project.run("leftovers") == 0, 20.0, "the end of the threads and their connections")
        assert "Traceback" not in project.worker.output


@pytest.mark.full
@pytest.mark.parametrize("flags", ["prefork", "", "--thread-safe -c 1000", "--isolation process -c 2"])
def test_the_async_orm_works_in_any_configuration(open_project: OpenProject, redis_url: str, flags: str) -> None:
    with open_project(redis_url, flags, load_program("prefork_habits/async_orm")) as project:
        check_habit(project, "query", "run")


def check_stack(project: Project, kind: str) -> None:
    def stacks() -> str:
        return str(project.client.control.broadcast("stacks", reply=True, limit=1, timeout=TIMEOUT))

    result = project.client.send_task("hangs", [kind])
    wait_until(lambda: "in wait_for_nothing" in stacks(), 20.0, "the coroutine in the stack", stacks)
    assert "in hangs" in stacks()
    assert "in select" not in stacks()
    result.revoke(terminate=True, signal="SIGUSR1")
    assert result.get(TIMEOUT) == "interrupted"


@pytest.mark.parametrize("kind", ["run", "default"])
def test_stacks_show_the_coroutine(green: Project, kind: str) -> None:
    check_stack(green, kind)


@pytest.mark.full
def test_stacks_show_the_coroutine_in_a_child(open_project: OpenProject, redis_url: str) -> None:
    with open_project(redis_url, "--isolation process -c 1") as project:
        check_stack(project, "run")


def test_green_tasks_start_with_a_fresh_context(green: Project) -> None:
    assert [green.run("count_runs") for _ in range(3)] == [[1, 1]] * 3


@pytest.mark.full
@pytest.mark.parametrize("flags", ["--isolation process -c 1", pytest.param("prefork", marks=pytest.mark.full)])
def test_a_child_keeps_its_context(open_project: OpenProject, redis_url: str, flags: str) -> None:
    with open_project(redis_url, flags) as project:
        assert [project.run("count_runs") for _ in range(3)] == [[1, 1], [2, 2], [3, 3]]


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "eventlet", "threads", "solo"])
def test_keep_context_keeps_it_for_each_slot(open_project: OpenProject, redis_url: str, pool: str) -> None:
    with open_project(redis_url, f"-P {pool} -c 1", keep_context="yes") as project:
        assert [project.run("count_runs") for _ in range(3)] == [[1, 1], [2, 2], [3, 3]]
