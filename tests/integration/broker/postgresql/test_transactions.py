"""A task that joins the caller's transaction exists if and only if that commits."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from contextlib import closing

import psycopg
import pytest
from celery import Celery

from greenworker import App, in_transaction
from greenworker.errors import AppError
from tests.support.broker.postgresql import MAIL, publish, schema_of
from tests.support.broker.sources import PumpedSource
from tests.support.integrations.django_site import Site
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import waiting_on
from tests.support.servers.postgres import query
from tests.support.servers.postgres_drivers import DRIVERS
from tests.support.tiers import quick_only
from tests.support.worker import Worker, environment


@pytest.fixture
def app(postgresql_url):
    with App("shop", broker=postgresql_url, set_as_current=False) as opened:
        yield opened


@pytest.mark.parametrize("driver", DRIVERS)
def test_task_follows_the_callers_connection(app, postgresql_session, postgresql_url, driver):
    with closing(DRIVERS[driver](postgresql_session.url())) as connection:
        for end, left in (connection.rollback, 0), (connection.commit, 1):
            with in_transaction(connection):
                app.send_task("shop.mail", ["100% '$1' \\ \0"], countdown=0)
            assert waiting_on(postgresql_url) == 0
            end()
            assert waiting_on(postgresql_url) == left


def test_what_cannot_join_is_refused(app, postgresql_session, postgresql_url):
    once = app.task(name="shop.once", unique="by args for 1h")(lambda: None)
    with psycopg.connect(postgresql_session.url(), dbname="postgres") as other, in_transaction(other):
        with pytest.raises(AppError, match="leads to another"):
            app.send_task("shop.mail")
        with pytest.raises(AppError, match="is unique"):
            once.delay()
    once.delay()  # the refused call has left no lock
    assert waiting_on(postgresql_url) == 1
    with pytest.raises(TypeError, match="got str"):
        in_transaction("default")


def test_asynchronous_connection_is_refused_as_such(app, postgresql_session):
    async def send():
        async with await psycopg.AsyncConnection.connect(postgresql_session.url()) as connection:
            with in_transaction(connection):
                await app.task(name="shop.mail")(lambda: None).adelay()

    with pytest.raises(AppError, match="expected a synchronous connection, got AsyncConnection"):
        asyncio.run(send())


def test_database_that_the_queues_were_copied_from_is_refused(postgresql_session):
    prefix = postgresql_session.url().removesuffix("shop")
    postgresql_session.execute("CREATE DATABASE original OWNER shop")
    publish(prefix + "original", [1])
    postgresql_session.execute("CREATE DATABASE copied OWNER shop TEMPLATE original")
    with (
        App("shop", broker=prefix + "copied", set_as_current=False) as app,
        psycopg.connect(prefix + "original") as old,
        in_transaction(old),
        pytest.raises(AppError, match="leads to another"),
    ):
        app.send_task("shop.mail")


@pytest.mark.parametrize("kind", [App, Celery])
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_first_task_of_a_queue_blocks_nobody_until_its_commit(postgresql_session, postgresql_url, kind, level):
    with (
        kind("shop", broker=postgresql_url, set_as_current=False) as app,
        psycopg.connect(postgresql_session.url()) as connection,
    ):
        connection.execute(f"SET TRANSACTION ISOLATION LEVEL {level}; SELECT 1")
        with in_transaction(connection):
            app.send_task("shop.mail", queue="mail")
        publish(postgresql_url, [1])
        with closing(PumpedSource(postgresql_url, [MAIL], 10)) as consumer:
            consumer.take(1)[0].ack()
        assert waiting_on(postgresql_url, "mail") == 0
    assert waiting_on(postgresql_url, "mail") == 1


RUNS = [("celery", "?join_transaction=default", 0), ("native", "?join_transaction=default", 2), ("celery", "", 2)]


@pytest.mark.parametrize(("kind", "parameters", "processes"), quick_only(RUNS, RUNS[0]))
def test_projects_tests_send_nothing_to_its_development_database(
    tmp_path, postgresql_session, postgresql_url, *, kind, parameters, processes
):
    name = f"development_{schema_of(postgresql_url)}"
    postgresql_session.execute(f"CREATE DATABASE {name} OWNER shop")
    postgresql_session.execute("ALTER ROLE shop CREATEDB")
    url = postgresql_session.url().removesuffix("shop") + name
    for program in "shop", "own_tests":
        (tmp_path / f"{program}.py").write_text(load_program(f"postgresql/{program}"))
    environ = environment(tmp_path, {"BROKER": url + parameters, "KIND": kind})
    command = [sys.executable, "own_tests.py", str(processes)]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 0 and "Ran 2 tests" in done.stderr, done.stderr
    assert query(url, "SELECT current_schema") == [(None,)]


CASES = [("celery", "green"), ("celery", "process"), ("native", "green"), ("native", "process")]


@pytest.mark.parametrize(("kind", "isolation"), quick_only(CASES, CASES[0]))
def test_django_transactions_are_joined_but_not_by_a_retry(tmp_path, postgresql_url, kind, isolation):
    environ = {"BROKER": f"{postgresql_url}&join_transaction=default", "KIND": kind}
    (tmp_path / "shop.py").write_text(load_program("postgresql/shop"))
    command = [sys.executable, "-c", "import shop; shop.checkout()"]
    subprocess.run(command, cwd=tmp_path, env=environment(tmp_path, environ), check=True, timeout=60)
    assert waiting_on(postgresql_url) == 3
    notes = tmp_path / "notes"
    with Worker(tmp_path, app="shop:app", environ=environ, ini={"task": {"isolation": isolation}}) as worker:
        wait_until(lambda: notes.exists() and len(notes.read_text().splitlines()) >= 4, state=lambda: worker.output)
        assert worker.stop() == 0
    assert sorted(notes.read_text().splitlines()) == ["attempt 1", "committed", "sync_to_async", "to_thread"]
    assert waiting_on(postgresql_url) == 0


@pytest.fixture
def site(tmp_path, postgresql_session):
    site = Site(tmp_path)
    site.add_tasks()
    name = f"site_{tmp_path.name[-20:]}"
    postgresql_session.execute(f"CREATE DATABASE {name} OWNER shop")
    postgresql_session.execute("ALTER ROLE shop CREATEDB")
    server = {"HOST": "127.0.0.1", "PORT": postgresql_session.port, "USER": "shop", "NAME": name}
    with (tmp_path / "mysite/settings.py").open("a") as file:
        file.write(f"DATABASES['default'] = {{'ENGINE': 'django.db.backends.postgresql', **{server}}}\n")
    site.environ["OPTIONS"] = json.dumps({"database": "default"})
    return site


@pytest.mark.full
def test_djangos_tasks_stay_in_the_test_database(site, postgresql_session):
    (site.folder / "joined.py").write_text(load_program("postgresql/django_client"))
    assert "Ran 4 tests" in site.python("manage.py", "test", "joined")
    [(name,)] = postgresql_session.execute(
        f"SELECT datname FROM pg_database WHERE datname ~ '{site.folder.name[-20:]}'"
    )
    assert postgresql_session.execute("SELECT 1 FROM pg_namespace WHERE nspname = 'greenworker'", name) == []


@pytest.mark.full
@pytest.mark.parametrize("flags", ["", "--isolation process"])
def test_djangos_tasks_fulfil_their_contract_without_a_url(site, flags):
    site.python("manage.py", "migrate")
    with site.worker(*flags.split()) as worker:
        site.expect("Contract")
        assert worker.stop() == 0
