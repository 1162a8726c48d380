"""Parsing of the Retry-After header."""

from datetime import UTC, datetime

import pytest

from greenworker.base.retry_after import parse_retry_after

NOW = datetime(2026, 3, 2, 8, 0, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    "value", ["30", b" 30 ", 30, "30.0", "Mon, 02 Mar 2026 08:00:30 GMT", "Mon Mar  2 08:00:30 2026"]
)
def test_seconds_and_dates(value):
    assert parse_retry_after(value, NOW) == 30


@pytest.mark.parametrize("value", [None, "", "soon", "0", "-1", "nan", "inf", "Mon, 02 Mar 2026 07:00:00 GMT"])
def test_values_that_ask_for_no_wait(value):
    assert parse_retry_after(value, NOW) is None
