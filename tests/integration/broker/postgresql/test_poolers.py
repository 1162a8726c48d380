"""Behind a real PgBouncer, whose connections may all be taken, and whose greeting may be outdated."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack, closing

import psycopg
import psycopg2
import pytest

from greenworker import App, in_transaction
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.postgresql.publishing import announce
from greenworker.errors import AppError, BrokerError
from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.broker.postgresql import driver_at, locked, publish
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import waiting_on
from tests.support.servers import pgbouncer
from tests.support.servers.postgres import Postgres, query
from tests.support.servers.proxy import Proxy
from tests.support.worker import Worker, environment

pytestmark = pytest.mark.full

JOINED = "?join_transaction=default"
# A session has this state after its BEGIN too, when an outage would still fail the task's own query.
IN_TRANSACTION = "SELECT 1 FROM pg_stat_activity WHERE state = 'idle in transaction' AND query = 'SELECT 1'"


@pytest.fixture
def pooled(request):
    """A function that starts a PgBouncer, and returns its URL."""
    skip_or_fail(request, pgbouncer.missing())
    with ExitStack() as stack:

        def start(server, size):
            port = stack.enter_context(pgbouncer.pgbouncer(server, "transaction", size))
            return f"postgresql://shop@127.0.0.1:{port}/shop"

        yield start


@pytest.fixture
def shop(tmp_path):
    for name in "shop", "crowd":
        (tmp_path / f"{name}.py").write_text(load_program(f"postgresql/{name}"))
    (tmp_path / "notes").touch()
    return tmp_path


def fill_pool(shop, server, orders, size):
    with App("shop", broker=server.url(), set_as_current=False) as app:
        for number in range(orders):
            app.send_task("crowd.order", [number])
    wait_until(lambda: len(list(shop.glob("*.begun"))) >= size, 60.0)
    (shop / "begin").touch()
    wait_until(lambda: len(server.execute(IN_TRANSACTION)) == size)


def notes_of(shop):
    return (shop / "notes").read_text().splitlines()


def names_the_cures(text):
    return all(part in text for part in ("AppError", "join_transaction", "direct URL"))


@pytest.mark.parametrize("parameters", ["", JOINED], ids=["apart", "joined"])
@pytest.mark.parametrize(
    ("kind", "isolation", "orders", "size"), [("celery", "green", 24, 20), ("native", "process", 2, 2)]
)
@pytest.mark.every_environment
def test_tasks_that_hold_the_whole_pool_do_not_stand_still(
    own_server, pooled, shop, *, parameters, kind, isolation, orders, size
):
    environ = {"BROKER": pooled(own_server, size) + parameters, "KIND": kind}
    arguments = ["-c", str(orders), "--isolation", isolation]
    with Worker(shop, app="crowd:app", environ=environ, arguments=arguments) as worker:
        fill_pool(shop, own_server, orders, size)
        (shop / "send").touch()
        with speed.within(25.0, "the standstill"):
            wait_until(lambda: len(notes_of(shop)) >= orders, 50.0, state=lambda: worker.output)
        assert worker.stop() == 0
    notes = notes_of(shop)
    assert sorted(int(each.split()[0]) for each in notes) == list(range(orders))
    failures = [each for each in notes if not each.endswith(" sent")]
    assert bool(failures) == (parameters != JOINED)
    assert all(map(names_the_cures, failures)), failures


@pytest.mark.parametrize(
    ("kind", "action"), [("celery", "send"), ("native", "send"), ("native", "unique"), ("native", "get")]
)
@pytest.mark.every_environment
def test_request_that_holds_the_whole_pool_is_told_the_cures(own_server, pooled, shop, kind, action):
    publish(own_server.url(), [1], QueueSpec("celery"))
    url = pooled(own_server, 1)
    environ = environment(shop, {"BROKER": url, "GREENWORKER_RESULTS_URL": url, "KIND": kind})
    command = [sys.executable, "crowd.py", action]
    done = subprocess.run(command, cwd=shop, env=environ, capture_output=True, text=True, timeout=50, check=False)
    assert names_the_cures(done.stderr.splitlines()[-1]), done.stderr
    assert waiting_on(own_server.url()) == 1


@pytest.mark.parametrize("kind", ["celery", "native"])
def test_retry_that_holds_the_whole_pool_is_not_lost(own_server, pooled, shop, kind):
    with (
        Worker(shop, app="crowd:app", environ={"BROKER": pooled(own_server, 1), "KIND": kind}) as worker,
        App("shop", broker=own_server.url(), set_as_current=False) as app,
    ):
        app.send_task("crowd.retried")
        wait_until(lambda: notes_of(shop) == ["retried"], 40.0, state=lambda: worker.output)


@pytest.mark.parametrize("driver", [psycopg, psycopg2])
def test_joined_task_needs_a_second_connection_only_for_a_new_queue(own_server, pooled, driver):
    publish(own_server.url(), [1])
    url = pooled(own_server, 1)
    with App("shop", broker=url, set_as_current=False) as app, closing(driver.connect(url)) as connection:
        with in_transaction(connection):
            app.send_task("shop.mail", queue="mail")
            with pytest.raises(AppError, match="direct URL"):
                app.send_task("shop.mail", queue="new")
        connection.commit()
    assert waiting_on(own_server.url(), "mail") == 2


def test_pool_that_fills_after_the_task_is_stored_does_not_fail_its_sender(own_server, pooled):
    url = pooled(own_server, 1)
    with closing(driver_at(url).database()) as database, psycopg.connect(url) as holder, in_transaction(holder):
        database.connect()
        holder.execute("SELECT 1")
        announce(database, ["mail"])


@pytest.mark.parametrize("fault", ["silence", "lock", "restart"])
def test_task_in_a_transaction_waits_out_an_outage_behind_the_pooler(own_server, pooled, shop, fault):
    with Proxy(own_server.port) as network:
        environ = {"BROKER": pooled(network, 20), "KIND": "celery"}
        with Worker(shop, app="crowd:app", environ=environ) as worker:
            fill_pool(shop, own_server, 1, 1)
            with ExitStack() as outage:
                if fault == "silence":
                    network.freeze()
                    outage.callback(network.resume)
                elif fault == "lock":
                    outage.enter_context(locked(own_server, "greenworker.messages"))
                else:
                    own_server.stop()
                    outage.callback(own_server.start)
                (shop / "send").touch()
                worker.wait_for_line("still trying", 90.0)
            wait_until(lambda: "0 sent" in notes_of(shop), 60.0, state=lambda: notes_of(shop))
    assert not any(map(names_the_cures, notes_of(shop)))


def test_full_pool_is_named_to_a_caller_whose_transaction_is_unknown(own_server, pooled):
    url = pooled(own_server, 1)
    with psycopg.connect(url) as holder:
        holder.execute("SELECT 1")
        with pytest.raises(BrokerError, match=r"pooler.*direct URL"):
            driver_at(url).connect()


@pytest.mark.parametrize("parameters", ["", "?target_session_attrs=read-write"])
def test_promotion_behind_a_pooler_that_has_met_the_replica(own_server, pooled, parameters):
    with Postgres(50, primary_port=own_server.port) as replica:
        url = pooled(replica, 2) + parameters
        with pytest.raises(BrokerError, match="read-only"):
            driver_at(url).connect()
        replica.execute("SELECT pg_promote()")
        with closing(driver_at(url).database()) as database:
            publish(url, [1])
            database.server.call_blocking("INSERT INTO greenworker.queues VALUES ('native thread')")
        assert query(replica.url(), "SELECT name FROM queues ORDER BY name") == [("mail",), ("native thread",)]


def test_pooler_that_has_met_a_former_primary_is_passed_over(own_server, pooled):
    with Postgres(50) as former:
        url = pooled(former, 2).removesuffix("/shop") + f",127.0.0.1:{own_server.port}/shop"
        former.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        former.execute("SELECT pg_reload_conf()")
        wait_until(lambda: former.execute("SHOW transaction_read_only") == [("on",)])
        publish(url, [1])
    assert waiting_on(own_server.url(), "mail") == 1
