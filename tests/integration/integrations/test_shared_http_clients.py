"""Without any setting, HTTP clients serve many green tasks at once."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import urllib3

from tests.conftest import skip_or_fail
from tests.support.greenproc import run_patched
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers import amqp_certificates, trust
from tests.support.servers.keep_alive import KeepAliveServer

CALLS = 120  # httpx allows 100


@pytest.fixture(scope="module")
def certificates(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    skip_or_fail(request, amqp_certificates.missing())
    folder = tmp_path_factory.mktemp("clients") / "certificates"
    trust.make_certificates(folder)
    return folder


@pytest.fixture
def server(certificates: Path) -> Iterator[KeepAliveServer]:
    with KeepAliveServer(certificates) as server:
        yield server


@pytest.mark.quick_cases("gevent-httpx")
@pytest.mark.parametrize("library", ["httpx", "httpx2"])
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_a_default_client_has_a_connection_for_each_caller_and_polls_without_yielding(
    server: KeepAliveServer, certificates: Path, pool: str, library: str
) -> None:
    arguments = library, server.url, "/held", str(certificates / "private.pem"), str(CALLS)
    with ThreadPoolExecutor() as threads:
        program = threads.submit(run_patched, pool, load_program("libraries/with_httpx"), *arguments)
        try:
            wait_until(lambda: server.requests["/held"] == CALLS or program.done(), timeout=40)
        finally:
            server.release("/held")
        program.result()


@pytest.mark.quick_cases("gevent")
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
@pytest.mark.skipif(urllib3.__version__.startswith("1."), reason="only version 2 gets this speedup")
def test_urllib3_checks_an_idle_connection_without_yielding(pool: str) -> None:
    run_patched(pool, load_program("libraries/with_urllib3"))


@pytest.mark.quick_cases("gevent")
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_asyncio_shares_a_tls_buffer_that_is_large_only_for_large_responses(
    server: KeepAliveServer, certificates: Path, pool: str
) -> None:
    program = load_program("libraries/with_tls_buffers")
    output = run_patched(pool, program, str(server.server_port), str(certificates / "private.pem"))
    small, large = map(int, output.split())
    assert small == 16 * 1024 < large <= 256 * 1024
