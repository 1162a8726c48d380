"""The patched ``ssl`` module behaves like the standard library's."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.greenproc import green_pools, run_patched
from tests.support.programs import load_program
from tests.support.servers import amqp_certificates

pytestmark = pytest.mark.quick_cases("gevent")


@pytest.fixture
def files(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, str]:
    skip_or_fail(request, amqp_certificates.missing())
    certificates = amqp_certificates.make_certificates(tmp_path)
    return str(certificates.certificate), str(certificates.key)


@green_pools
def test_get_server_certificate_sends_hostname_and_accepts_timeout(pool: str, files: tuple[str, str]) -> None:
    run_patched(pool, load_program("green_patching/tls"), "certificate", *files)


@green_pools
def test_a_non_blocking_send_raises_when_the_buffer_is_full(pool: str, files: tuple[str, str]) -> None:
    run_patched(pool, load_program("green_patching/tls"), "send", *files)


@pytest.mark.quick_cases("green-gevent")
@green_pools
@pytest.mark.parametrize("where", ["green", "child"])
def test_https_works_with_truststore(pool: str, where: str, files: tuple[str, str]) -> None:
    run_patched(pool, load_program("green_patching/with_truststore"), where, *files)


@pytest.mark.full
@green_pools
@pytest.mark.parametrize("where", ["green", "child"])
def test_https_works_with_truststore_from_sitecustomize(
    pool: str, where: str, files: tuple[str, str], tmp_path: Path
) -> None:
    (tmp_path / "sitecustomize.py").write_text("import truststore; truststore.inject_into_ssl()")
    env = {"PYTHONPATH": str(tmp_path), "sitecustomize": "yes"}
    run_patched(pool, load_program("green_patching/with_truststore"), where, *files, env=env)


@green_pools
@pytest.mark.parametrize("where", ["green", "child"])
def test_a_project_may_replace_the_context_class(pool: str, where: str) -> None:
    run_patched(pool, load_program("green_patching/own_ssl_context"), where)
