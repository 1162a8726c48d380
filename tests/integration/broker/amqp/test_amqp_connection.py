"""Connecting to RabbitMQ and losing the connection: error messages, heartbeats, alarms and disconnects."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.connection import ConnectionOptions
from greenworker.errors import BrokerError
from tests.conftest import skip_or_fail
from tests.support.broker.amqp_process import run
from tests.support.greenproc import each_pool, in_full_each_pool, patched_source
from tests.support.programs import load_program
from tests.support.servers import rabbitmq as rabbitmq_support
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ, free_port

pytestmark = pytest.mark.quick_cases("gevent")


@each_pool
def test_connection_errors_suggest_fix_and_hide_password(pool: str, rabbitmq: RabbitMQ) -> None:
    run(
        pool,
        load_program("amqp_connection/refusals"),
        rabbitmq.url,
        str(rabbitmq.port),
        str(free_port()),
    )


@in_full_each_pool
def test_connecting_to_silent_broker_times_out(pool: str, rabbitmq: RabbitMQ) -> None:
    with Proxy(rabbitmq.port) as proxy:
        proxy.freeze()
        run(
            pool,
            load_program("amqp_connection/silent_broker"),
            rabbitmq.url,
            str(proxy.port),
        )


def test_url_parameters_are_applied(rabbitmq_url: str) -> None:
    """Unsupported parameters are ignored here, and reported at start-up."""
    url = f"{rabbitmq_url}?heartbeat=17&connection_timeout=2500&connection_attempts=3"
    with open_amqp(url, ConnectionOptions()) as connection:
        assert (connection.heartbeat, connection.connect_timeout) == (17, 2.5)
    with pytest.raises(BrokerError, match="heartbeat: expected a number, got 'often'"):
        open_amqp(f"{rabbitmq_url}?heartbeat=often", ConnectionOptions())


def test_password_may_contain_special_characters(rabbitmq: RabbitMQ) -> None:
    password = "a;b#c/d?e:f%25[g]"
    rabbitmq.set_password("odd", "a;b#c/d?e:f%[g]")
    rabbitmq.allow("odd", "/")
    run(
        "threads",
        load_program("amqp_connection/special_password"),
        f"amqp://odd:{password}@127.0.0.1:{rabbitmq.port}//",
    )


@each_pool
def test_failover_uses_first_reachable_broker(pool: str, rabbitmq: RabbitMQ, rabbitmq_url: str) -> None:
    run(
        pool,
        load_program("amqp_connection/failover"),
        rabbitmq_url,
        str(free_port()),
    )


@in_full_each_pool
@pytest.mark.parametrize("state", ["idle", "awaiting a reply", pytest.param("asking late", marks=pytest.mark.full)])
def test_heartbeats_keep_idle_connection_alive_and_detect_frozen_one(pool: str, state: str, rabbitmq: RabbitMQ) -> None:
    """The proxy freezes when the process asks for it on stdout. Until then the connection must stay up."""
    import subprocess
    import sys

    from tests.support.greenproc import ROOT

    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        script = load_program("amqp_connection/heartbeats")
        with subprocess.Popen(
            [sys.executable, "-c", patched_source(pool, script), rabbitmq.url_of(vhost, proxy.port), state],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            assert process.stdin is not None and process.stdout is not None
            said = process.stdout.readline()
            proxy.freeze()
            _, errors = process.communicate("frozen\n", timeout=40)
            assert said == "freeze\n", errors
            assert process.returncode == 0, errors


@in_full_each_pool
def test_blocked_event_loop_is_not_mistaken_for_missed_heartbeats(pool: str, rabbitmq_url: str) -> None:
    """Nothing is read for three heartbeat intervals, but the broker's heartbeats are in the socket buffer."""
    run(
        pool,
        load_program("amqp_connection/blocked_loop"),
        rabbitmq_url,
    )


@each_pool
def test_every_method_reports_disconnect_as_lost_connection(pool: str, rabbitmq: RabbitMQ) -> None:
    vhost = rabbitmq.new_vhost().rpartition("/")[2]
    with Proxy(rabbitmq.port) as proxy:
        run(
            pool,
            load_program("amqp_connection/cut"),
            rabbitmq.url_of(vhost, proxy.port),
            rabbitmq.url_of(vhost),
        )


@pytest.mark.full  # starts its own RabbitMQ; the quick tier covers disconnects
@in_full_each_pool
def test_killed_broker_is_reported_as_lost_connection(
    pool: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    skip_or_fail(request, rabbitmq_support.missing())
    server = RabbitMQ(tmp_path / "own")
    server.start()
    try:
        assert server.pid is not None
        run(
            pool,
            load_program("amqp_connection/killed_broker"),
            server.url,
            str(server.pid),
        )
    finally:
        server.stop()


@in_full_each_pool
def test_alarm_is_reported_and_consuming_continues(pool: str, rabbitmq: RabbitMQ) -> None:
    url = rabbitmq.new_vhost()
    raise_alarm, clear = (
        "vm_memory_monitor:set_vm_memory_high_watermark({absolute, 1000000}).",
        ("vm_memory_monitor:set_vm_memory_high_watermark({absolute, 4000000000})."),
    )
    import subprocess
    import sys

    from tests.support.greenproc import ROOT

    script = load_program("amqp_connection/alarm")
    try:
        with subprocess.Popen(
            [sys.executable, "-c", patched_source(pool, script), url],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            assert process.stdin is not None and process.stdout is not None
            for said, action in (("alarm\n", raise_alarm), ("clear\n", clear)):
                if process.stdout.readline() == said:
                    rabbitmq.evaluate(action)
                    process.stdin.write("done\n")
                    process.stdin.flush()
            _, errors = process.communicate(timeout=40)
            assert process.returncode == 0, errors
    finally:
        rabbitmq.evaluate(clear)
