"""scripts/audit: the packages it checks, and that a package it could not audit never counts as clean."""

from __future__ import annotations

import subprocess

import pytest

from scripts.lib.advisories import CLEAN, UNKNOWN, VULNERABLE, needed, report
from tests.support.worker import REPOSITORY

CLEAN_ONE = {"name": "kombu", "version": "5.7.0", "vulns": []}
FAULTY_ONE = {"name": "redis", "version": "4.0", "vulns": [{"id": "PYSEC-1", "fix_versions": ["4.5.4", "5.0"]}]}
UNKNOWN_ONE = {"name": "amqp", "skip_reason": "Dependency not found on PyPI and could not be audited: amqp (5.4.2)"}


def test_audit_covers_runtime_dependencies_only() -> None:
    packages = needed()
    assert {"kombu", "vine", "gevent", "redis", "watchfiles", "msgpack", "zstandard", "celery"} <= packages.keys()
    assert not {"pytest", "django", "hypothesis", "greenworker"} & packages.keys()


@pytest.mark.parametrize(
    ("answers", "code", "told"),
    [
        ([CLEAN_ONE], CLEAN, "no vulnerability is known in 1 packages"),
        ([CLEAN_ONE, UNKNOWN_ONE], UNKNOWN, "the advisory service does not know 1 of 2 packages: amqp"),
        ([FAULTY_ONE, UNKNOWN_ONE], VULNERABLE, "redis 4.0: PYSEC-1, fixed in 4.5.4, 5.0"),
    ],
)
def test_report_gives_exit_code_and_summary(answers: list[dict[str, object]], code: int, told: str) -> None:
    found, text = report({"dependencies": answers, "fixes": []})
    assert found == code and told in text


@pytest.mark.packages
@pytest.mark.timeout(900)
def test_dependencies_have_no_known_vulnerabilities() -> None:
    """Skipped when the advisory service is unreachable or does not know a package."""
    done = subprocess.run(["scripts/audit"], cwd=REPOSITORY, capture_output=True, text=True, timeout=800, check=False)
    if done.returncode == UNKNOWN:
        pytest.skip(done.stdout)
    assert done.returncode == CLEAN, done.stdout + done.stderr
