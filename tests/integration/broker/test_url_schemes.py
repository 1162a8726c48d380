"""A full worker on every URL scheme that has a driver: it runs tasks, stores results, sends links and answers pings.

All servers require a password, and TLS certificates are verified.
"""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from greenworker.settings.urls import BROKERS, KOMBU
from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.scene import OpenScene, node, sqlite_url
from tests.support.servers import amqp_certificates, redis_server
from tests.support.servers.amqp_certificates import Certificates, make_certificates
from tests.support.servers.rabbitmq import RabbitMQ, free_port
from tests.support.servers.redis_server import MASTER_NAME, RedisServer, Sentinel
from tests.support.tiers import quick_only
from tests.support.worker import Worker

AMQP = ("amqp", "pyamqp", "amqps")
REDIS = ("redis", "rediss", "redis+socket", "sentinel", "sentinel+tls")
PROJECT = "tests.support.celery_compat.celery_tasks"
PONG = [{node("worker"): {"ok": "pong"}}]
THROUGH_KOMBU = "Using kombu's transport for broker"
TIMEOUT = 20.0
PASSWORD, SENTINEL_PASSWORD = "for-redis", "for-sentinels"


@dataclass(frozen=True)
class Target:
    """A broker and a result store, as both greenworker settings and Celery settings."""

    url: str
    results: str
    celery: Mapping[str, Any] = field(default_factory=dict)
    tls: Mapping[str, object] = field(default_factory=dict)  # keys of [broker]


@pytest.fixture(scope="module")
def certificates(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    skip_or_fail(request, amqp_certificates.missing())
    return make_certificates(tmp_path_factory.mktemp("tls"))


def amqp_target(scheme: str, server: RabbitMQ, certificates: Certificates) -> Target:
    """Create a virtual host, and return its target."""
    url = server.new_vhost().replace("amqp://", f"{scheme}://")
    if scheme != "amqps":
        return Target(url, "rpc://", {"broker_url": url, "result_backend": "rpc://"})
    url = url.replace(f":{server.port}/", f":{server.listen_with_tls(certificates.certificate, certificates.key)}/")
    verified = {"ca_certs": str(certificates.ca), "cert_reqs": ssl.CERT_REQUIRED}
    celery = {"broker_url": url, "result_backend": "rpc://", "broker_use_ssl": verified}
    return Target(url, "rpc://", celery, {"tls_ca": certificates.ca})


def redis_target(scheme: str, folder: Path, certificates: Certificates, servers: ExitStack) -> Target:
    """Start a Redis, and a sentinel if the scheme needs one."""
    encrypted = scheme in {"rediss", "sentinel+tls"}
    files = {
        "tls-cert-file": str(certificates.certificate),
        "tls-key-file": str(certificates.key),
        "tls-ca-cert-file": str(certificates.ca),
        "tls-auth-clients": "no",
    }
    tls_port, socket = free_port(), folder / "s"
    options = {"requirepass": PASSWORD, "unixsocket": str(socket), "tls-port": str(tls_port), **files}
    master = servers.enter_context(RedisServer(folder / "redis", options=options))
    verified = {"ssl_ca_certs": str(certificates.ca), "ssl_cert_reqs": ssl.CERT_REQUIRED}
    celery: dict[str, Any] = {"broker_use_ssl": verified, "redis_backend_use_ssl": verified} if encrypted else {}
    query = ""
    if scheme == "redis+socket":
        url = f"{scheme}://:{PASSWORD}@{socket}?virtual_host=2"
    elif scheme.startswith("redis"):
        url = f"{scheme}://:{PASSWORD}@127.0.0.1:{tls_port if encrypted else master.port}/2"
    else:
        tls_port = free_port()
        options = {"tls-port": str(tls_port), "tls-replication": "yes", **files} if encrypted else {}
        sentinel = Sentinel(folder / "sentinel", master, password=SENTINEL_PASSWORD, options=options)
        servers.enter_context(sentinel)
        url = f"sentinel://:{PASSWORD}@127.0.0.1:{tls_port if encrypted else sentinel.port}/2"
        query = f"?master_name={MASTER_NAME}&sentinel_password={SENTINEL_PASSWORD}{'&tls=yes' if encrypted else ''}"
        login = {"password": SENTINEL_PASSWORD, **({"ssl": True, **verified} if encrypted else {})}
        transport = {"master_name": MASTER_NAME, "sentinel_kwargs": login}
        celery |= {"broker_transport_options": transport, "result_backend_transport_options": transport}
    celery |= {"broker_url": url, "result_backend": url}
    return Target(url + query, url + query, celery, {"tls_ca": certificates.ca} if encrypted else {})


@pytest.fixture
def target(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    scheme, folder = request.param, tmp_path_factory.mktemp("servers")
    if scheme == "sqlite":
        yield Target(sqlite_url(folder), sqlite_url(folder, "results"))
    elif scheme in AMQP:
        yield amqp_target(scheme, request.getfixturevalue("rabbitmq"), request.getfixturevalue("certificates"))
    else:
        skip_or_fail(request, redis_server.missing())
        with ExitStack() as servers:
            yield redis_target(scheme, folder, request.getfixturevalue("certificates"), servers)


def test_every_driver_scheme_is_tested() -> None:
    schemes = {scheme for broker in BROKERS if broker is not KOMBU for scheme in broker.schemes}
    assert schemes <= {*AMQP, *REDIS, "sqlite", "postgresql", "postgres"}  # the last two in postgresql/test_server.py


@pytest.mark.quick_cases("redis+socket")
@pytest.mark.parametrize(
    "target", quick_only([*AMQP, *REDIS, "sqlite"], "amqps", "redis+socket", "sentinel+tls"), indirect=True
)
def test_app_works_with_scheme(target: Target, open_scene: OpenScene) -> None:
    scene = open_scene(url=target.url, results=target.results, broker=target.tls)
    with scene.worker() as worker:
        assert scene.run("add", 1, 2) == 3
        assert scene.client.control.ping([node("worker")], timeout=TIMEOUT) == PONG
        assert worker.stop() == 0
    assert "ERROR" not in worker.output


def check_project(worker: Worker, target: Target) -> None:
    """Check that Celery's client gets a ping reply, and the result of a chain whose second task the worker sends."""
    client = celery_client(**target.celery, broker_pool_limit=3)
    with worker, client:
        chain = client.signature("shop.add", (1, 2)) | client.signature("shop.add", (4,))
        assert chain.delay().get(timeout=TIMEOUT) == 7
        assert client.control.ping([node("worker")], timeout=TIMEOUT) == PONG
        assert worker.stop() == 0
    assert "ERROR" not in worker.output


@pytest.mark.quick_cases("sentinel")
@pytest.mark.parametrize("target", quick_only([*AMQP, *REDIS], "pyamqp", "amqps", "rediss", "sentinel"), indirect=True)
def test_celery_project_works_with_its_own_settings(target: Target, tmp_path: Path) -> None:
    environ = {"BROKER": target.celery["broker_url"], "SETTINGS": json.dumps(target.celery)}
    worker = Worker(tmp_path, app=PROJECT, environ=environ)
    check_project(worker, target)
    assert THROUGH_KOMBU not in worker.output


@pytest.mark.full
@pytest.mark.parametrize("target", ["sentinel"], indirect=True)
def test_sentinel_with_unsupported_option_falls_back_to_kombu(target: Target, tmp_path: Path) -> None:
    options = {**target.celery["broker_transport_options"], "unacked_key": "in-progress"}
    settings = {**target.celery, "broker_transport_options": options}
    worker = Worker(tmp_path, app=PROJECT, environ={"BROKER": settings["broker_url"], "SETTINGS": json.dumps(settings)})
    check_project(worker, target)
    assert THROUGH_KOMBU in worker.output


@pytest.mark.environment("target")
@pytest.mark.full
@pytest.mark.parametrize("target", ["amqps", *REDIS[1:]], indirect=True)
def test_celery_project_works_with_urls_from_ini_file(target: Target, tmp_path: Path) -> None:
    ini = {"broker": {"url": target.url, **target.tls}, "results": {"url": target.results}}
    worker = Worker(tmp_path, app=PROJECT, ini=ini, environ={"BROKER": "memory://"})
    check_project(worker, target)
    assert THROUGH_KOMBU not in worker.output
