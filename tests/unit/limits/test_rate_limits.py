"""Task rate limits: evenly spaced starts, and rate parsing."""

from __future__ import annotations

import pytest

from greenworker.limits.notation import parse_rate
from greenworker.limits.rate_limits import RateLimits, TokenBucket
from tests.support.clocks import FakeClock


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


def delays(rates: RateLimits, starts: int = 3) -> list[float]:
    """Return the delays of tasks that arrive at the same time."""
    limit = rates.by_task.get("tests.add")
    return [limit.reserve() if isinstance(limit, TokenBucket) else 0.0 for _ in range(starts)]


def test_starts_are_evenly_spaced_until_the_limit_is_lifted(clock: FakeClock) -> None:
    rates = RateLimits(clock)
    rates.limit("tests.other", "1/h")
    assert delays(rates) == [0.0] * 3
    rates.limit("tests.add", "2/s")
    assert delays(rates, 4) == pytest.approx([0.0, 0.5, 1.0, 1.5])
    rates.limit("tests.add", None)
    assert delays(rates) == [0.0] * 3


def test_idle_time_earns_no_burst(clock: FakeClock) -> None:
    bucket = TokenBucket(10.0, clock)
    clock.advance(100)
    assert [bucket.reserve() for _ in range(3)] == pytest.approx([0.0, 0.1, 0.2])


def test_parked_tasks_are_spaced_out_and_release_their_reservation(clock: FakeClock) -> None:
    bucket = TokenBucket(1.0, clock)
    bucket.reserve()
    parked = []
    for _ in range(3):
        assert bucket.reserve() == pytest.approx(1.0)
        parked.append(bucket.park())
    assert parked == pytest.approx([1.0, 2.0, 3.0])
    assert bucket.reserve() == pytest.approx(1.0)
    clock.advance(10)
    bucket.reserve()
    bucket.reserve()
    assert bucket.park() == pytest.approx(1.0)


def test_forget_parked_releases_start_times_of_purged_tasks(clock: FakeClock) -> None:
    """Otherwise the next parked task would wait behind tasks that no longer exist."""
    limits = RateLimits(clock)
    limits.limit("shop.add", "1/m")
    bucket = limits.by_task["shop.add"]
    assert isinstance(bucket, TokenBucket)
    for _ in range(100):
        bucket.reserve()
        bucket.park()
    limits.forget_parked()
    bucket.reserve()
    assert bucket.park() == 0.0


@pytest.mark.parametrize(
    ("text", "per_second"),
    [("100/s", 100.0), ("60/m", 1.0), ("3600/h", 1.0), ("5", 5.0), (2.5, 2.5), (None, None), (0, None), ("0/s", None)],
)
def test_parse_rate(text: str | float | None, per_second: float | None) -> None:
    assert parse_rate(text) == per_second


@pytest.mark.parametrize("text", ["fast", "10/d", "/s", "-1/s", "1/s/s"])
def test_invalid_rate_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError, match="expected a rate"):
        parse_rate(text)


def test_cluster_rate_without_store_is_divided_among_live_nodes(clock: FakeClock) -> None:
    nodes = 1
    rates = RateLimits(clock, live_nodes=lambda: nodes)
    rates.share("tests.add")
    rates.limit("tests.add", "2/s")
    assert delays(rates) == pytest.approx([0.0, 0.5, 1.0])
    clock.advance(1.5)
    nodes = 4
    assert delays(rates) == pytest.approx([0.0, 2.0, 4.0])


def test_tasks_of_a_budget_share_its_burst_until_one_gets_another_rate(clock: FakeClock) -> None:
    rates = RateLimits(clock)
    for name in ("tests.add", "tests.other"):
        rates.configure(name, "1/s", "tests.*", 3)
        rates.limit(name, "1/s")
    assert rates.by_task["tests.add"] is rates.by_task["tests.other"]
    assert delays(rates, 5) == pytest.approx([0, 0, 0, 1, 2], abs=1e-3)
    rates.limit("tests.add", "2/s")
    assert rates.by_task["tests.other"].rate == 1
    rates.limit("tests.add", "1/s")
    assert rates.by_task["tests.add"] is rates.by_task["tests.other"]
