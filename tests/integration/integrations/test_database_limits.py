"""How many tasks get a connection to Django's database: with Celery's flags, own pools, ``always``, and PgBouncer."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.celery_compat.celery_versions import install
from tests.support.integrations.database_tasks import TENANTS, make_worker, orders, outcomes
from tests.support.integrations.django_project import SHARED, SHARING, server
from tests.support.integrations.held_connections import connections_of, finish, queried, start_waiting
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.servers import pgbouncer
from tests.support.servers.postgres import Postgres
from tests.support.worker import Worker, run

__all__ = ["server"]

STALL = "None of the (\\d+) database connections was released"
ALWAYS = {"share_database_connections": "always"}
OWN_POOL = {"OPTIONS": {"pool": {"min_size": 1, "max_size": 2}}}
GEVENT_POOL = "django_db_geventpool.backends.postgresql_psycopg3"


@pytest.mark.environment("driver")
@pytest.mark.full
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_a_prefork_sized_concurrency_gives_each_task_a_connection(
    open_scene: OpenScene, server: Postgres, driver: str
) -> None:
    scene = open_scene("redis", results="redis")
    ids = start_waiting(scene, 40)
    with make_worker(scene, server, "-c", "40", driver=driver):
        wait_until(lambda: queried(scene) == 40, timeout=60)
        finish(scene, ids)


@pytest.mark.full
def test_each_child_has_a_connection_despite_a_small_pool(open_scene: OpenScene, server: Postgres) -> None:
    scene = open_scene("redis", results="redis")
    ids = start_waiting(scene, 12)
    with make_worker(scene, server, "-c", "12", ini={}, DATABASE_SETTINGS=json.dumps(OWN_POOL)):
        wait_until(lambda: queried(scene) == 12, timeout=60)
        finish(scene, ids)


def gevent_pool(size: int) -> dict:
    return {"ENGINE": GEVENT_POOL, "OPTIONS": {"MAX_CONNS": size}}


def worker_with(scene: Scene, server: Postgres, flags: str, database: dict) -> Worker:
    path = "."
    if database.get("ENGINE") == GEVENT_POOL:
        path = install("django-db-geventpool", ["--no-deps", "django-db-geventpool"])
    return make_worker(scene, server, *flags.split(), path=path, DATABASE_SETTINGS=json.dumps(database))


def reasons_to_wait(scene: Scene) -> list[str]:
    (reserved,) = scene.client.control.inspect(timeout=20, limit=1).reserved().values()
    return [each.get("waits_for") for each in reserved]


@pytest.mark.full
@pytest.mark.parametrize(
    ("flags", "database", "task", "count"),
    [
        ("-c 30", OWN_POOL, "wait_in_transaction", 30),
        ("-P gevent -c 500", {}, "wait_in_transaction", 40),
        ("-c 1000 --children 40", {}, "query_and_wait", 40),
        ("-c 8", OWN_POOL, "query_and_wait", 8),
        ("-c 1000 --children 8", OWN_POOL, "query_and_wait", 8),
        ("-P gevent -c 70", {}, "query_and_wait", 60),
        ("-P threads -c 70", {}, "wait_in_transaction", 40),
        pytest.param("-P gevent -c 100", gevent_pool(80), "query_and_wait", 80, marks=pytest.mark.packages),
        pytest.param("-c 30", gevent_pool(2), "query_and_wait", 30, marks=pytest.mark.packages),
    ],
)
def test_as_many_tasks_have_a_connection_as_in_celery(
    open_scene: OpenScene, server: Postgres, *, flags: str, database: dict, task: str, count: int
) -> None:
    scene = open_scene("redis", results="redis")
    ids = scene.send_each(task, [(number,) for number in range(count)])
    with worker_with(scene, server, flags, database) as worker:
        wait_until(lambda: queried(scene) == count, 60, "all tasks", lambda: queried(scene))
        # The worker asks the server on one of its own. A busy server lists closed connections for a while.
        wait_until(lambda: connections_of(server, "shop") <= count + 2, 10, f"at most {count + 2} connections")
        finish(scene, ids)
    assert "Cannot ask" not in worker.output


@pytest.mark.full
def test_with_gevent_djangos_pool_keeps_its_size_and_inspect_names_it(open_scene: OpenScene, server: Postgres) -> None:
    scene = open_scene("redis", results="redis")
    ids = start_waiting(scene, 2)
    with worker_with(scene, server, "-P gevent -c 30", OWN_POOL):
        wait_until(lambda: queried(scene) == 2, timeout=60)
        assert reasons_to_wait(scene) == []
        ids += scene.send("query_and_wait", 2, count=3)  # more would stay in the queue
        expected = ["a database connection"] * 3
        wait_until(lambda: reasons_to_wait(scene) == expected, timeout=30, state=lambda: reasons_to_wait(scene))
        assert queried(scene) == 2
        finish(scene, ids)


@pytest.mark.packages
def test_a_small_gevent_pool_serves_its_waiters_also_after_time_limits(open_scene: OpenScene, server: Postgres) -> None:
    scene = open_scene("redis", results="redis")
    with worker_with(scene, server, "-P gevent -c 30", gevent_pool(2)):
        scene.send_each("wait_in_transaction", [(0,), (1,)], time_limit=3)
        wait_until(lambda: queried(scene) == 2, timeout=60)
        assert outcomes(scene, "call_then_hold", 0.01, count=20) == [None] * 20


@pytest.mark.full
def test_a_quarter_of_the_connections_stay_free(open_scene: OpenScene, server: Postgres) -> None:
    """Of the role's 40, the worker takes 30, less the one on which it asks. ``doctor`` names the line."""
    scene = open_scene("redis", results="redis", worker=SHARING)
    server.execute("CREATE ROLE forty LOGIN CONNECTION LIMIT 40 IN ROLE shop")
    ids = start_waiting(scene, 64)
    with make_worker(scene, server, "-c", "64", DATABASE_SETTINGS='{"USER": "forty"}') as worker:
        line = worker.wait_for_line(STALL, timeout=60)
        assert any(f"None of the {limit} " in line for limit in (28, 29, 30)), line
        said = " ".join(run(scene.folder, "doctor", "-b", scene.url, timeout=60).stdout.split())
        finish(scene, ids)
    assert "raw SQL in database_tasks.run_sql" in said
    assert "database_tasks.py:" in said.replace(" ", "")  # a long path is folded
    assert "share_database_connections = always" in said
    assert "database refused" not in worker.output


@pytest.mark.full
def test_each_database_has_its_own_limit(
    open_scene: OpenScene, server: Postgres, request: pytest.FixtureRequest
) -> None:
    """The main database serves twelve tasks at once, beside a backlog for one that allows four connections."""
    scene = open_scene("redis", results="redis")
    server.execute("ALTER DATABASE archive CONNECTION LIMIT 4")
    request.addfinalizer(lambda: server.execute("ALTER DATABASE archive CONNECTION LIMIT -1"))
    with make_worker(scene, server, "-c", "200") as worker:
        scene.run("use_archive", 0)
        backlog = scene.send("use_archive", 0.2, count=60)
        ids = start_waiting(scene, 12)
        wait_until(lambda: queried(scene) == 12, timeout=30)
        assert [scene.outcome(each) for each in backlog] == [None] * 60
        finish(scene, ids)
    assert "The database refused a connection" not in worker.output


@pytest.mark.full
@pytest.mark.parametrize(
    ("slots", "settings"), [("65", SHARING), ("40", {"database_connections": SHARED})], ids=["large-shared", "set"]
)
def test_otherwise_the_limit_stays(open_scene: OpenScene, server: Postgres, slots: str, settings: dict) -> None:
    scene = open_scene("redis", results="redis", worker=settings)
    ids = start_waiting(scene, 40)
    with make_worker(scene, server, "-c", slots) as worker:
        assert f"None of the {SHARED} " in worker.wait_for_line(STALL, timeout=60)
        finish(scene, ids)


@pytest.mark.full
def test_with_always_tasks_return_their_connections_after_raw_sql(open_scene: OpenScene, server: Postgres) -> None:
    scene = open_scene("redis", results="redis", worker=ALWAYS)
    server.execute("CREATE ROLE trusted LOGIN IN ROLE shop")
    ids = start_waiting(scene, 60)
    with make_worker(scene, server, "-c", "100", RECEIVER="yes", DATABASE_SETTINGS='{"USER": "trusted"}'):
        wait_until(lambda: queried(scene) == 60, timeout=60)
        assert connections_of(server, "trusted") <= SHARED
        finish(scene, ids)
        forgotten = scene.run("leave_transaction_open")
        assert not server.execute(f"SELECT 1 FROM shop_order WHERE id = {forgotten}")
        wait_until(lambda: not server.execute("SELECT 1 FROM pg_stat_activity WHERE state = 'idle in transaction'"))


@pytest.mark.packages
def test_always_is_refused_with_django_tenants(open_scene: OpenScene, server: Postgres) -> None:
    scene = open_scene("redis", results="redis", worker=ALWAYS)
    (scene.folder / "tenant_settings.py").write_text(TENANTS)
    path = install("django-tenants", ["--no-deps", "django-tenants"])
    worker = make_worker(scene, server, path=path, DJANGO_SETTINGS_MODULE="tenant_settings")
    worker.launch()
    assert worker.wait() == 78
    assert "database 'default' uses django_tenants.postgresql_backend.base" in worker.output


@pytest.mark.full
def test_waiting_for_a_connection_does_not_use_up_the_time_limit(open_scene: OpenScene, server: Postgres) -> None:
    """All start before any has used the database. The last then waits for eleven others."""
    scene = open_scene("redis", results="redis", worker={"database_connections": 1})
    ids = scene.send("call_then_hold", 0.4, count=12, soft_time_limit=4, time_limit=4.5)
    with make_worker(scene, server, "-c", "100", "--isolation", "green"):
        assert [scene.outcome(each) for each in ids] == [None] * 12
        assert "SoftTimeLimitExceeded" in repr(scene.outcome(*scene.send("call_then_hold", 0.8, soft_time_limit=1)))


@pytest.mark.environment("driver")
@pytest.mark.full
@pytest.mark.parametrize(
    ("mode", "driver"),
    [("session", "psycopg"), ("session", "psycopg2"), ("transaction", "psycopg")],
)
def test_behind_pgbouncer_nobody_starves(
    open_scene: OpenScene, server: Postgres, request: pytest.FixtureRequest, mode: str, driver: str
) -> None:
    """PgBouncer has two connections, and the worker may open twenty. The web server queries all the while."""
    skip_or_fail(request, pgbouncer.missing())
    server.execute("DELETE FROM shop_order")
    scene = open_scene("redis", results="redis", worker=ALWAYS if mode == "transaction" else {})

    def timed_query(port: int) -> float:
        began = time.monotonic()
        pgbouncer.query(port)
        return time.monotonic() - began

    with (
        pgbouncer.pgbouncer(server, mode, size=2) as port,
        make_worker(scene, server, "-c", "100", driver=driver, DATABASE_SETTINGS=json.dumps({"PORT": port})),
        ThreadPoolExecutor(1) as client,
    ):
        results = client.submit(outcomes, scene, "hold_connection", mode == "transaction", count=60)
        waits = []
        wait_until(lambda: waits.append(timed_query(port)) or results.done(), timeout=60)
        waits.append(timed_query(port))
    assert results.result() == [1] * 60
    assert len(orders(server)) == 60
    speed.at_most(max(waits), 4, "seconds for the web server's slowest query")


@pytest.mark.full
def test_behind_pgbouncer_the_limit_stays(
    open_scene: OpenScene, server: Postgres, request: pytest.FixtureRequest
) -> None:
    """The server's free connections say nothing about PgBouncer's."""
    skip_or_fail(request, pgbouncer.missing())
    scene = open_scene("redis", results="redis")
    ids = start_waiting(scene, 40)
    with (
        pgbouncer.pgbouncer(server, "session", size=50) as port,
        make_worker(scene, server, "-c", "40", DATABASE_SETTINGS=json.dumps({"PORT": port})) as worker,
    ):
        assert f"None of the {SHARED} " in worker.wait_for_line(STALL, timeout=60)
        finish(scene, ids)
