"""By default, a run has one session of Django's database from its first query to its end, as in its own worker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import pytest

from tests.support.integrations.django_project import SHARED, SHARING, server
from tests.support.integrations.held_connections import connections_of, finish, queried
from tests.support.integrations.run_sessions import Project
from tests.support.polling import wait_until
from tests.support.scene import OpenScene
from tests.support.servers.postgres import Postgres

__all__ = ["server"]

full = partial(pytest.param, marks=pytest.mark.full)
OpenProject = Callable[..., Project]

TENANTS = 60
OWN_POOL = {"OPTIONS": {"pool": {"min_size": 1, "max_size": 2}}}
GREEN = "--isolation green -c 100"
SHORTAGE = r"Tasks wait for database connections, because all (\d+) are in use"
ROW_LEVEL_SECURITY = f"""
SET ROLE shop;
CREATE TABLE shop_note AS SELECT id, id AS tenant FROM generate_series(1, {TENANTS}) AS id;
ALTER TABLE shop_note ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY own ON shop_note USING (tenant::text = current_setting('shop.tenant', true));
CREATE FUNCTION enter_tenant(tenant int) RETURNS int LANGUAGE sql
    AS $$ SELECT set_config('shop.tenant', tenant::text, false)::int $$;
CREATE FUNCTION on_order() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN PERFORM enter_tenant(NEW.number); RETURN NEW; END $$;
INSERT INTO shop_order (number) VALUES (0);
CREATE TRIGGER on_order AFTER INSERT ON shop_order FOR EACH ROW EXECUTE FUNCTION on_order();
"""


@pytest.fixture
def open_project(open_scene: OpenScene, server: Postgres) -> OpenProject:
    return partial(Project, open_scene("redis", results="redis"), server)


@pytest.fixture
def row_level_security(server: Postgres) -> Iterator[None]:
    server.execute(ROW_LEVEL_SECURITY)
    yield
    server.execute("DROP TABLE shop_note; DROP FUNCTION on_order, enter_tenant CASCADE")


def count_leaks(project: Project) -> int:
    """Return how many runs have seen anything but their own tenant's note."""
    tenants = range(1, TENANTS + 1)
    seen = project.outcomes(project.send("read_notes", [(tenant,) for tenant in tenants]))
    return sum(notes != [[], [tenant]] for tenant, notes in zip(tenants, seen, strict=True))


@pytest.mark.usefixtures("row_level_security")
@pytest.mark.parametrize(
    ("kind", "flags", "database"),
    [
        pytest.param("celery", GREEN, {}, id="green"),
        full("celery", GREEN, OWN_POOL, id="green-pool"),
        full("celery", GREEN, {"CONN_MAX_AGE": 600}, id="green-max-age"),
        full("celery", "-P gevent -c 80", {}, id="gevent"),
        full("celery", "-P threads -c 40", {}, id="threads"),
        full("django", "", {}, id="django"),
        full("django", "-c 100", {}, id="django-100"),
    ],
)
def test_no_run_sees_another_tenants_rows(open_project: OpenProject, kind: str, flags: str, database: dict) -> None:
    project = open_project(kind, database, QUERY_AT_IMPORT="yes")
    with project.worker(flags) as worker:
        assert count_leaks(project) == 0
    assert "discarding" not in worker.output  # psycopg's pool warns so about a session that comes back closed


@pytest.mark.full
@pytest.mark.usefixtures("row_level_security")
@pytest.mark.parametrize(
    ("pool", "concurrency", "database"),
    [("prefork", 2, OWN_POOL), ("prefork", 2, {"CONN_MAX_AGE": 600}), ("gevent", 80, {})],
    ids=["prefork-pool", "prefork-max-age", "gevent"],
)
def test_nor_does_one_in_celery(open_project: OpenProject, pool: str, concurrency: int, database: dict) -> None:
    project = open_project("celery", database)
    with project.celery_worker(pool, concurrency):
        assert count_leaks(project) == 0


@pytest.mark.full
@pytest.mark.usefixtures("row_level_security")
def test_that_is_what_sharing_vouches_for(open_project: OpenProject) -> None:
    project = open_project("celery")
    with project.worker(GREEN, worker=SHARING):
        assert count_leaks(project) > 0


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "flags", "database", "reuse_max", "sessions"),
    [
        ("celery", GREEN, {"CONN_MAX_AGE": None}, "0", 6),
        ("celery", GREEN, {}, "3", 2),
        ("celery", "-P gevent", {}, "3", 6),
        ("celery", "-P gevent", {"OPTIONS": {"pool": {"min_size": 1}}}, "0", 1),
        ("django", "", {}, "3", 6),
        ("django", "", {"CONN_MAX_AGE": 600}, "0", 1),
        ("django", "", {"CONN_MAX_AGE": None}, "0", 1),
        ("django", "", {"CONN_MAX_AGE": 0.001}, "0", 6),
        ("django", "", {"OPTIONS": {"pool": {"min_size": 1}}}, "0", 1),
    ],
    ids=str,
)
def test_a_session_is_reused_by_the_rules_of_the_projects_own_worker(
    open_project: OpenProject, *, kind: str, flags: str, database: dict, reuse_max: str, sessions: int
) -> None:
    project = open_project(kind, database, DB_REUSE_MAX=reuse_max)
    with project.worker(f"{flags} -c 1") as worker:
        assert len(set(project.outcomes(project.send("session_id", [()] * 6)))) == sessions
    assert "are not shared" not in worker.output


@pytest.mark.full
def test_a_session_in_a_transaction_is_not_reused(open_project: OpenProject) -> None:
    project = open_project("django", {"CONN_MAX_AGE": None})
    with project.worker():
        assert project.run("session_id", True) != project.run("session_id")


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "flags", "database"),
    [("celery", GREEN, {}), ("celery", GREEN, OWN_POOL), ("django", "-c 100", {})],
    ids=["green", "green-pool", "django"],
)
def test_the_pool_grows_with_the_concurrency(open_project: OpenProject, kind: str, flags: str, database: dict) -> None:
    project = open_project(kind, database)
    ids = project.send("query_and_wait", [(number,) for number in range(60)])
    with project.worker(flags):
        wait_until(lambda: queried(project.scene) == 60, 30, "all tasks", lambda: queried(project.scene))
        finish(project.scene, ids)


@pytest.mark.full
@pytest.mark.parametrize(
    ("settings", "limits"), [({}, (SHARED + 1, 30)), ({"database_connections": 5}, (5, 5))], ids=str
)
def test_tasks_wait_at_the_bound_and_the_log_says_so(
    open_project: OpenProject, server: Postgres, settings: dict, limits: tuple[int, int]
) -> None:
    """The role has 40 connections, of which a quarter stay free."""
    role = f"bounded_{len(settings)}"
    server.execute(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 40 IN ROLE shop")
    project = open_project("django", {"USER": role})
    least, most = limits
    ids = project.send("query_and_sleep", [(0.5,)] * (16 * most))
    counts = []
    with project.worker("-c 1000", worker=settings) as worker:
        last = project.scene.client.AsyncResult(ids[-1])
        wait_until(lambda: counts.append(connections_of(server, role)) or last.ready(), 90, "the backlog")
        assert project.outcomes(ids) == [None] * len(ids)
        assert "share_database_connections = yes" in worker.wait_for_line(SHORTAGE)
    usual = sorted(counts)[len(counts) * 3 // 4]  # A busy server lists closed connections for a while.
    assert least <= usual <= most
    assert "refused a connection" not in worker.output


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_the_warning_about_a_shortage_does_not_stop_the_scheduler(open_project: OpenProject, pool: str) -> None:
    """The scheduler notices the shortage in a callback of the hub, where nothing may wait."""
    project = open_project("celery", {})
    with project.worker(f"-P {pool} -c 100 --worker-database-connections 10") as worker:
        project.outcomes(project.send("query_and_sleep", [(0.1,)] * 6))  # so that the scheduler holds the next ones
        ids = project.send("query_and_sleep", [(2.5,)] * 50)
        assert project.outcomes(ids) == [None] * len(ids)
        worker.wait_for_line(SHORTAGE)
    assert "Traceback" not in worker.output


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "flags", "database", "task", "args"),
    [
        ("celery", f"{GREEN} --worker-database-connections 4", {}, "grandparent", ()),
        ("celery", f"{GREEN} --worker-database-connections 4 --processes 2", {}, "grandparent", ()),
        ("celery", f"{GREEN} --worker-database-connections 4", {}, "recurse", (3,)),
        ("django", "-c 100 --worker-database-connections 4", {}, "grandparent", ()),
        ("django", "-c 100", OWN_POOL, "grandparent", ()),
    ],
    ids=["celery", "processes", "recursive", "django", "django-pool"],
)
def test_parents_that_hold_all_connections_get_their_subtasks_results(
    open_project: OpenProject, *, kind: str, flags: str, database: dict, task: str, args: tuple
) -> None:
    project = open_project(kind, database)
    with project.worker(flags):
        assert project.run(task, *args) == 3  # The scheduler now knows that these tasks use the database.
        assert project.outcomes(project.send(task, [args] * 20)) == [3] * 20


@pytest.mark.full
def test_more_parents_than_the_server_has_connections(open_project: OpenProject) -> None:
    project = open_project("celery")
    ids = project.send("parent", [()] * 120)
    with project.worker("-P gevent -c 300"):
        assert project.outcomes(ids) == [2] * 120


@pytest.mark.full
@pytest.mark.parametrize("worker", ["celery", "greenworker"])
def test_closing_may_take_its_time(open_project: OpenProject, worker: str) -> None:
    project = open_project("celery", DJANGO_SETTINGS_MODULE="buffered")
    folder = project.scene.folder
    caches = {"default": {"BACKEND": "run_sessions.BufferedCache"}}
    (folder / "buffered.py").write_text(f"from mysite.settings import *\nCACHES = {caches}\n")
    with project.celery_worker("gevent", 4) if worker == "celery" else project.worker("-P gevent"):
        project.run("count_view")
        wait_until((folder / "views").exists, 30, "the cache's write")
