"""RabbitMQ over TLS: certificate verification, small and large messages, and stopping a listener."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from greenworker.broker.amqp.connection import AmqpConnection
from tests.conftest import skip_or_fail
from tests.support.broker.amqp_process import run
from tests.support.greenproc import each_pool
from tests.support.programs import load_program
from tests.support.servers import amqp_certificates
from tests.support.servers.amqp_certificates import Certificates, make_certificates
from tests.support.servers.rabbitmq import RabbitMQ

pytestmark = pytest.mark.quick_cases("gevent")


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates | None:
    if amqp_certificates.missing():
        return None
    return make_certificates(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def tls_port(rabbitmq_session: RabbitMQ | None, certificates: Certificates | None) -> int | None:
    if rabbitmq_session is None or certificates is None:
        return None
    return rabbitmq_session.listen_with_tls(certificates.certificate, certificates.key)


@pytest.fixture
def tls_url(request: pytest.FixtureRequest, rabbitmq: RabbitMQ, tls_port: int | None) -> str:
    skip_or_fail(request, amqp_certificates.missing())
    return rabbitmq.new_vhost().replace("amqp://", "amqps://").replace(f":{rabbitmq.port}/", f":{tls_port}/")


@each_pool
def test_certificate_is_verified(pool: str, tls_url: str, certificates: Certificates, tmp_path: Path) -> None:
    other = make_certificates(tmp_path / "other", "somebody else")
    run(
        pool,
        load_program("amqp_tls/verification"),
        tls_url,
        certificates.ca,
        other.ca,
    )


@each_pool
def test_listener_over_tls_stops_without_error(pool: str, tls_url: str, certificates: Certificates) -> None:
    run(
        pool,
        load_program("amqp_tls/listener"),
        tls_url,
        certificates.ca,
    )


@each_pool
def test_messages_over_tls(pool: str, tls_url: str, certificates: Certificates) -> None:
    """Many small messages, acked while more arrive, and one that spans many TLS records."""
    run(
        pool,
        load_program("amqp_tls/messages"),
        tls_url,
        certificates.ca,
    )


@pytest.mark.timeout(20)
def test_unanswered_handshake_times_out() -> None:
    """tests/conformance/test_installation.py also runs this on amqp 5.1, which would wait for ever."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        connection = AmqpConnection(f"127.0.0.1:{silent.getsockname()[1]}", ssl=True, connect_timeout=0.1)
        with pytest.raises(TimeoutError, match="handshake"):
            connection.connect()
