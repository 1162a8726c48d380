"""As in prefork, no task sees another task's session or transaction, and none silently loses its own."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

import psycopg2
import pytest

from greenworker.base.resources import cpu_count
from tests.support.celery_compat.celery_versions import install
from tests.support.integrations.database_tasks import TENANTS, make_worker, orders, outcomes
from tests.support.integrations.django_project import SHARING, SHARING_FLAGS, server
from tests.support.integrations.held_connections import connections_of, finish, queried, start_waiting
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.servers.postgres import Postgres
from tests.support.worker import run

pytestmark = pytest.mark.quick_cases("psycopg")

__all__ = ["server"]

GREEN, CHILD = (), ("--isolation", "process")
EVENTLET = ("-P", "eventlet", "--task-enforce-time-limits", "--worker-process-signals")


class Project(NamedTuple):
    scene: Scene
    driver: str
    is_green: bool
    is_shared: bool


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(("psycopg", GREEN), id="psycopg"),
        pytest.param(("psycopg2", GREEN), id="psycopg2"),
        pytest.param(("psycopg", SHARING_FLAGS), id="psycopg-shared"),
        pytest.param(("psycopg2", SHARING_FLAGS), id="psycopg2-shared", marks=pytest.mark.full),
        pytest.param(("psycopg2", CHILD), id="psycopg2-child"),
        pytest.param(("psycopg", CHILD), id="psycopg-child", marks=pytest.mark.full),
        pytest.param(("psycopg2", EVENTLET), id="psycopg2-eventlet", marks=pytest.mark.full),
    ],
)
def project(request: pytest.FixtureRequest, open_module_scene: OpenScene, server: Postgres) -> Iterator[Project]:
    driver, arguments = request.param
    scene = open_module_scene("redis", results="redis")
    with make_worker(scene, server, *arguments, "-c", "4" if arguments == CHILD else "100", driver=driver):
        yield Project(scene, driver, arguments != CHILD, arguments == SHARING_FLAGS)


@pytest.fixture(autouse=True)
def empty_table(server: Postgres) -> None:
    server.execute("DELETE FROM shop_order")


def test_a_soft_limit_commits_the_transaction_or_raises(project: Project, server: Postgres) -> None:
    """psycopg2 finishes its query first. psycopg 3 is interrupted, and the commit fails."""
    saved = project.scene.run("save_despite_limit", soft_time_limit=2)
    assert saved == len(orders(server)) == (5 if project.driver == "psycopg2" else 0)


def test_a_soft_limit_keeps_sqlalchemys_transaction(project: Project, server: Postgres) -> None:
    assert project.scene.run("save_with_sqlalchemy", soft_time_limit=2) == len(orders(server)) == 5


def test_a_soft_limit_does_not_replace_the_session(project: Project) -> None:
    is_broken = project.driver == "psycopg" and not project.is_green  # as in prefork
    assert project.scene.run("search_path_after_limit", soft_time_limit=2) == ("error" if is_broken else "tenant")


def test_threads_do_not_deadlock_with_their_task(project: Project) -> None:
    assert project.scene.run("query_in_threads", 32) == sum(range(32))
    assert outcomes(project.scene, "wait_for_own_thread", count=30) == [1] * 30
    close = not project.is_green  # as in prefork, a child leaves the connections of exited threads to the GC
    assert outcomes(project.scene, "query_in_threads", 8, close, count=20) == [sum(range(8))] * 20


def test_tasks_use_process_wide_connection_one_at_a_time(project: Project) -> None:
    scene = project.scene
    with closing(sqlite3.connect(scene.folder / "shared.db")) as file:
        file.execute("CREATE TABLE shop_order (number)")
    for driver in project.driver, "sqlite3":
        assert scene.run("read_shared_connection", driver) == []
        ids = scene.send_each("use_shared_connection", [(driver, number) for number in range(40)])
        assert [scene.outcome(each) for each in ids] == [None] * 40
        assert scene.run("read_shared_connection", driver) == list(range(0, 40, 2))


@pytest.mark.packages
@pytest.mark.parametrize("more", [{"RECEIVER": "yes"}, {}], ids=str)
def test_django_tenants_rows_stay_in_their_schema(open_scene: OpenScene, server: Postgres, more: dict) -> None:
    """The tasks are the worker's first queries. The log and ``doctor`` name what prevents sharing."""
    scene, schemas = open_scene("redis", results="redis", worker=SHARING), ("even", "odd")
    (scene.folder / "tenant_settings.py").write_text(TENANTS)
    for schema in schemas:
        server.execute(
            f"DROP SCHEMA IF EXISTS {schema} CASCADE; SET ROLE shop; CREATE SCHEMA {schema};"
            f"CREATE TABLE {schema}.shop_order (LIKE shop_order INCLUDING ALL)"
        )
    path = install("django-tenants", ["--no-deps", "django-tenants"])
    ids = scene.send_each("order_for_tenant", [(schemas[number % 2], number) for number in range(20)])
    with make_worker(scene, server, "-c", "4", path=path, DJANGO_SETTINGS_MODULE="tenant_settings", **more) as worker:
        assert [scene.outcome(each) for each in ids] == [None] * 20
        worker.wait_for_line("'default' are not shared, because of the backend django_tenants")
        assert "because of the backend django_tenants" in " ".join(
            run(scene.folder, "doctor", "-b", scene.url, timeout=60).stdout.split()
        )
    assert orders(server) == []
    assert [orders(server, each) for each in schemas] == [sorted([*range(start, 20, 2)] * 2) for start in (0, 1)]


def test_a_task_reads_its_own_id_in_a_transaction(project: Project) -> None:
    assert outcomes(project.scene, "read_id_in_transaction", count=30) == [True] * 30


@pytest.mark.parametrize("task", ["order_and_read_id", "read_id_in_orm_query"])
def test_a_task_never_reads_the_id_of_another(project: Project, task: str) -> None:
    for outcome in outcomes(project.scene, task, count=30):
        assert outcome is True or (project.is_shared and "share_database_connections = no" in str(outcome))
    assert outcomes(project.scene, task, count=30) == [True] * 30


def test_the_drivers_connection_has_no_id_of_another_task(project: Project) -> None:
    for outcome in outcomes(project.scene, "read_id_from_driver", count=30):
        assert outcome is True or (project.is_shared and "lastval is not yet defined" in str(outcome))


@pytest.mark.full
@pytest.mark.parametrize("settings", [{}, SHARING], ids=["default", "shared"])
def test_a_full_pool_lets_no_task_between_the_queries_of_a_blocking_driver(
    open_scene: OpenScene, server: Postgres, settings: dict
) -> None:
    scene = open_scene("redis", results="redis", worker=settings)
    server.execute("INSERT INTO shop_order (number) VALUES (0)")
    ids = scene.send_each("wait_in_transaction_or_add_one", [(True,), (False,)] * 100)
    with make_worker(scene, server, "-P", "gevent", "-c", "80", driver="psycopg2", ini={}):
        assert [scene.outcome(each) for each in ids] == [None] * 200
    assert orders(server) == [500]


@pytest.mark.full
def test_tasks_wait_when_the_server_refuses_connections(open_scene: OpenScene, server: Postgres) -> None:
    scene = open_scene("redis", results="redis")
    server.execute("CREATE ROLE limited LOGIN CONNECTION LIMIT 10 IN ROLE shop")
    with make_worker(scene, server, "-c", "60", DATABASE_SETTINGS='{"USER": "limited"}') as worker:
        for raw in False, True:
            assert outcomes(scene, "hold_connection", raw, count=60) == [1] * 60
        worker.wait_for_line("The database refused a connection")


@pytest.mark.full
def test_the_default_pool_does_not_fill_a_small_server(open_scene: OpenScene, server: Postgres) -> None:
    scene = open_scene("redis", results="redis")
    server.execute("CREATE ROLE modest LOGIN CONNECTION LIMIT 12 IN ROLE shop")
    with make_worker(scene, server, "-c", "1000", CORES="2", DATABASE_SETTINGS='{"USER": "modest"}') as worker:
        assert outcomes(scene, "hold_connection", False, 0.5, count=250) == [1] * 250
    assert "The database refused a connection" not in worker.output


@pytest.mark.full
def test_green_tasks_leave_a_small_server_to_a_task_in_a_child(open_scene: OpenScene, server: Postgres) -> None:
    """Prefork would need only two of these connections."""
    scene = open_scene("redis", results="redis")
    server.execute("CREATE ROLE small LOGIN CONNECTION LIMIT 8 IN ROLE shop")
    ini = {
        "worker": {"concurrency": 1_000, "children": 2, "database_connections": 20},
        "task tests.hold_connection": {"isolation": "green"},
    }
    with make_worker(scene, server, ini=ini, CORES="2", DATABASE_SETTINGS='{"USER": "small"}') as worker:
        backlog = scene.send("hold_connection", False, 0.5, count=600)
        worker.wait_for_line("The database refused a connection", 90.0)
        assert [scene.run("count_in_session", "return") for _ in range(3)] == [1] * 3
        assert not scene.client.AsyncResult(backlog[-1]).ready()
    assert "OperationalError" not in worker.output, worker.output


@pytest.mark.full
@pytest.mark.parametrize("place", ["green", "child"])
def test_time_limits_pause_while_the_worker_fills_the_server(
    place: str, open_scene: OpenScene, server: Postgres
) -> None:
    scene = open_scene("redis", results="redis")
    server.execute(f"CREATE ROLE {place} LOGIN IN ROLE shop")
    ini = {"task tests.query_and_wait": {"isolation": "green"}, "worker": {"concurrency": 1_000, "children": 4}}
    if place == "green":
        ini["task tests.hold_connection"] = {"isolation": "green"}
    with make_worker(scene, server, ini=ini, DATABASE_SETTINGS=f'{{"USER": "{place}"}}') as worker:
        holder = start_waiting(scene, 1)
        wait_until(lambda: queried(scene) == 1, timeout=60)
        server.execute(f"ALTER ROLE {place} CONNECTION LIMIT 1")
        quick, slow = (scene.send("hold_connection", False, seconds, soft_time_limit=4)[0] for seconds in (0, 60))
        worker.wait_for_line("has no free connection|refused a connection", 30.0)
        with pytest.raises(TimeoutError):
            scene.client.AsyncResult(quick).get(timeout=6)
        server.execute(f"ALTER ROLE {place} CONNECTION LIMIT 10")
        finish(scene, holder)
        assert scene.outcome(quick) == 1
        worker.wait_for_line(f"{slow}.*SoftTimeLimitExceeded", 30.0)


@contextmanager
def other_clients(server: Postgres, role: str, count: int) -> Iterator[None]:
    with ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(closing(psycopg2.connect(host="127.0.0.1", port=server.port, user=role, dbname="shop")))
        yield


@pytest.mark.full
@pytest.mark.parametrize("place", ["green", "child"])
def test_tasks_fail_if_other_clients_fill_the_server(place: str, open_scene: OpenScene, server: Postgres) -> None:
    scene = open_scene("redis", results="redis")
    role = f"crowded_{place}"
    server.execute(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 3 IN ROLE shop")
    ini = {"task tests.hold_connection": {"thread_safe": "yes"}} if place == "green" else {}
    with make_worker(scene, server, ini=ini, DATABASE_SETTINGS=f'{{"USER": "{role}"}}'):
        scene.run("without_database")  # so there is a child
        with other_clients(server, role, 3):
            refused = scene.send("hold_connection", False, count=10 * cpu_count())
            assert scene.run("without_database")
            assert all("too many connections" in str(scene.outcome(each)) for each in refused)
        wait_until(lambda: not connections_of(server, role))
        assert scene.run("hold_connection", False) == 1


@pytest.mark.full
def test_a_deadlock_at_a_full_server_costs_one_task(open_scene: OpenScene, server: Postgres) -> None:
    """Others hold five of ten connections. Five tasks hold the rest, and each needs one more for its thread."""
    scene = open_scene("redis", results="redis")
    server.execute("CREATE ROLE halved LOGIN CONNECTION LIMIT 10 IN ROLE shop")
    ids = scene.send_each("hold_and_start_thread", [(number,) for number in range(5)])
    worker = make_worker(scene, server, "-c", "1000", "--children", "5", DATABASE_SETTINGS='{"USER": "halved"}')
    with other_clients(server, "halved", 5), worker:
        wait_until(lambda: queried(scene) == 5, timeout=60)
        (scene.folder / "go").touch()
        worker.wait_for_line("expected a further connection to database 'default'", 60.0)
        errors = [error for error in map(scene.outcome, ids) if error is not None]
        assert [type(error).__name__ for error in errors] == ["OperationalError"]
        assert outcomes(scene, "wait_for_own_thread", count=20) == [1] * 20


@pytest.mark.full
@pytest.mark.parametrize("settings", [{}, SHARING], ids=["default", "shared"])
def test_db_reuse_max_reuses_session_unless_closed_or_in_transaction(
    open_scene: OpenScene, server: Postgres, settings: dict
) -> None:
    scene = open_scene("redis", results="redis", worker=settings)
    endings = ["return", "return", "return", "return", "close", "begin", "return"]
    with make_worker(scene, server, DB_REUSE_MAX="3"):
        assert [scene.run("tests.count_in_session", then) for then in endings] == [1, 2, 3, 1, 2, 1, 1]


@pytest.mark.full
@pytest.mark.parametrize(("receiver", "uses"), [("repeatable", [1, 2, 3, 1]), ("once", [1, 1, 1, 1])])
def test_db_reuse_max_reuses_session_that_a_receiver_can_set_up_again(
    open_scene: OpenScene, server: Postgres, receiver: str, uses: list[int]
) -> None:
    scene = open_scene("redis", results="redis")
    with make_worker(scene, server, DB_REUSE_MAX="3", RECEIVER=receiver) as worker:
        assert [scene.run("tests.count_in_session") for _ in uses] == uses
        assert worker.stop() == 0
    for line in "the receiver has run twice", "Each task now opens a new one":
        assert worker.output.count(line) == (receiver == "once")
