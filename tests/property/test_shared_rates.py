"""A rate limit shared by several workers, on a fake clock: it holds when workers join, lag or die."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greenworker.broker.limits.rate_limits import RETRY_DELAY, SharedRate
from greenworker.broker.limits.store import HORIZON, Starts, StartsClaim, next_starts
from greenworker.errors import LimitStoreError
from tests.support.clocks import FakeClock

STEP = 0.01  # seconds that the clock moves at a time


@given(
    interval=st.floats(0.001, 100),
    asks=st.lists(st.tuples(st.floats(0, 2), st.integers(0, 500)), max_size=50),
)
def test_starts_are_never_closer_than_the_rate(interval: float, asks: list[tuple[float, int]]) -> None:
    now, free, due = 1_000.0, None, []
    for pause, wanted in asks:
        now += pause
        free, starts = next_starts(free, now, interval, wanted)
        assert starts.count <= wanted
        assert starts.delay >= 0
        due += [now + starts.delay + number * interval for number in range(starts.count)]
        assert not due or due[-1] <= now + HORIZON + 1e-6 or not starts.count
    assert all(later - earlier >= interval - 1e-6 for earlier, later in pairwise(due))


def test_a_clock_that_was_set_back_stops_nobody() -> None:
    free, _ = next_starts(None, 10_000.0, 1.0, 1)
    assert next_starts(free, 6_400.0, 1.0, 1) == (6_401.0 + HORIZON, Starts(1.0 + HORIZON, 0))


class Cluster:
    """Workers that share a rate, with their loops and threads run in turn, and a store that may be down."""

    def __init__(self, rate: float, workers: int) -> None:
        self.clock = FakeClock()
        self.away = False
        self.free: float | None = None
        self.started: list[float] = []
        self.calls: deque[Callable[[], None]] = deque()
        self.rates = [self._worker(rate) for _ in range(workers)]
        self.waiting = [0] * workers
        self.is_stalled = [False] * workers  # another gate holds its tasks

    def _worker(self, rate: float) -> SharedRate:
        calls: Any = self  # the parts of LimitClient that SharedRate uses: store, call
        return SharedRate(
            "name",
            rate,
            calls=calls,
            clock=self.clock,
            call_soon=self.calls.append,
            on_granted=lambda: self.calls.append(self.start),
        )

    @property
    def store(self) -> Cluster:
        return self

    def call(self, job: Callable[[], None]) -> None:
        self.calls.append(job)

    def reserve_all(self, claims: list[StartsClaim]) -> list[Starts]:
        if self.away:
            raise LimitStoreError("away")
        self.free, starts = next_starts(self.free, self.clock.monotonic(), 1 / claims[0].rate, claims[0].wanted)
        return [starts]

    def start(self) -> None:
        now = self.clock.monotonic()
        for number, rate in enumerate(self.rates):
            while self.waiting[number] and not self.is_stalled[number] and rate.delay(now, self.waiting[number]) <= 0:
                rate.take(now, 0.0)
                self.waiting[number] -= 1
                self.started.append(now)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP)):
            self.clock.advance(STEP)
            self.start()
            while self.calls:
                try:
                    self.calls.popleft()()
                except LimitStoreError:
                    pass  # as LimitClient does, which logs it

    def between(self, begin: float, end: float) -> int:
        return sum(1_000 + begin <= at < 1_000 + end for at in self.started)


@pytest.mark.parametrize("rate", [3, 100, 1_000])
def test_four_workers_with_a_backlog_reach_the_full_rate(rate: int) -> None:
    cluster = Cluster(rate, 4)
    cluster.waiting = [rate * 12] * 4
    cluster.run(11)
    assert cluster.between(0.505, 10.505) == pytest.approx(rate * 10, abs=1)


def test_lone_task_starts_immediately() -> None:
    cluster = Cluster(100, 2)
    for number in range(5):
        cluster.waiting[number % 2] += 1
        asked_at = cluster.clock.monotonic()
        cluster.run(1.0)
        assert 0 < cluster.started[-1] - asked_at <= 2 * STEP


def test_a_stalled_worker_leaves_the_rate_to_others_and_saves_no_starts() -> None:
    cluster = Cluster(10, 2)
    cluster.waiting = [1_000, 1_000]
    cluster.run(2)
    cluster.is_stalled[0] = True
    cluster.run(10)
    cluster.is_stalled[0] = False
    cluster.run(2)
    assert cluster.between(3.005, 11.005) == pytest.approx(80, abs=1)
    assert cluster.between(12.005, 13.005) <= 11


def test_new_task_does_not_wait_for_an_old_rate() -> None:
    cluster = Cluster(1 / 60, 1)
    cluster.waiting = [6]
    cluster.run(1)
    cluster.rates[0].change(10)
    assert cluster.rates[0].interval == pytest.approx(0.1)
    cluster.run(2)
    assert cluster.between(1, 1 + HORIZON + 0.7) == 5  # other workers may hold starts for HORIZON


def test_lowered_rate_does_not_use_the_starts_that_the_old_one_has_left() -> None:
    cluster = Cluster(100, 1)
    cluster.waiting = [1_000]
    cluster.run(2)
    before = len(cluster.started)
    cluster.rates[0].change(1 / 60)
    cluster.run(10)
    assert len(cluster.started) - before <= 1


def test_rate_retries_when_the_store_is_back() -> None:
    cluster = Cluster(100, 1)
    cluster.away = True
    cluster.waiting = [1]
    cluster.run(3 * RETRY_DELAY)
    assert not cluster.started
    cluster.away = False
    cluster.run(RETRY_DELAY + STEP)
    assert len(cluster.started) == 1


def test_delays_of_parked_tasks_follow_from_the_rate_alone() -> None:
    """The other three workers may stop at any time."""
    cluster = Cluster(100, 4)
    cluster.waiting = [1_000] * 4
    cluster.run(20)
    for rate in cluster.rates:
        assert [rate.park(0.0, 500) for _ in range(3)] == pytest.approx([5.0, 5.01, 5.02])


def test_tasks_parked_after_a_change_do_not_wait_behind_the_old_delays() -> None:
    [rate] = Cluster(1, 1).rates
    rate.park(0.0, 600)
    rate.change(100)
    assert rate.park(0.0, 600) == pytest.approx(6.0)
