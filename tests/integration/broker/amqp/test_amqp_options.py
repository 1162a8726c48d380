"""A Celery project's options for RabbitMQ: TLS, IPv6 addresses and broker_pool_limit."""

from __future__ import annotations

import json
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from greenworker.app.services import connect
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.connection import ConnectionOptions
from greenworker.celery_compat.config.settings import with_project
from greenworker.errors import BrokerError
from greenworker.settings import load_settings
from tests.conftest import skip_or_fail
from tests.support.programs import load_program
from tests.support.scene import OpenScene
from tests.support.servers import amqp_certificates
from tests.support.servers.rabbitmq import RabbitMQ, free_port
from tests.support.worker import Worker

Listener = tuple[int, str]  # a port, and the path of its CA file


@pytest.fixture
def tls(request: pytest.FixtureRequest, rabbitmq: RabbitMQ, tmp_path: Path) -> Listener:
    """A TLS listener on ::1, which its certificate does not name."""
    skip_or_fail(request, amqp_certificates.missing())
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 here")
    made, port = amqp_certificates.make_certificates(tmp_path), free_port()
    rabbitmq.evaluate(
        "{ok, _} = application:ensure_all_started(ssl),"
        f'ok = rabbit_networking:start_ssl_listener({{"::1", {port}}},'
        f' [{{certfile, "{made.certificate}"}}, {{keyfile, "{made.key}"}}], 1).'
    )
    return port, str(made.ca)


def cipher_of(port: int, **use_ssl: Any) -> str:
    """Connect like a worker whose project has this ``broker_use_ssl``, and return the negotiated cipher."""
    with Celery("shop", broker=f"amqp://guest:guest@[::1]:{port}//", set_as_current=False) as celery:
        celery.conf.broker_use_ssl = use_ssl
        settings = with_project(load_settings(config_files=(), environ={}), celery)
        assert settings.broker.url == (f"amqps://guest:guest@[::1]:{port}//",)
        with connect(settings) as connection:
            return str(connection.connection.sock.cipher()[0])


@pytest.mark.filterwarnings("ignore:ssl.PROTOCOL_TLSv1_2 is deprecated")
def test_tls_options_are_passed_on(tls: Listener) -> None:
    port, ca = tls
    assert cipher_of(port, ca_certs=ca, server_hostname="localhost")
    assert cipher_of(port, context={"cafile": ca, "check_hostname": True}, server_hostname="localhost")
    cipher = "ECDHE-ECDSA-AES128-GCM-SHA256"
    assert cipher_of(port, cert_reqs=ssl.CERT_NONE, ciphers=cipher, ssl_version=ssl.PROTOCOL_TLSv1_2) == cipher


def test_certificate_is_verified_with_custom_tls_options(tls: Listener) -> None:
    port, ca = tls
    with pytest.raises(BrokerError, match=r"not valid for 'other\.test'"):
        cipher_of(port, ca_certs=ca, server_hostname="other.test")
    with pytest.raises(BrokerError, match="not valid for '::1'"):
        cipher_of(port, ca_certs=ca, server_hostname=None)
    with pytest.raises(BrokerError, match="not trusted"):  # to py-amqp, unlike redis-py, None means "required"
        cipher_of(port, cert_reqs=None, server_hostname="localhost")


def test_ssl_check_hostname_turns_off_only_that_check(tls: Listener) -> None:
    port, ca = tls
    url = f"amqps://guest:guest@[::1]:{port}//?ssl_check_hostname=false"
    open_amqp(url, ConnectionOptions(tls_ca=ca)).release()
    with pytest.raises(BrokerError, match="not trusted"):
        open_amqp(url, ConnectionOptions())


def test_pool_limit_of_one_opens_logged_number_of_connections(
    open_scene: OpenScene, rabbitmq: RabbitMQ, tmp_path: Path
) -> None:
    scene = open_scene("rabbitmq")
    scene.send("shop.parent", count=300)
    scene.client.close()
    settings = {"broker_pool_limit": 1, "worker_send_task_events": True}
    environ = {"BROKER": scene.url, "SETTINGS": json.dumps(settings)}
    files = {"shop.py": load_program("amqp_options/project")}
    with Worker(tmp_path, app="shop", files=files, environ=environ, arguments=["-P", "gevent"]) as worker:
        worker.wait_for_line("holds up to 4 connections")
        worker.wait_for_line(r"shop\.child.* succeeded", 60.0, count=300)
        vhost = scene.url.rpartition("/")[2]
        assert rabbitmq.evaluate(f'length(rabbit_connection_tracking:list(<<"{vhost}">>)).') == "4"
