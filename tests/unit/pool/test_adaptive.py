"""The adaptive limits, in seeded simulations of a backlog against services that behave in different ways."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import mean

import pytest

from greenworker.pool.adaptive import FIRST_PROBE_DELAY, MIN_IN_DATABASE, AutoLimit, DatabaseLimit
from greenworker.pool.paced import GROWTH_INTERVAL

START_COST = 0.002  # seconds between two starts
MAXIMUM = 950
seeds = pytest.mark.parametrize("seed", range(5))

Service = Callable[[random.Random, int, float], tuple[float, bool]]  # (dice, running, now) -> seconds, failed


@dataclass
class Backlog:
    service: Service
    seed: int = 0
    now: float = 0.0
    lines: list[str] = field(default_factory=list)
    finished: list[tuple[float, bool]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.auto = AutoLimit(2, MAXIMUM, self.lines.append)
        self._dice = random.Random(self.seed)
        self._running: list[tuple[float, int, bool]] = []
        self._grown_at = 0.0

    def run(self, seconds: float) -> Backlog:
        end, running = self.now + seconds, self._running
        while self.now < end:
            self.now += START_COST
            while running and running[0][0] <= self.now:
                self.auto.on_finished(running[0][1], len(running), failed=running[0][2])
                self.finished.append((self.now, heapq.heappop(running)[2]))
            if len(running) < self.auto.limit:
                duration, failed = self.service(self._dice, len(running), self.now)
                heapq.heappush(running, (self.now + duration * self._dice.uniform(0.9, 1.1), self.auto.epoch, failed))
            if len(running) >= self.auto.limit and self.now - self._grown_at >= GROWTH_INTERVAL:
                self._grown_at = self.now
                self.auto.on_backlog(self.now)
        return self

    def failed_share(self, since: float = 0.0) -> float:
        results = [failed for at, failed in self.finished if at >= since]
        return sum(results) / len(results)

    def rate(self, since: float = 0.0) -> float:
        return sum(at >= since for at, _ in self.finished) / (self.now - since)


def partner(capacity: int) -> Service:
    """Refuse at once what exceeds the capacity."""
    return lambda dice, running, now: (0.2, False) if running < capacity else (0.003, True)


def test_waiting_tasks_reach_maximum_within_seconds() -> None:
    backlog = Backlog(lambda *_: (3_600.0, False))
    assert backlog.auto.limit == 2
    assert backlog.run(3).auto.limit == MAXIMUM
    assert backlog.lines == []


@seeds
@pytest.mark.parametrize("capacity", [5, 20, 80])
def test_limit_stays_below_server_capacity(seed: int, capacity: int) -> None:
    backlog = Backlog(partner(capacity), seed).run(90)
    assert backlog.failed_share() < 0.01
    assert backlog.rate() > 0.6 * capacity / 0.2
    assert ["lowered" in line for line in backlog.lines] == [number % 2 == 0 for number in range(len(backlog.lines))]
    assert 1 < len(backlog.lines) <= 2 * 90 / FIRST_PROBE_DELAY + 1


@seeds
def test_timeouts_far_above_capacity_lower_limit_in_steps(seed: int) -> None:
    backlog = Backlog(lambda dice, running, now: (2.0, False) if running < 30 else (5.0, True), seed).run(240)
    assert backlog.failed_share(since=60) < 0.1


def test_collisions_that_grow_with_concurrency_lower_limit() -> None:
    """Without a limit, nine in ten would fail."""

    def collide(dice: random.Random, running: int, now: float) -> tuple[float, bool]:
        return 0.1, dice.random() < (1 - 1 / (running + 1)) ** 10

    assert mean(Backlog(collide, seed).run(20).failed_share(since=5) for seed in range(10)) < 0.25


@pytest.mark.parametrize("share", [0.01, 0.05, 0.3, 0.7, 1.0])
def test_failures_unrelated_to_load_do_not_reduce_throughput(share: float) -> None:
    """Like a crawler's dead links. A few trials go wrong by chance, so the test checks the mean."""
    backlogs = [Backlog(lambda dice, running, now: (0.2, dice.random() < share), seed) for seed in range(10)]
    assert mean(each.run(30).rate() for each in backlogs) > 0.8 / START_COST


@seeds
def test_limit_recovers_after_outage(seed: int) -> None:
    backlog = Backlog(lambda dice, running, now: (0.2, 5 < now < 15), seed).run(30)
    assert backlog.rate(since=20) > 0.9 / START_COST


def test_limit_rises_when_capacity_is_added() -> None:
    backlog = Backlog(partner(20)).run(10)
    backlog.service = partner(60)
    assert backlog.run(FIRST_PROBE_DELAY / 2).auto.limit <= 20
    assert backlog.run(60).rate(since=75) > 0.6 * 60 / 0.2


def test_a_lowered_limit_rises_if_all_tasks_hang() -> None:
    backlog = Backlog(partner(20)).run(10)
    lowered, backlog.service = backlog.auto.limit, lambda *_: (3_600.0, False)
    assert backlog.run(3 * FIRST_PROBE_DELAY).auto.limit > 2 * lowered


def database_limits(
    seconds: Callable[[int], float], busy_share: float = 0.1, seed: int = 0, slack: float = 0.0
) -> list[int]:
    """Return the limit at each use of a database that takes ``seconds(tasks in it)``, and has 20 connections."""
    dice, database, now, inside, limits = random.Random(seed), DatabaseLimit(), 0.0, [], []
    while len(limits) < 2_000:
        while len(inside) < (tasks := min(20, database.limit)):
            heapq.heappush(inside, (now + seconds(tasks) * dice.uniform(0.9, 1.1), now))
        database.was_reached |= database.limit <= 20
        now, began = heapq.heappop(inside)
        database.add(began, now, lambda now=now: busy_share * now, slack)
        limits.append(database.limit)
    return limits


@seeds
@pytest.mark.parametrize("seconds", [0.005, 0.2])
def test_slow_queries_and_a_distant_server_get_all_connections(seed: int, seconds: float) -> None:
    assert min(database_limits(lambda tasks: seconds, seed=seed)[800:]) >= 20


@seeds
def test_lock_contention_keeps_database_limit_low(seed: int) -> None:
    limits = database_limits(lambda tasks: 0.05 * tasks, seed=seed)
    assert max(limits) == 2 * MIN_IN_DATABASE
    assert limits.count(MIN_IN_DATABASE) > 0.9 * len(limits)


def test_a_saturated_event_loop_gets_no_more_tasks() -> None:
    assert set(database_limits(lambda tasks: 0.005, busy_share=0.95)) == {MIN_IN_DATABASE}


def test_contention_within_slack_is_tolerated() -> None:
    assert max(database_limits(lambda tasks: 0.002 * tasks, busy_share=0.95, slack=0.025)) == 8


def test_slow_first_queries_do_not_hide_lock_contention() -> None:
    startup = iter([0.3, 0.3])
    limits = database_limits(lambda tasks: 0.05 * tasks + next(startup, 0.0))
    assert limits.count(MIN_IN_DATABASE) > 0.9 * len(limits)
