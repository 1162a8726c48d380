"""Tests that fail on purpose. tests/unit/scripts/test_reruns.py runs them in a separate pytest process."""

from collections.abc import Iterator

import pytest

from tests.support import speed
from tests.support.polling import wait_until


@pytest.fixture
def slow_teardown() -> Iterator[None]:
    yield
    speed.at_most(2, 1, "seconds")


def test_slow() -> None:
    speed.at_most(2, 1, "seconds")


def test_slow_block() -> None:
    with speed.within(-1, "seconds"):
        pass


def test_slow_then_skipped() -> None:
    speed.at_least(1, 2, "tasks a second")
    pytest.skip("on purpose")


def test_passes() -> None:
    speed.at_most(1, 2, "seconds")
    speed.at_least(2, 1, "tasks a second")


def test_slow_then_loses_a_task() -> None:
    speed.at_most(2, 1, "seconds")
    raise AssertionError("a task was lost")


def test_waits_in_vain() -> None:
    with speed.within(0, "seconds"):
        wait_until(lambda: False, 0.01)


def test_slow_teardown(slow_teardown: None) -> None:
    pass
