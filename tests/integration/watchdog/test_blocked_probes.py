"""While a task blocks the event loop, the worker answers pings and sends heartbeat events, as prefork does."""

from __future__ import annotations

import signal
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from redis import Redis

from tests.support import speed
from tests.support.celery_compat.event_receiver import EventReceiver
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.polling import wait_until
from tests.support.programs import fill, load_program
from tests.support.scene import OpenScene, node
from tests.support.servers.amqp_certificates import make_certificates
from tests.support.servers.rabbitmq import RabbitMQ, free_port
from tests.support.servers.redis_server import RedisServer
from tests.support.worker import Worker, environment

NODE = node("worker")
PONG = [{NODE: {"ok": "pong"}}]
TIMEOUT = 20.0
full = pytest.mark.full
each_broker = pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
each_pool = pytest.mark.parametrize("pool", ["gevent", "eventlet"])


@contextmanager
def blocked(folder: Path, url: str, *flags: str, pool: str = "gevent", **more: Any) -> Iterator[tuple[Worker, Celery]]:
    """Yield a worker whose loop is blocked until ``release``, and a client. ``more`` are Celery's settings."""
    settings = {"broker_url": url, **more}
    files = {"shop.py": fill(load_program("blocked_probes/shop"), settings=settings)}
    arguments = [*flags] if pool == "gevent" else ["-P", pool, *flags]
    worker = Worker(folder, app="shop", ini=BEGIN_GREEN, files=files, arguments=arguments)
    with worker, Celery(set_as_current=False) as client:
        client.conf.update(settings)
        client.send_task("shop.compute", [str(folder / "gate")])
        try:
            worker.wait_for_line("computing")
            yield worker, client
        finally:
            (folder / "gate").touch()  # a supervisor's blocked process would outlive a failed test
        release(worker)
        assert worker.stop() == 0
        assert "Traceback" not in worker.output


def release(worker: Worker) -> None:
    (worker.folder / "gate").touch()
    worker.wait_for_line("computed")


def wait_for_pong(client: Celery) -> None:
    wait_until(lambda: client.control.ping([NODE]) == PONG, TIMEOUT, "a pong")


@each_pool
@pytest.mark.parametrize("broker", ["redis", pytest.param("rabbitmq", marks=full)])
def test_ping_is_answered_once_and_other_commands_wait(broker: str, pool: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    with blocked(scene.folder, scene.url, pool=pool) as (worker, client):
        wait_for_pong(client)
        assert client.control.ping(["other@host"], timeout=0.5) == []
        client.control.revoke("sent-meanwhile")
        # The loop gets this ping too, while the client still waits for more replies.
        assert client.control.ping(timeout=3.0, callback=lambda reply: release(worker)) == PONG
        assert client.control.inspect([NODE], timeout=TIMEOUT).revoked() == {NODE: ["sent-meanwhile"]}


@full
@each_pool
@each_broker
def test_command_lines_and_monitors_see_a_live_node(broker: str, pool: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    with (
        blocked(scene.folder, scene.url, "--heartbeat-interval", "2", pool=pool) as (worker, client),
        EventReceiver(scene.url) as monitor,
    ):
        wait_for_pong(client)
        (scene.folder / "fork").touch()
        worker.wait_for_line("forked")
        for line in (
            "celery -A shop inspect ping",
            f"celery -A shop inspect ping -d {NODE}",
            "greenworker inspect ping -A shop",
        ):
            command = [sys.executable, "-m", *line.split()]
            environ = environment(scene.folder, {})
            if subprocess.run(command, env=environ, timeout=60.0, check=False).returncode:
                speed.miss(f"no reply to {line} within its default timeout")
                subprocess.run([*command, "--timeout", "10"], env=environ, timeout=60.0, check=True)
        monitor.wait_for("worker-heartbeat", 3)
        before, last = monitor.of("worker-heartbeat")[-2:]
        assert (last["hostname"], last["active"], last["freq"]) == (NODE, 1, 2.0)
        speed.at_least(last["timestamp"] - before["timestamp"], 1.5, "the time between heartbeats")


@full
@each_broker
def test_project_with_its_own_exchanges(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    names: dict[str, Any] = {"control_exchange": "shop", "event_exchange": "shop.events"}
    with (
        blocked(scene.folder, scene.url, "--heartbeat-interval", "2", **names) as (_, client),
        EventReceiver(scene.url, **names) as monitor,
    ):
        wait_for_pong(client)
        monitor.wait_for("worker-heartbeat")
        assert scene.celery.control.ping() == []


@full
@each_pool
def test_redis_with_tls_password_prefix_and_pickle(pool: str, redis_url: str, tmp_path: Path) -> None:
    files = make_certificates(tmp_path / "tls")
    port = free_port()
    options = {
        "requirepass": "secret",
        "tls-port": str(port),
        "tls-cert-file": str(files.certificate),
        "tls-key-file": str(files.key),
        "tls-auth-clients": "no",
    }
    settings: dict[str, Any] = {
        "broker_use_ssl": {"ssl_ca_certs": str(files.ca), "ssl_cert_reqs": int(ssl.CERT_REQUIRED)},
        "broker_transport_options": {"global_keyprefix": "shop:"},
        "task_serializer": "pickle",
        "accept_content": ["pickle"],
    }
    with (
        RedisServer(tmp_path / "server", options=options),
        blocked(tmp_path, f"rediss://:secret@localhost:{port}/3", pool=pool, **settings) as (_, client),
    ):
        wait_for_pong(client)


@full
def test_redis_with_a_user_without_a_password(redis_url: str, tmp_path: Path) -> None:
    with RedisServer(tmp_path / "server") as server, Redis(port=server.port) as admin:
        admin.execute_command("ACL", "SETUSER", "shop", "on", "nopass", "~*", "&*", "+@all")
        admin.execute_command("ACL", "SETUSER", "default", "resetchannels")
        with blocked(tmp_path, f"redis://shop@127.0.0.1:{server.port}/0") as (_, client):
            wait_for_pong(client)


@full
@each_pool
def test_rabbitmq_with_tls(pool: str, rabbitmq: RabbitMQ, tmp_path: Path) -> None:
    files = make_certificates(tmp_path / "tls")
    port = rabbitmq.listen_with_tls(files.certificate, files.key)
    url = rabbitmq.new_vhost().replace(f":{rabbitmq.port}/", f":{port}/")
    tls = {"ca_certs": str(files.ca), "cert_reqs": int(ssl.CERT_REQUIRED), "server_hostname": "localhost"}
    with blocked(tmp_path, url, pool=pool, broker_use_ssl=tls) as (_, client):
        wait_for_pong(client)


@full
@each_broker
def test_pings_resume_after_outage_and_frozen_broker_stalls_nothing(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    proxy = scene.proxy()
    with blocked(scene.folder, scene.through(proxy)) as (worker, _):
        wait_for_pong(scene.celery)
        proxy.cut()
        worker.wait_for_line("Cannot answer pings while a task blocks")
        wait_for_pong(scene.celery)
        proxy.freeze()
        reminder = "has blocked the event loop for"  # from the watchdog
        worker.wait_for_line(reminder, 60.0, count=worker.output.count(reminder) + 1)
        release(worker)
        proxy.resume()
        wait_until(scene.celery.control.inspect([NODE]).stats, TIMEOUT, "the listener has reconnected")
        assert "took this node's name" not in worker.output


@full
def test_pings_end_at_hang_after_and_heartbeats_can_be_off(redis_url: str, tmp_path: Path) -> None:
    flags = ("--guardian-hang-after", "8s", "--without-heartbeat")
    with EventReceiver(redis_url) as monitor, blocked(tmp_path, redis_url, *flags) as (worker, client):
        wait_for_pong(client)
        worker.wait_for_line("has blocked the event loop for")  # after 10 s
        assert client.control.ping() == []
        assert monitor.events == []


@full
def test_no_pings_without_remote_control(redis_url: str, tmp_path: Path) -> None:
    with blocked(tmp_path, redis_url, worker_enable_remote_control=False) as (worker, client):
        worker.wait_for_line("Event loop blocked for")
        assert client.control.ping() == []


@full
@each_broker
def test_blocked_process_gives_up_its_name_in_a_reload(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    with blocked(scene.folder, scene.url, "--processes", "2") as (worker, client):

        def names() -> list[str]:
            return sorted(name for reply in client.control.ping() for name in reply)

        wait_until(lambda: len(names()) == 2, TIMEOUT, "both processes answer")
        worker.send(signal.SIGHUP)

        def running_loops() -> list[str]:
            return sorted(name for name in client.control.inspect().stats() or () if ".old-" not in name)

        wait_until(lambda: len(running_loops()) == 2, 60.0, "the blocked process has a successor")
        wait_until(lambda: len(found := names()) == len(set(found)) == 2, TIMEOUT, "one reply for each name", names)
