"""Task rate limits: evenly spaced starts, and rate parsing."""

from __future__ import annotations

import pytest

from greenworker.broker.limits.notation import parse_rate
from greenworker.broker.limits.rate_limits import TokenBucket
from greenworker.broker.limits.task_rates import RateLimits
from tests.support.clocks import FakeClock
from tests.support.execution.fakes import start_delays


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


def test_starts_are_evenly_spaced_until_the_limit_is_lifted(clock: FakeClock) -> None:
    rates = RateLimits()
    rates.limit("tests.other", "1/h")
    assert start_delays(rates, clock) == [0.0] * 3
    rates.limit("tests.add", "2/s")
    assert start_delays(rates, clock, 4) == pytest.approx([0.0, 0.5, 1.0, 1.5], abs=1e-3)
    rates.limit("tests.add", None)
    assert start_delays(rates, clock) == [0.0] * 3


def test_idle_time_earns_no_burst(clock: FakeClock) -> None:
    rates = RateLimits()
    rates.limit("tests.add", "10/s")
    start_delays(rates, clock)
    clock.advance(100)
    assert start_delays(rates, clock) == pytest.approx([0.0, 0.1, 0.2], abs=1e-3)


def test_a_late_scheduler_does_not_lower_the_rate() -> None:
    bucket, starts = TokenBucket(1_000.0), 0
    for tenth in range(101):
        while bucket.delay(tenth / 10, 1) <= 0:
            bucket.take(tenth / 10, 0.0)
            starts += 1
    assert starts == 10_001


def test_parked_tasks_are_spaced_out_behind_the_waiting_ones() -> None:
    bucket = TokenBucket(1.0)
    assert [bucket.park(0.0, 5) for _ in range(3)] == [5.0, 6.0, 7.0]
    assert bucket.park(100.0, 5) == 5.0


def test_forget_parked_releases_start_times_of_purged_tasks() -> None:
    """Otherwise the next parked task would wait behind tasks that no longer exist."""
    limits = RateLimits()
    limits.limit("shop.add", "1/m")
    bucket = limits.by_task["shop.add"]
    for _ in range(100):
        bucket.park(0.0, 0)
    limits.forget_parked()
    assert bucket.park(0.0, 0) == 0.0


@pytest.mark.parametrize(
    ("text", "per_second"),
    [("100/s", 100.0), ("60/m", 1.0), ("3600/h", 1.0), ("5", 5.0), (2.5, 2.5), (None, None), (0, None), ("0/s", None)],
)
def test_parse_rate(text: str | float | None, per_second: float | None) -> None:
    assert parse_rate(text) == per_second


@pytest.mark.parametrize(
    "text", ["fast", "10/w", "1/0s", "1/10", "1/s,", "0.5/s, 9/m", "1/s of tokens", "nan", "/s", "-1/s", "1/s/s"]
)
def test_invalid_rate_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError, match="expected a rate"):
        parse_rate(text)


def test_cluster_rate_without_store_is_divided_among_live_nodes(clock: FakeClock) -> None:
    nodes = 1
    rates = RateLimits(live_nodes=lambda: nodes)
    rates.share("tests.add")
    rates.limit("tests.add", "2/s")
    assert start_delays(rates, clock) == pytest.approx([0.0, 0.5, 1.0], abs=1e-3)
    clock.advance(1.5)
    nodes = 4
    assert start_delays(rates, clock) == pytest.approx([0.0, 2.0, 4.0], abs=1e-3)


def test_tasks_of_a_budget_share_its_burst_until_one_gets_another_rate(clock: FakeClock) -> None:
    rates = RateLimits()
    for name in ("tests.add", "tests.other"):
        rates.configure(name, "1/s", "tests.*", 3)
        rates.limit(name, "1/s")
    assert rates.by_task["tests.add"] is rates.by_task["tests.other"]
    assert start_delays(rates, clock, 5) == pytest.approx([0, 0, 0, 1, 2], abs=1e-3)
    rates.limit("tests.add", "2/s")
    assert rates.by_task["tests.other"].rate == 1
    rates.limit("tests.add", "1/s")
    assert rates.by_task["tests.add"] is rates.by_task["tests.other"]
