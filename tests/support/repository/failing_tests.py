"""Tests that fail on purpose. tests/unit/scripts/test_reruns.py runs them in a separate pytest process."""

import pytest


@pytest.fixture
def broken() -> None:
    pytest.fail("on purpose")


def test_passes() -> None:
    pass


def test_unmarked() -> None:
    pytest.fail("on purpose")


@pytest.mark.timing
def test_marked() -> None:
    pytest.fail("on purpose")


@pytest.mark.timing
def test_marked_with_a_broken_fixture(broken: None) -> None:
    pass
