"""What the driver needs of the server, and what it does when that is missing, pooled, read-only or slow."""

from __future__ import annotations

import math
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from greenworker.broker.connection import ConnectionOptions, LoginRefusedError
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import make_driver
from greenworker.broker.limits.store import LimitStoreOptions, PermitClaim
from greenworker.broker.postgresql import health
from greenworker.errors import BrokerError
from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.broker.amqp_scenes import number_of
from tests.support.broker.postgresql import MAIL, driver_at, publish, separately
from tests.support.broker.sources import PumpedSource
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import waiting_on
from tests.support.servers import pgbouncer
from tests.support.servers.amqp_certificates import make_certificates
from tests.support.servers.postgres import Postgres, query
from tests.support.servers.proxy import Proxy
from tests.support.worker import Worker, environment


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (("/shop?", "/shoq?"), 'database "shoq" does not exist'),
        (("schema=", "schema=My"), "expected lowercase letters"),
        (("schema=", "sslmod="), 'query parameter: "sslmod"'),
        (("s3cret", "s3cret%zz"), "invalid URL"),
    ],
)
def test_wrong_url_is_explained_without_its_password(postgresql_url, change, text):
    with pytest.raises(BrokerError, match=text) as raised:
        driver_at(postgresql_url.replace("shop@", "shop:s3cret@").replace(*change)).connect()
    assert "s3cret" not in str(raised.value)


def test_any_name_is_stored(postgresql_url):
    queue = QueueSpec("caf\u00e9 \"\\u0041' \0\ud800\n")
    with closing(PumpedSource(postgresql_url, [queue], 10)) as consumer:
        publish(postgresql_url, [1], queue)
        assert consumer.take(1)[0].queue == queue.name
    assert driver_at(postgresql_url).count_queues([queue.name]).queues[queue.name].depth == 1


def test_limits_are_exact_whatever_the_default_isolation(postgresql_url):
    url = f"{postgresql_url}&options=-c%20default_transaction_isolation%3Dserializable"

    def claim(url):
        with closing(driver_at(url).limit_store(LimitStoreOptions())) as store:
            claims = [PermitClaim(f"key{number}", url, 60.0, permits=3) for number in range(50)]
            return sum(store.acquire([each])[0].holder == url for each in claims)

    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(claim, separately(url, 8))) == 3 * 50


def test_lost_replies_neither_duplicate_nor_strand_a_message(postgresql_session, postgresql_url):
    publish(postgresql_url, [0])
    with Proxy(postgresql_session.port) as proxy, closing(psycopg.connect(postgresql_session.url())) as blocker:
        url = postgresql_url.replace(f":{postgresql_session.port}/", f":{proxy.port}/")
        table = postgresql_url.rpartition("=")[2] + ".messages"

        def cut_while_waiting(function):
            """The statement goes on after the cut, and commits."""
            wait_until(
                lambda: postgresql_session.execute(
                    f"SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ '{function}'"
                )
            )
            proxy.freeze()
            blocker.commit()
            wait_until(
                lambda: (
                    not postgresql_session.execute(
                        "SELECT 1 FROM pg_stat_activity WHERE state = 'active' AND usename = 'shop'"
                    )
                )
            )
            proxy.cut()
            proxy.resume()

        with ThreadPoolExecutor(1) as thread, closing(PumpedSource(url, [MAIL], 10)) as consumer:
            blocker.execute(f"LOCK {table} IN SHARE MODE")
            sending = thread.submit(publish, url, [1])
            cut_while_waiting("publish")
            sending.result()
            assert waiting_on(postgresql_url, "mail") == 2

            consumer.source._session.run_at = math.inf  # or the periodic call would be the one that waits
            blocker.execute(f"LOCK {table} IN SHARE MODE")
            cutting = thread.submit(cut_while_waiting, "settle_and_claim")
            deliveries = consumer.take(2)
            cutting.result()
            assert [(number_of(each), each.redelivered) for each in deliveries] == [(0, False), (1, False)]


def test_doctor_names_an_old_snapshot(postgresql_session, postgresql_url, monkeypatch):
    monkeypatch.setattr(health, "OLD_TRANSACTIONS", 3)
    with psycopg.connect(postgresql_session.url(), application_name="report") as old:
        old.execute("SELECT txid_current()")
        for number in range(4):
            publish(postgresql_url, [number])
        assert driver_at(postgresql_url).health().old_snapshot == (
            f"process {old.info.backend_pid} of user shop, application report"
        )


def test_unchanged_celery_sends_without_importing_greenworker(postgresql_url, open_scene):
    for scene in open_scene(url=postgresql_url), open_scene("sqlite"):
        program = f"from celery import Celery; Celery(broker={scene.url!r}).send_task('tests.add', (1, 2))"
        subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
        assert scene.waiting() == 1


@pytest.mark.full
def test_worker_runs_through_pgbouncer(request, postgresql_session, postgresql_url, open_scene):
    skip_or_fail(request, pgbouncer.missing())
    with pgbouncer.pgbouncer(postgresql_session, "transaction", 2) as port:
        url = postgresql_url.replace(f":{postgresql_session.port}/", f":{port}/")
        scene = open_scene(url=url, results=url, **{"limit tests.add": {"max_running": 1, "running_scope": "cluster"}})
        [worker] = scene.start("worker")
        assert [scene.run("add", number, 1) for number in range(3)] == [1, 2, 3]
        assert scene.client.control.ping(timeout=20.0, limit=1)
        assert worker.stop() == 0
        assert worker.output.count("WARNING") == 1  # of the shutdown


@pytest.mark.full
def test_worker_leaves_a_server_that_has_become_read_only(own_server, open_scene):
    with Postgres(50) as second:
        url = f"postgresql://shop@127.0.0.1:{own_server.port},127.0.0.1:{second.port}/shop"
        scene = open_scene(url=url, results=url, broker={"lease_timeout": "3s"})
        [worker] = scene.start("worker")
        assert scene.run("add", 1, 1) == 2
        own_server.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        own_server.execute("SELECT pg_reload_conf()")
        worker.wait_for_line("read-only transaction|has restarted or failed over")  # by which call notices it first
        assert scene.run("add", 1, 2) == 3
        assert worker.stop() == 0


@pytest.mark.full
def test_busy_worker_has_four_connections_and_an_idle_one_few_calls(own_server, open_scene):
    url = f"{own_server.url()}?application_name=worker"
    scene = open_scene(url=own_server.url(), results=own_server.url(), task={"history": "1h"})
    limits = {"limit tests.work": {"max_running": 1_000, "running_scope": "cluster"}}
    scene.start("worker", broker={"url": url}, results={"url": url}, worker={"concurrency": 1_000}, **limits)
    scene.send("work", 3.0, count=2_000)
    counts = []

    def has_ended():
        counts.append(len(own_server.execute("SELECT 1 FROM pg_stat_activity WHERE application_name = 'worker'")))
        return len(scene.ids("end")) == 2_000

    wait_until(has_ended, 90.0)
    assert max(counts) <= 4
    wait_until(lambda: scene.held() == 0)
    own_server.execute("ALTER SYSTEM SET log_statement = 'all'")
    own_server.execute("SELECT pg_reload_conf()")
    permits = "SELECT * FROM greenworker.permits"
    wait_until(lambda: len(own_server.execute(permits)) < 10, state=lambda: own_server.execute(permits)[:10])

    def count_calls():
        log = own_server.log
        return log.count("LOG:  execute") - log.count("set_config('statement_timeout'")

    before = count_calls()
    began = time.monotonic()
    wait_until(lambda: count_calls() >= before + 50, 60.0)
    speed.at_most(50 / (time.monotonic() - began), 5, "calls a second when idle")


@pytest.mark.full
def test_it_keeps_the_limits_beside_rabbitmq(postgresql_url, open_scene):
    limits = {
        "limit tests.work": {"max_running": 2, "running_scope": "cluster"},
        "cluster": {"store_url": postgresql_url},
    }
    scene = open_scene("rabbitmq", **limits)
    scene.start("one", "two")
    scene.send("work", 0.1, count=20)
    wait_until(lambda: len(scene.ids("end")) == 20)
    running = peak = 0
    for line in scene.journal.lines():
        running += {"begin": 1, "end": -1}[line["event"]]
        peak = max(peak, running)
    assert peak == 2


@pytest.mark.full
def test_certificate_of_the_settings_is_verified(own_server, open_scene, tmp_path):
    certificates, others = make_certificates(tmp_path / "ours"), make_certificates(tmp_path / "others", "others")
    own_server.use_tls(certificates.certificate, certificates.key)
    url = own_server.url("postgres")
    with pytest.raises(LoginRefusedError, match="certificate verify failed"):
        make_driver([url], ConnectionOptions(tls_ca=str(others.ca))).connect()
    scene = open_scene(url=url, results=url, broker={"tls_ca": certificates.ca})
    scene.start("worker")
    text = "x" * 1_000_000
    assert scene.run("add", text, "y") == text + "y"
    assert scene.client.control.ping(timeout=20.0, limit=1)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["pg", "sqlite"])
def test_celery_project_keeps_its_bindings_broadcasts_and_rpc_results(postgresql_url, open_scene, kind):
    scene = open_scene(url=postgresql_url) if kind == "pg" else open_scene("sqlite")
    folder, is_server = scene.folder, kind == "pg"
    environ = {"BROKER": scene.url, **({"BACKEND": "rpc://"} if is_server else {})}
    with Worker(folder, app="routed", files={"routed.py": load_program("postgresql/routed")}, environ=environ):
        command = [sys.executable, "-c", "import routed; routed.send()"]
        subprocess.run(command, cwd=folder, env=environment(folder, environ), check=True, timeout=60)
        notes, expected = folder / "notes", ["all"] * (1 + is_server) + ["order.a.b", "refund.a"]
        wait_until(lambda: notes.exists() and sorted(notes.read_text().split()) == expected, state=notes.read_text)
    if is_server:  # otherwise each restart would leave a queue that collects broadcasts
        assert query(scene.url, "SELECT expires_at IS NOT NULL FROM queues WHERE name ~ '^bcast'") == [(True,)]
