"""Third-party code works inside tasks: CPython's regression tests, and commonly used libraries."""

from __future__ import annotations

import subprocess

import pytest

from tests.conftest import skip_or_fail
from tests.support.worker import REPOSITORY

TIMEOUT = 3600.0
UNAVAILABLE = 69

pytestmark = [pytest.mark.packages, pytest.mark.timeout(TIMEOUT + 60)]


@pytest.mark.parametrize("suite", ["cpython", "libraries"])
def test_compatibility_suite_passes(request: pytest.FixtureRequest, suite: str) -> None:
    command = [REPOSITORY / "scripts" / "test-compatibility", suite]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    skip_or_fail(request, done.stderr if done.returncode == UNAVAILABLE else None)
    assert done.returncode == 0, done.stdout + done.stderr
