"""Locks, refused logins, changing passwords and long outages: nothing is lost, and nothing runs twice."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from celery import Celery

from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.postgresql import publishing, transport
from greenworker.broker.postgresql.connection import CancelledCallError, InterruptedCallError
from greenworker.errors import BrokerError, PublishError
from tests.conftest import skip_or_fail
from tests.support.broker.postgresql import MAIL, driver_at, locked, publish, schema_of
from tests.support.broker.sources import PumpedSource
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import counted, waiting_on
from tests.support.servers import pgbouncer
from tests.support.servers.postgres import query
from tests.support.servers.proxy import Proxy
from tests.support.worker import Worker, environment

BLOCKED = "SELECT query_start FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
# The test servers notice that a client has gone. By default, a server does not.
UNWATCHED = "&options=-c%20client_connection_check_interval%3D0"


@pytest.fixture
def proxy(postgresql_session):
    with Proxy(postgresql_session.port) as opened:
        yield opened


def through(proxy, url):
    return url.replace(f":{proxy.target_port}/", f":{proxy.port}/")


@pytest.mark.parametrize("has_pooler", [False, True])
def test_call_that_times_out_ends_on_the_server(request, postgresql_session, postgresql_url, has_pooler):
    url = postgresql_url + UNWATCHED
    with ExitStack() as stack:
        if has_pooler:
            skip_or_fail(request, pgbouncer.missing())
            port = stack.enter_context(pgbouncer.pgbouncer(postgresql_session, "transaction", 1))
            url = postgresql_url.replace(f":{postgresql_session.port}/", f":{port}/")
        database = stack.enter_context(closing(driver_at(url).database()))
        pid = database.value("SELECT pg_backend_pid()")
        with locked(postgresql_session, f"{schema_of(url)}.messages"):
            with pytest.raises(PublishError, match=r"^not published: .*is a table locked"):
                publish(url, [1], timeout=2.0)
            assert postgresql_session.execute(BLOCKED) == []
        assert database.value("SELECT pg_backend_pid()") == pid
        assert query(url, "SHOW statement_timeout") == [("0",)]  # the pooler's other clients keep theirs


def test_call_that_arrives_after_its_timeout_does_not_run(postgresql_session, postgresql_url, proxy):
    with closing(driver_at(through(proxy, postgresql_url) + UNWATCHED).database()) as database:
        pid = database.value("SELECT pg_backend_pid()")
        proxy.freeze()
        with pytest.raises(InterruptedCallError):
            database.call("INSERT INTO greenworker.queues VALUES ('late')", timeout=2.0)
        proxy.resume()
        wait_until(lambda: not postgresql_session.execute(f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid}"))
    assert query(postgresql_url, "SELECT name FROM queues") == []


def test_slow_statement_is_cancelled(postgresql_url):
    with closing(driver_at(postgresql_url).database()) as database, pytest.raises(CancelledCallError):
        database.call("SELECT pg_sleep(60)", timeout=2.0)


@pytest.mark.parametrize("fault", ["lock", "lost reply"])
def test_celerys_retries_publish_once(postgresql_session, postgresql_url, proxy, monkeypatch, fault):
    url, errors = through(proxy, postgresql_url) + UNWATCHED, []
    policy = {"max_retries": 20, "interval_start": 0, "errback": lambda exc, interval: errors.append(exc)}
    with Celery(broker=url, set_as_current=False) as app, ThreadPoolExecutor(1) as thread:
        app.send_task("first")
        monkeypatch.setattr(transport, "CALL_TIMEOUT", 2.0)
        with locked(postgresql_session, f"{schema_of(url)}.messages", "SHARE"):
            sending = thread.submit(app.send_task, "second", retry_policy=policy)
            wait_until(lambda: errors if fault == "lock" else postgresql_session.execute(BLOCKED))
            proxy.freeze()
        wait_until(lambda: errors)
        proxy.resume()
        sending.result(60)
    assert waiting_on(postgresql_url) == 2


def test_celery_sends_after_it_has_reconnected_to_declare_a_queue(postgresql_session, postgresql_url):
    url, errors = f"{postgresql_url}&options=-c%20lock_timeout%3D500", []
    policy = {"max_retries": 20, "errback": lambda exc, interval: errors.append(exc)}
    with Celery(broker=url, set_as_current=False) as app, ThreadPoolExecutor(1) as thread:
        app.send_task("first")
        with locked(postgresql_session, f"{schema_of(url)}.messages"):
            sending = thread.submit(app.send_task, "second", queue="mail", retry_policy=policy)
            wait_until(lambda: errors)
        sending.result(60)
    assert waiting_on(postgresql_url, "mail") == 1


def test_silent_connection_does_not_use_up_a_long_timeout(postgresql_session, postgresql_url, proxy, monkeypatch):
    monkeypatch.setattr(publishing, "CALL_TIMEOUT", 1.0)
    with Proxy(proxy.port) as endpoint:
        url = through(endpoint, through(proxy, postgresql_url))
        with closing(driver_at(url).database()) as database:
            database.connect()
            proxy.freeze()
            endpoint.target_port = postgresql_session.port
            publish(url, [1], timeout=30.0)
    assert waiting_on(postgresql_url, "mail") == 1


@pytest.mark.parametrize("survivor", ["pool", "listener"])
def test_one_connection_is_enough_when_logins_are_refused(postgresql_session, postgresql_url, role, survivor):
    postgresql_session.execute(f"GRANT shop TO {role}")
    url = postgresql_url.replace("//shop@", f"//{role}@")
    ours = f"FROM pg_stat_activity WHERE usename = '{role}'"
    with closing(PumpedSource(url, [MAIL], 100)) as consumer, ThreadPoolExecutor(8) as threads:
        consumer.pump_until(lambda: postgresql_session.execute(f"SELECT 1 {ours} AND query ~ 'LISTEN'"))
        postgresql_session.execute(f"ALTER ROLE {role} CONNECTION LIMIT 0")
        postgresql_session.execute(
            f"SELECT pg_terminate_backend(pid, 10000) {ours} AND (query ~ 'LISTEN') = {survivor == 'pool'}"
        )
        sending = [threads.submit(publish, url, [number]) for number in range(50)]
        consumer.pump_until(lambda: len(consumer.got) == 50)
        assert sorted(consumer.numbers) == list(range(50))
        assert [each.exception() for each in sending] == [None] * 50


def test_host_that_answered_is_tried_first(postgresql_url, proxy):
    proxy.refuse()
    url = postgresql_url.replace("@", f"@127.0.0.1:{proxy.port},")
    publish(url, [1])
    attempts = proxy.accepted
    publish(url, [2])
    assert proxy.accepted == attempts > 0


@pytest.mark.parametrize(
    ("provider", "error", "text"),
    [
        ("no.such:function", LoginRefusedError, "expected module:function, got 'no.such:function'"),
        ("os:getpid", LoginRefusedError, "to return a string, got int"),
        ("os:stat", BrokerError, "os:stat raised TypeError"),
    ],
)
def test_wrong_password_provider_is_explained(postgresql_url, provider, error, text):
    with pytest.raises(error, match=text):
        driver_at(f"{postgresql_url}&password_provider={provider}").connect()


@pytest.mark.full
@pytest.mark.parametrize(
    ("parameter", "kind", "isolation"),
    [("django_database=default", "native", "green"), ("password_provider=tokens.base:token", "celery", "process")],
)
def test_each_connection_gets_a_new_password(own_server, tmp_path, parameter, kind, isolation):
    [(rules,)] = own_server.execute("SHOW hba_file")
    Path(rules).write_text("host all postgres 127.0.0.1/32 trust\nhost all shop 127.0.0.1/32 scram-sha-256\n")
    own_server.execute("SELECT pg_reload_conf()")

    def rotate(token):
        (tmp_path / "token").write_text(token)
        own_server.execute(f"ALTER ROLE shop PASSWORD '{token}'")
        own_server.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'")

    rotate("first")
    environ = {"BROKER": f"{own_server.url()}?{parameter}", "KIND": kind, "ENGINE": "tokens"}
    files = {"shop.py": load_program("postgresql/shop"), "tokens/base.py": load_program("postgresql/token_backend")}
    notes = tmp_path / "notes"
    with Worker(
        tmp_path, app="shop:app", files=files, environ=environ, ini={"task": {"isolation": isolation}}
    ) as worker:
        rotate("second")
        command = [sys.executable, "-c", "import shop; shop.order.delay()"]
        subprocess.run(command, cwd=tmp_path, env=environment(tmp_path, environ), check=True, timeout=60)
        wait_until(lambda: notes.exists() and "attempt 1" in notes.read_text(), state=lambda: worker.output)


@pytest.mark.full
@pytest.mark.parametrize("fault", ["stop", "lock"])
def test_outage_longer_than_the_lease_repeats_nothing(own_server, open_scene, fault):
    scene = open_scene(url=own_server.url(), broker={"lease_timeout": "9s"}, worker={"concurrency": 15})
    gate, slow = scene.folder / "gate", scene.proxy()
    [late] = scene.start("late", broker={"url": scene.through(slow)})
    sent = scene.send("held", str(gate), count=15)
    wait_until(lambda: len(scene.ids("begin")) == 15)
    [early] = scene.start("early")
    slow.refuse()
    slow.cut()
    with ExitStack() as outage:
        if fault == "stop":
            own_server.stop()
            outage.callback(own_server.start)
        else:
            outage.enter_context(locked(own_server, "greenworker.messages"))
            slow.refuse(False)
        gate.touch()
        early.wait_for_line("still trying", 60.0)
        if fault == "lock":
            assert len(own_server.execute("SELECT 1 FROM pg_stat_activity WHERE usename = 'shop'")) <= 2 * 3 + 1
    early.wait_for_line("Reconnected to")
    # The other worker takes longer to find the server than an overdue session is given.
    (pause,) = scene.send("work", 4.5)
    scene.wait_notes(2, pause)
    slow.refuse(False)
    wait_until(lambda: scene.held() == scene.waiting() == 0)
    assert counted(scene.ids("begin")) == {} and set(scene.ids("end")) == {*sent, pause}
    assert "lease expired" not in late.output
