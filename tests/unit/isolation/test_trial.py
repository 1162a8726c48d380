"""Which failures move a name to child processes. Runs are simulated one after another, ten a second."""

import random
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from greenworker.isolation.trial import BATCH, HANG, REFUSAL, ChildTrial, FailureHistory, Symptom

CLASH = Symptom("ClashError", "ClashError: the socket is in use")
DOWN = Symptom("DownError", "DownError: no database")


@dataclass
class Result:
    moved: bool = False
    trials: int = 0
    clashes: int = 0
    child_runs: int = 0


def simulate(run: Callable[[int, bool], Symptom | None], count: int = 500, sample: int = 1) -> Result:
    """``run`` gets the number of the run, and whether it is green. A child is free for one run in ``sample``."""
    history = FailureHistory()
    result = Result()
    trial = None
    for number in range(count):
        is_green = trial is None or trial.green_to_start > 0 or (not trial.is_strict and number % sample > 0)
        symptom = run(number, is_green)
        result.clashes += symptom is CLASH
        result.child_runs += not is_green
        if trial is None:
            trial = symptom and history.add_failure(symptom, number, number / 10)
            result.trials += trial is not None
        elif is_green:
            trial.start_green_run(number, 0.0)
            trial.add_green_run(number, symptom)
        elif (
            must_move := trial.add_child_run(symptom, green_running=0 if trial.is_strict else sample - 1)
        ) is not None:
            if must_move:
                result.moved = True
                break
            history.postpone(trial, number / 10)
            trial = None
    return result


@pytest.mark.parametrize("share", [1.0, 0.5])
@pytest.mark.parametrize("other_share", [0.0, 0.1])
def test_name_that_fails_only_green_moves_within_ten_failures(share: float, other_share: float) -> None:
    chance = random.Random(1).random

    def run(number: int, is_green: bool) -> Symptom | None:
        if is_green and chance() < share:
            return CLASH
        return DOWN if chance() < other_share else None

    for _ in range(100):
        result = simulate(run)
        assert result.moved
        assert result.clashes <= 10


@pytest.mark.parametrize("pool_size", [3, 5, 10])
def test_name_moves_if_only_more_than_a_few_green_runs_at_once_fail(pool_size: int) -> None:
    at_once = 0

    def run(number: int, is_green: bool) -> Symptom | None:
        nonlocal at_once
        at_once = at_once + 1 if is_green else 0
        return CLASH if at_once > pool_size else None

    result = simulate(run)
    assert result.moved
    assert result.clashes <= 10


@pytest.mark.parametrize("share", [0.02, 0.1, 0.5, 0.9])
@pytest.mark.parametrize("sample", [1, 10])
def test_random_failures_hardly_ever_move_a_name(share: float, sample: int) -> None:
    chance = random.Random(2).random
    results = [simulate(lambda *_: DOWN if chance() < share else None, sample=sample) for _ in range(300)]
    assert sum(each.moved for each in results) <= 1


@pytest.mark.parametrize("sample", [1, 10])
def test_outages_move_nothing_whenever_they_begin_and_end(sample: int) -> None:
    for start in range(3, 30):
        for length in range(30):
            failing = {0, 1, 2, *range(start, start + length)}
            result = simulate(lambda number, _, failing=failing: DOWN if number in failing else None, 150, sample)
            assert not result.moved


def test_bug_costs_two_runs_in_children_in_an_hour() -> None:
    assert simulate(lambda *_: DOWN, 36_000) == Result(trials=1, child_runs=2)


def test_name_stays_if_children_fail_in_another_way() -> None:
    assert not simulate(lambda _, is_green: CLASH if is_green else DOWN).moved


def test_refusals_and_rare_failures_start_no_trial() -> None:
    assert simulate(lambda *_: REFUSAL).trials == 0
    assert simulate(lambda number, _: None if number % 30 else DOWN).trials == 0


def test_name_whose_green_runs_all_fail_moves_within_ten_failures_however_small_the_sample() -> None:
    result = simulate(lambda _, is_green: CLASH if is_green else None, sample=50)
    assert result.moved
    assert result.clashes <= 10


def test_sample_finds_a_name_of_which_few_green_runs_fail() -> None:
    assert simulate(lambda number, is_green: CLASH if is_green and number % 3 == 0 else None, sample=10).moved


def test_healthy_runs_after_bad_input_stay_green_and_end_the_trial() -> None:
    result = simulate(lambda number, _: DOWN if number < 3 else None, sample=20)
    assert result == Result(trials=1, child_runs=4)


def test_bad_input_that_always_misses_the_sample_moves_nothing() -> None:
    assert not simulate(lambda number, _: DOWN if number % 10 == 5 else None, 5_000, sample=10).moved


def test_quick_failures_among_slow_healthy_runs_are_not_the_majority() -> None:
    trial = ChildTrial({DOWN.kind}, set())
    for number in range(100):
        trial.start_green_run(number, 0.0)
    for number in range(0, 100, 5):
        trial.add_green_run(number, DOWN)
    assert not trial.is_strict


def test_healthy_batch_lets_the_other_tasks_run_green_again() -> None:
    trial = ChildTrial({DOWN.kind}, set())

    def run_green(symptom: Symptom | None) -> None:
        for number in range(BATCH):
            trial.start_green_run(number, 0.0)
            trial.add_green_run(number, symptom)

    run_green(DOWN)
    assert trial.is_strict
    while not trial.green_to_start:
        assert trial.add_child_run(None, green_running=0) is None
    run_green(None)
    assert not trial.is_strict


def test_one_hang_starts_a_trial_once_the_usual_time_is_known_and_three_make_it_strict() -> None:
    assert FailureHistory().add_failure(HANG, 1, 0.0) is None
    history = FailureHistory()
    history.longest_success = 0.1
    trial = history.add_failure(HANG, 1, 0.0)
    for number in 2, 3:
        assert not trial.is_strict
        trial.add_green_run(number, HANG)
    assert trial.is_strict


def test_name_moves_although_the_sample_leaves_only_one_green_run_at_a_time() -> None:
    was_green = False

    def run(number: int, is_green: bool) -> Symptom | None:
        nonlocal was_green
        overlaps = was_green and is_green
        was_green = is_green
        return CLASH if overlaps else None

    result = simulate(run, sample=2)
    assert result.moved
    assert result.trials == 1
