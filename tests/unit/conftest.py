"""Fixtures shared by the unit tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from greenworker.execution.coroutines import CoroutineRunner
from greenworker.green.backends import get_backend


@pytest.fixture(scope="module")
def coroutines() -> Iterator[CoroutineRunner]:
    runner = CoroutineRunner(get_backend("threads"))
    yield runner
    runner.stop()
