"""The TLS and login options that Celery accepts for Redis reach the server, and none weakens more than it says."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from greenworker.broker.connection import ConnectionOptions, LoginRefusedError
from greenworker.broker.drivers import open_any
from tests.conftest import skip_or_fail
from tests.support import amqp_certificates, redis_server
from tests.support.rabbitmq import free_port
from tests.support.redis_server import RedisServer

OTHER_HOST = "127.0.0.2"  # an address of the server that is not in its certificate


@dataclass(frozen=True)
class TlsServer:
    port: int
    plain_port: int
    files: amqp_certificates.Certificates


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsServer]:
    skip_or_fail(request, amqp_certificates.missing() or redis_server.missing())
    folder = tmp_path_factory.mktemp("redis-tls")
    files, port = amqp_certificates.make_certificates(folder / "certificates"), free_port()
    options: dict[str, str | list[str]] = {
        "bind": ["127.0.0.1", OTHER_HOST, "-::1"],
        "tls-port": str(port),
        "tls-cert-file": str(files.certificate),
        "tls-key-file": str(files.key),
        "tls-ca-cert-file": str(files.ca),
        "tls-auth-clients": "optional",
    }
    with RedisServer(folder / "server", options=options) as redis:
        yield TlsServer(port, redis.port, files)


def test_without_the_hostname_check_the_certificate_is_still_verified(server: TlsServer) -> None:
    url, trusting = f"rediss://{OTHER_HOST}:{server.port}/0", ConnectionOptions(tls_ca=str(server.files.ca))
    with pytest.raises(LoginRefusedError, match="set \\[broker\\] tls_ca"):
        open_any([f"{url}?ssl_check_hostname=false"], ConnectionOptions())
    with pytest.raises(LoginRefusedError, match="use a host name from the certificate"):
        open_any([url], trusting)
    open_any([f"{url}?ssl_check_hostname=false"], trusting).release()
