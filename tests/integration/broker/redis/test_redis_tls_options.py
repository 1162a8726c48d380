"""The TLS and login options that Celery accepts for Redis are applied, and each disables only its own check."""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from greenworker.broker.connection import ConnectionOptions, LoginRefusedError
from greenworker.broker.drivers import open_any
from tests.conftest import skip_or_fail
from tests.support.scene import Scene
from tests.support.servers import amqp_certificates, redis_server
from tests.support.servers.rabbitmq import free_port
from tests.support.servers.redis_server import RedisServer, client
from tests.support.worker import Worker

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


def serve(folder: Path, server: TlsServer, database: int, **settings: Any) -> None:
    """Check that a worker of a Celery project with ``settings`` runs tasks, stores results and answers a ping."""
    plain = f"redis://127.0.0.1:{server.plain_port}/{database}"
    with (
        Worker(
            folder, app="tests.support.task_modules.failover_tasks:app", environ={"SETTINGS": json.dumps(settings)}
        ) as worker,
        Scene(folder, plain, results=plain) as scene,
    ):
        assert scene.call("gathers").get(timeout=60) == 3
        assert scene.client.control.ping(timeout=30, limit=1)
        assert worker.stop() == 0


@pytest.mark.full
def test_a_projects_options_for_redis_py_are_passed_on(server: TlsServer, tmp_path: Path) -> None:
    key = tmp_path / "protected.key"
    protect = ["openssl", "pkey", "-in", str(server.files.key), "-aes128", "-passout", "pass:phrase", "-out", str(key)]
    subprocess.run(protect, check=True, timeout=30)
    admin = client(f"redis://127.0.0.1:{server.plain_port}")
    admin.execute_command("ACL", "SETUSER", "shop", "on", ">token", "~*", "&*", "+@all")
    tls = {
        "ssl_cert_reqs": "required",
        "ssl_check_hostname": False,
        "ssl_ca_data": server.files.ca.read_text(),
        "ssl_certfile": str(server.files.certificate),
        "ssl_keyfile": str(key),
        "ssl_password": "phrase",
    }
    provider = "credential_provider=tests.support.task_modules.failover_tasks.Tokens"
    url = f"redis://nobody:wrong@{OTHER_HOST}:{server.port}/1?{provider}"
    serve(tmp_path, server, 1, broker_url=url, result_backend=url, broker_use_ssl=tls, redis_backend_use_ssl=tls)


@pytest.mark.full
def test_a_project_may_use_ipv6_and_none_for_no_verification(server: TlsServer, tmp_path: Path) -> None:
    try:
        socket.create_connection(("::1", server.plain_port), timeout=5.0).close()
    except OSError:
        pytest.skip("no IPv6 here")
    url = f"rediss://[::1]:{server.port}/2"
    backend = f"{url}?ssl_cert_reqs=none"
    serve(tmp_path, server, 2, broker_url=url, result_backend=backend, broker_use_ssl={"ssl_cert_reqs": None})
