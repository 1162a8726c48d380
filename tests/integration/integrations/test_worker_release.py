"""Database connections are released after every task: 1,000 greenlets share 10 connections to a real PostgreSQL."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker import App
from greenworker.errors import EXIT_PUT_BACK
from greenworker.settings import load_settings
from tests.conftest import skip_or_fail
from tests.support.integrations.django_project import SHARING
from tests.support.journal import Journal
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers import postgres as postgres_support
from tests.support.servers.postgres import Postgres
from tests.support.tiers import quick_only
from tests.support.worker import Worker

CONNECTIONS = 10
APP = "tests.support.projects.database:app"
RELEASES = {"django": "", "sqlalchemy": "sqlalchemy:tests.support.projects.database:Session"}
ASYNC_RELEASES = {
    "async_django": "",
    "async_sqlalchemy": "sqlalchemy:tests.support.projects.database:AsyncSession",
    "sync_session": RELEASES["sqlalchemy"],
}
IN_FULL = ("sqlalchemy", *ASYNC_RELEASES)
GREENLETS = 1_000
ENDS = {
    "returns": "NoneType",
    "fails": "ValueError",
    "exits": "SystemExit",
    "retries": "MaxRetriesExceededError",
    "sleeps": "TimeLimitExceeded",
}


# Release hooks that fail, hang and count their calls, and a task that returns the count.
RELEASING = load_program("worker_release/releasing")


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest) -> Iterator[Postgres]:
    skip_or_fail(request, postgres_support.missing())
    with Postgres(CONNECTIONS) as server:
        yield server


@pytest.fixture
def orders(database: Postgres) -> Postgres:
    """The database, with an empty orders table."""
    database.execute("DROP TABLE IF EXISTS orders")
    database.execute("CREATE TABLE orders (id serial PRIMARY KEY, number integer NOT NULL)")
    database.execute("GRANT ALL ON orders, orders_id_seq TO shop")
    return database


def make_worker(folder: Path, database: Postgres, together: int, release: str, pool_timeout: float = 50.0) -> Worker:
    ini = {
        "worker": {"concurrency": together, "release": release, "prefetch_multiplier": 2},
        "task": {"max_retries": 0},
        "log": {"tasks": "DEBUG"},
    }
    environ = {"DATABASE_PORT": str(database.port), "POOL_TIMEOUT": str(pool_timeout), "TOGETHER": str(together)}
    return Worker(folder, app=APP, ini=ini, environ=environ)


def client(folder: Path) -> App:
    overrides = {("broker", "url"): f"sqlite:///{folder}/state/broker.db"}
    return App("client", settings=load_settings(overrides=overrides, environ={}))


@pytest.mark.environment("kind")
@pytest.mark.full
@pytest.mark.parametrize("kind", ["django", *IN_FULL])
def test_a_thousand_greenlets_share_ten_connections(kind: str, orders: Postgres, tmp_path: Path) -> None:
    """All run at once, use the ORM twice and succeed. The server refuses no connection."""
    with make_worker(tmp_path, orders, GREENLETS, (RELEASES | ASYNC_RELEASES)[kind]), client(tmp_path) as app:
        sent = app.bulk((f"database.{kind}", (number,)) for number in range(GREENLETS))
        assert [result.get(50.0) for result in sent] == [1] * GREENLETS
    assert orders.execute("SELECT count(*) FROM orders") == [(GREENLETS,)]
    assert "connection slots" not in orders.log  # PostgreSQL logs this when it refuses a connection


@pytest.mark.full
@pytest.mark.parametrize("kind", ["django", "async_django"])
def test_django_needs_no_pool_of_its_own(kind: str, orders: Postgres, tmp_path: Path) -> None:
    count = 10 * CONNECTIONS
    ini = {"worker": {"concurrency": count, "database_connections": CONNECTIONS // 2, **SHARING}}
    environ = {"DATABASE_PORT": str(orders.port), "POOL_TIMEOUT": "1", "TOGETHER": str(count), "NO_DJANGO_POOL": "1"}
    sessions = "SELECT sessions FROM pg_stat_database WHERE datname = 'shop'"
    [(before,)] = orders.execute(sessions)
    with Worker(tmp_path, app=APP, ini=ini, environ=environ), client(tmp_path) as app:
        sent = app.bulk((f"database.{kind}", (number,)) for number in range(count))
        assert [result.get(50.0) for result in sent] == [1] * count
    assert orders.execute(sessions)[0][0] - before < count // 2


@pytest.mark.full
@pytest.mark.parametrize("task", ["sqlalchemy", "keeps_session"])
def test_a_scoped_session_needs_no_release_setting(task: str, orders: Postgres, tmp_path: Path) -> None:
    """The garbage collector cannot return the connection of a session that the project still refers to."""
    count = CONNECTIONS + 5
    with make_worker(tmp_path, orders, count, "", pool_timeout=1.0), client(tmp_path) as app:
        sent = app.bulk((f"database.{task}", (number,)) for number in range(count))
        assert [result.get(20.0) for result in sent] == [1] * count


@pytest.mark.quick_cases("async_sqlalchemy")
@pytest.mark.parametrize("kind", quick_only(RELEASES | ASYNC_RELEASES, "django", "async_sqlalchemy", "sqlalchemy"))
def test_connection_is_released_however_task_ends(kind: str, orders: Postgres, tmp_path: Path) -> None:
    """More consecutive tasks than connections each open a transaction. All get a connection, and none leaks it.

    The last task does not commit what the earlier ones left behind.
    """
    task, release = ("ends", RELEASES[kind]) if kind in RELEASES else ("async_ends", ASYNC_RELEASES[kind])
    with make_worker(tmp_path, orders, 1, release, pool_timeout=2.0), client(tmp_path) as app:
        hows = [how for how in ENDS for _ in range(3)]
        limits = {how: 0.3 for how, error in ENDS.items() if error == "TimeLimitExceeded"}
        sent = [app.send_task(f"database.{task}", (kind, how), time_limit=limits.get(how)) for how in hows]
        for result in sent:
            result.get(30.0, propagate=False)
        assert [type(result.result).__name__ for result in sent] == [ENDS[how] for how in hows]
        assert app.send_task(f"database.{kind}", (1,)).get(10.0) == 1

        def idle() -> bool:
            return not orders.execute("SELECT 1 FROM pg_stat_activity WHERE usename = 'shop' AND state <> 'idle'")

        wait_until(idle, 5.0, "no transaction to be left open")
    assert orders.execute("SELECT number FROM orders") == [(1,)]


@pytest.mark.full
def test_failing_or_hanging_release_hook_is_harmless(tmp_path: Path) -> None:
    """It is logged. The task keeps its outcome, its message is acked, and the slot runs the next task."""
    release = "releasing:fail, releasing:hang, releasing:count"
    ini = {"worker": {"concurrency": 1, "release": release}}
    with (
        Worker(tmp_path, app="releasing:app", ini=ini, files={"releasing.py": RELEASING}) as worker,
        client(tmp_path) as app,
    ):
        assert [app.send_task("release.count").get(20.0) for _ in range(3)] == [0, 1, 2]
        worker.wait_for_line("release releasing:fail failed", count=3)
        worker.wait_for_line("release releasing:hang was interrupted", count=3)


@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_release_hooks_run_before_task_is_requeued(pool: str, tmp_path: Path) -> None:
    """At a cold shutdown, they run in the task's slot and context."""
    journal = Journal(tmp_path / "journal")
    ini = {"worker": {"pool": pool, "concurrency": 1, "release": "releasing:noted"}}
    files = {"releasing.py": RELEASING}
    with (
        Worker(tmp_path, app="releasing:app", ini=ini, files=files, environ=journal.environ) as worker,
        client(tmp_path) as producer,
    ):
        sent = producer.send_task("release.sleep")
        wait_until(journal.lines, 10.0, "the task to begin")
        assert worker.stop(signal.SIGQUIT) == EXIT_PUT_BACK
    assert [(line["event"], line["id"]) for line in journal.lines()] == [("begin", sent.id), ("released", sent.id)]
