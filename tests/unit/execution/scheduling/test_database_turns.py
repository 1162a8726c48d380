"""The limit on tasks in the database, in seeded simulations."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable

import pytest

from greenworker.execution.scheduling.database_turns import MIN_IN_DATABASE, DatabaseLimit

seeds = pytest.mark.parametrize("seed", range(5))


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
