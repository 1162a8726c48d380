"""Timing takes a bounded share of the CPU time, and every task name gets samples."""

import random

import pytest

from greenworker.execution.middleware import timing_budget
from greenworker.execution.middleware.timing_budget import (
    MAX_SHARE,
    RESERVE,
    SAMPLE_LIFETIME,
    USUAL_SHARE,
    TimingBudget,
)


@pytest.fixture(autouse=True)
def seeded(monkeypatch):
    monkeypatch.setattr(timing_budget, "_random", random.Random(1).random)


class Process:
    """Runs tasks one by one, on clocks of its own."""

    def __init__(self, **options):
        self.now = self.cpu = self.spent = 0.0
        self.budget = TimingBudget(cpu_clock=lambda: self.cpu, **options)

    def run(self, name, *, cpu, cost, pause=0.0):
        """Return whether the run was timed, which takes ``cost`` seconds."""
        is_timed = self.budget.admit(name, self.now)
        self.now += cpu + pause
        self.cpu += cpu
        if is_timed:
            self.spent += cost
            self.budget.settle(cost)
        return is_timed


def test_a_name_that_is_dear_to_time_gets_the_usual_share_at_a_low_rate_too():
    process = Process()
    for _ in range(10_000):
        process.run("workflow", cpu=0.1, cost=0.01)
    assert process.spent / process.cpu == pytest.approx(USUAL_SHARE, rel=0.1)


def test_a_child_keeps_to_the_largest_share_within_its_first_hundred_runs():
    process = Process(is_child=True)
    timed = [process.run("webhook", cpu=0.004, cost=0.0001) for _ in range(100)]
    assert all(timed[:5])
    assert process.spent / process.cpu < MAX_SHARE


def test_every_run_is_timed_if_that_is_cheap():
    process = Process()
    assert all(process.run("report", cpu=0.1, cost=0.0001) for _ in range(1_000))


def test_many_rare_names_do_not_take_more_than_the_largest_share():
    process = Process()
    for number in range(20_000):
        process.run(f"task {number % 50}", cpu=0.05, cost=0.01, pause=1.0)
    assert 0.5 * MAX_SHARE < process.spent / process.cpu < 1.01 * MAX_SHARE


def test_a_rare_name_is_timed_although_a_busy_one_has_spent_the_usual_share():
    process = Process()
    timed = []
    for _ in range(20):
        for _ in range(int(SAMPLE_LIFETIME * 10) + 1):
            process.run("workflow", cpu=0.1, cost=0.01)
        timed.append(process.run("invoice", cpu=0.1, cost=0.01))
    assert all(timed)


def test_the_last_runs_of_a_burst_are_timed_about_as_often_as_the_first():
    process = Process()
    timed = [0, 0]  # in each half
    for _ in range(500):
        process.now += 60
        process.cpu += 0.5
        for number in range(100):  # they start at once
            timed[number // 50] += process.run("invoice", cpu=0.0, cost=0.0002)
    assert timed[1] > 0.5 * timed[0]


def test_a_batch_is_not_all_timed_before_its_cost_is_known():
    budget = Process().budget
    assert 100 <= sum(budget.admit("stream", 0.0) for _ in range(10_000)) < 500


def test_a_quiet_time_saves_no_more_than_the_reserve():
    process = Process()
    process.cpu = 1_000.0
    for _ in range(1_000):
        process.run("ping", cpu=0.001, cost=0.001)
    assert process.spent < 4 * RESERVE


def test_an_unlimited_budget_times_every_run():
    process = Process(is_unlimited=True)
    assert all(process.run("workflow", cpu=0.1, cost=0.05) for _ in range(100))
