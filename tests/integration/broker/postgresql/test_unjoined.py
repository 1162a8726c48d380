"""``in_transaction`` where the broker is not PostgreSQL: tasks are refused, or in tests held until the commit."""

from contextlib import closing

import psycopg
import pytest
from celery import Celery

from greenworker import App, chain, group, in_transaction
from greenworker.errors import AppError
from tests.support.polling import wait_until
from tests.support.servers.postgres_drivers import DRIVERS


@pytest.fixture
def ran():
    return []


@pytest.fixture
def greenworker_app(ran, postgresql_url):
    with App("shop", broker=postgresql_url, set_as_current=False) as app:
        app.task(name="shop.mail")(lambda *values: ran.append(values[-1]))
        yield app


@pytest.mark.parametrize("broker", ["redis", "rabbitmq", "sqlite"])
def test_other_brokers_refuse_every_kind_of_send(open_scene, postgresql_session, broker):
    scene = open_scene(broker)
    app = scene.client
    mail = app.signature("shop.mail")
    with (
        Celery(broker=scene.url, set_as_current=False) as celery,
        psycopg.connect(postgresql_session.url()) as connection,
    ):
        sends = [mail.delay, lambda: app.bulk([mail]), (mail | mail).delay, celery.signature("shop.mail").delay]
        for send in sends:
            with (
                in_transaction(connection),
                pytest.raises(AppError, match=r"PostgreSQL as the broker of task shop.mail"),
            ):
                send()
        celery.send_task("shop.mail")
    wait_until(lambda: scene.waiting() == 1, state=scene.waiting)


@pytest.mark.parametrize("driver", DRIVERS)
def test_assert_enqueued_sees_only_what_was_committed(greenworker_app, assert_enqueued, postgresql_session, driver):
    mail = greenworker_app.tasks["shop.mail"]
    with closing(DRIVERS[driver](postgresql_session.url())) as connection, in_transaction(connection):
        mail.delay("rolled back")
        connection.rollback()
        mail.delay("first")
        connection.cursor().execute("SAVEPOINT part")
        mail.delay("rolled back to a savepoint")
        connection.cursor().execute("ROLLBACK TO part")
        greenworker_app.bulk([mail.s("second")])
        assert_enqueued(mail, count=0)
        connection.commit()
    assert [each.args[0] for each in assert_enqueued(mail)] == ["first", "second"]


def test_with_psycopg2_an_eager_task_gets_an_error_instead_of_a_deadlock(eager_app, ran, postgresql_session, caplog):
    with closing(DRIVERS["psycopg2"](postgresql_session.url())) as connection:
        query = eager_app.task(name="shop.query")(lambda: connection.cursor().execute("SELECT 1"))
        with in_transaction(connection):
            query.delay()
            eager_app.send_task("shop.mail", ["committed"])
        connection.commit()
        connection.cursor().execute("SELECT 1")
    assert "give the task a connection of its own" in caplog.text
    assert ran == ["committed"]


@pytest.mark.parametrize("driver", ["psycopg", "sqlalchemy"])
def test_eager_tasks_run_at_the_commit_and_may_use_the_connection(eager_app, ran, postgresql_session, driver):
    mail = eager_app.tasks["shop.mail"]
    with closing(DRIVERS[driver](postgresql_session.url())) as connection:

        @eager_app.task(name="shop.query")
        def query():
            connection.cursor().execute("SELECT 1")
            mail.delay("from the task")

        with in_transaction(connection):
            mail.delay("rolled back")
            connection.rollback()
            result = query.delay()
            chain(mail.si("step"), group(mail.si("part"))).delay()
        assert ran == []
        connection.commit()
    assert ran == ["from the task", "step", "part"]
    assert result.state == "SUCCESS"


def test_the_worker_of_the_fixture_gets_only_what_was_committed(greenworker_worker, ran, postgresql_session):
    mail = greenworker_worker.app.tasks["shop.mail"]
    with psycopg.connect(postgresql_session.url(), autocommit=True) as connection:
        with connection.transaction(force_rollback=True), in_transaction(connection):
            mail.delay("rolled back")
        with connection.transaction(), in_transaction(connection):
            result = mail.delay("committed")
    result.get(timeout=10)
    assert ran == ["committed"]
