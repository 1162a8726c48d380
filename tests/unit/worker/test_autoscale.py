"""Autoscale: the rule on simulated loads, and the step's start and stop."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.settings import load_settings
from greenworker.settings.kinds import SlotRange
from greenworker.worker.autoscale import CHECK_INTERVAL, LAG_LIMIT, SHRINK_DELAY, Autoscale, ScalingRule
from greenworker.worker.controller import WorkController
from greenworker.worker.steps import STEPS
from tests.support.bootsteps.stress import stress_step
from tests.support.polling import wait_until

SPAN = SlotRange(500, 10)
CALM_LOOKS = round(SHRINK_DELAY / CHECK_INTERVAL)


def test_burst_reaches_maximum_within_a_second() -> None:
    rule, slots = ScalingRule(), SPAN.minimum
    for _ in range(round(1.0 / CHECK_INTERVAL)):
        slots = rule.slots_for(slots, 2 * slots, 0.0, SPAN)  # the prefetch is full, however large it is
    assert slots == SPAN.maximum


def test_slots_shrink_only_after_shrink_delay() -> None:
    rule = ScalingRule()
    slots = rule.slots_for(100, 100, 0.0, SPAN)
    looks = 0
    while rule.slots_for(slots, 40, 0.0, SPAN) == slots:
        looks += 1
        assert looks < CALM_LOOKS
    assert looks == CALM_LOOKS - 1
    assert rule.slots_for(slots, 40, 0.0, SPAN) == 59


def test_slots_stay_within_range() -> None:
    rule = ScalingRule()
    assert rule.slots_for(3, 0, 0.0, SPAN) == SPAN.minimum
    assert rule.slots_for(900, 900, 0.0, SPAN) == SPAN.maximum
    assert rule.slots_for(400, 10_000, 0.0, SPAN) == SPAN.maximum
    for _ in range(2 * CALM_LOOKS):
        assert rule.slots_for(SPAN.minimum, 0, 0.0, SPAN) == SPAN.minimum


def test_lagging_loop_gets_no_more_slots() -> None:
    rule = ScalingRule()
    assert rule.slots_for(100, 200, LAG_LIMIT * 1.1, SPAN) == 100
    assert rule.slots_for(100, 200, LAG_LIMIT * 0.9, SPAN) == 200


@pytest.mark.parametrize("arrivals", [3, 20, 100, 300])  # per second; each task takes a second
@pytest.mark.parametrize("seed", range(3))
def test_at_most_one_change_of_direction_in_30_seconds_of_a_steady_load(arrivals: int, seed: int) -> None:
    chance, rule, slots = random.Random(seed), ScalingRule(), SPAN.minimum
    ends: deque[float] = deque()
    arrival = 0.0
    moves: list[tuple[float, int]] = []
    for look in range(round(600 / CHECK_INTERVAL)):
        now = look * CHECK_INTERVAL
        while arrival <= now:
            ends.append(arrival + 1.0)
            arrival += chance.expovariate(arrivals)
        while ends and ends[0] <= now:
            ends.popleft()
        wanted = rule.slots_for(slots, len(ends), 0.0, SPAN)
        if wanted != slots:
            moves.append((now, 1 if wanted > slots else -1))
            slots = wanted
    changes = [now for (_, before), (now, after) in pairwise(moves) if before != after]
    assert all(later - earlier >= SHRINK_DELAY for earlier, later in pairwise(changes)), moves
    assert slots >= arrivals


@pytest.fixture
def make_controller(tmp_path: Path) -> Iterator[Callable[[], WorkController]]:
    """Return a factory for controllers with their timer and pool started."""
    controllers: list[WorkController] = []

    def make() -> WorkController:
        overrides = {
            ("worker", "pool"): "threads",
            ("worker", "autoscale"): "8,2",
            ("broker", "url"): f"sqlite:///{tmp_path}/broker.db",
        }
        app = App("scaled", settings=load_settings(overrides=overrides, environ={}))
        controllers.append(WorkController(app, app.settings, STEPS))
        for name in ("timer", "pool"):
            controllers[-1].blueprint.step(name).start(controllers[-1])
        return controllers[-1]

    yield make
    for controller in controllers:
        for name in ("consumer", "pool", "timer"):
            controller.blueprint.step(name).stop(controller)


def test_autoscale_step_keeps_start_stop_contract(make_controller: Callable[[], WorkController]) -> None:
    def running(controller: WorkController) -> bool:
        """Return whether an undersized pool is grown back."""
        controller.pool_size.set_wanted(1)
        try:
            wait_until(lambda: controller.pool.size >= 2, 3 * CHECK_INTERVAL)
        except AssertionError:
            return False
        return True

    stress_step(Autoscale, make_controller, running, rounds=2)
