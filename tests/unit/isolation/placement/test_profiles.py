"""The evidence on a task name: its blocks, its runs in children, its failures and its examination."""

import random

import pytest
from greenworker.isolation.placement.blocks import Blocks
from greenworker.isolation.placement.failures import BAD_HOST, HANG, REFUSAL, Failures, Symptom
from greenworker.isolation.placement.profiles import ChildRuns, Examination, Profile, WarmUp
from greenworker.isolation.placement.verdicts import Cause, Verdict

from greenworker.isolation.children.channel import Usage

BUG = Symptom("KeyError")


def first_move(durations, *, waited=0.0, is_in_c=False):
    blocks = Blocks(0, 1)
    for run, seconds in enumerate(durations, 1):
        if seconds and (cause := blocks.add_block(seconds, run, is_in_c=is_in_c, children=8, waited=waited)):
            return run, cause
        blocks.add_run(waited)
    return None


@pytest.mark.parametrize(("seconds", "runs"), [(2.0, 1), (0.2, 2), (0.04, 4)])
def test_longer_blocks_move_a_name_sooner(seconds, runs):
    assert first_move([seconds] * 9) == (runs, Cause.BLOCKS)


def test_slow_first_run_and_rare_blocks_move_nothing():
    assert first_move([1.3, 0.04]) is None
    assert first_move([0.2, *[0] * 99] * 20) is None


def test_three_waits_in_c_move_a_name():
    assert first_move([0.4] * 9, waited=0.1, is_in_c=True) == (3, Cause.WAITS_IN_C)


def test_name_that_children_could_not_keep_up_with_stays_unless_it_blocks_for_long():
    assert first_move([0.04] * 50, waited=1.0) is None
    assert first_move([2.0], waited=100.0) == (1, Cause.BLOCKS)


def block(blocks, seconds, run, *, running, waited=0.0):
    return blocks.add_block(seconds, run, is_in_c=False, children=64, waited=waited, running=running)


def test_one_set_up_among_many_waiting_runs_moves_nothing():
    """Each run builds a client and waits. The run that gets the first answer loads a tokenizer."""
    blocks = Blocks(0, 1)
    assert not any(block(blocks, 0.035, run, running=run) for run in range(1, 301))
    assert block(blocks, 0.65, 7, running=300) is None
    assert blocks.mean == pytest.approx(0.037, abs=0.001)
    blocks.add_run(5.0)
    assert block(blocks, 0.9, 8, running=2) is not None  # a second such run is no set-up


def test_worst_run_decides_neither_the_average_nor_whether_children_keep_up():
    assert first_move([0.04, 0, 0.65]) is None
    assert first_move([*[0.04] * 20, 0.65], waited=1.0) is None


def test_running_tasks_count_towards_the_average():
    for running, cause in (5, Cause.BLOCKS), (300, None):
        blocks = Blocks(0, 1)
        block(blocks, 0.5, 1, running=running, waited=5.0)
        assert block(blocks, 0.5, 2, running=running, waited=5.0) == cause


def test_runs_that_block_again_and_again_move_before_any_has_ended():
    blocks = Blocks(0, 1)
    causes = [block(blocks, 0.1, run, running=20) for _ in range(3) for run in range(1, 21)]
    assert Cause.BLOCKS in causes


def test_only_one_early_long_block_beside_many_running_tasks_is_excused():
    blocks = Blocks(0, 1)
    assert [block(blocks, 3.0, run, running=300) for run in (1, 2)] == [None, Cause.BLOCKS]
    assert block(Blocks(1_000, 1), 3.0, 1, running=300) == Cause.BLOCKS


@pytest.mark.parametrize(
    ("usage", "gains"),
    [
        (Usage(0.2, 0.01), True),
        (Usage(0.001, 0.001), True),
        (Usage(0.1, 0.06), False),
        (Usage(0.1, 0.07, 0.06), True),
        (Usage(1.0, 0.95, 0.85), False),
        (Usage(30.0, 20.0, 19.7), True),
    ],
)
def test_runs_that_wait_or_are_very_short_may_gain_despite_slow_first_runs(usage, gains):
    runs = ChildRuns()
    runs.add(usage, is_warm=True)
    for _ in range(20):
        runs.add(Usage(3.0, 3.0), is_warm=False)
    assert runs.may_gain(0.5) == gains


@pytest.mark.parametrize(("interval", "waiting", "is_busy"), [(5, 0, True), (30, 0, False), (600, 9, True)])
def test_name_is_busy_with_frequent_tasks_or_a_backlog(interval, waiting, is_busy):
    profile = Profile("a", Verdict(Cause.NEW))
    for number in range(30):
        profile.add_start(number * interval, waiting)
    assert profile.has_been_busy == is_busy


@pytest.mark.parametrize(("durations", "is_busy"), [([0.1, 100, 0.1], False), ([100] * 3, True)])
def test_only_runs_that_are_usually_long_make_fewer_tasks_count_as_busy(durations, is_busy):
    profile = Profile("a", Verdict(Cause.NEW))
    profile.durations.extend(durations)
    for number in range(30):
        profile.add_start(number * 30, 0)
    assert profile.has_been_busy == is_busy


@pytest.mark.parametrize(("seconds", "has_queued", "is_busy"), [(30, True, True), (30, False, False), (1, True, False)])
def test_name_is_busy_if_its_long_tasks_have_to_queue(seconds, has_queued, is_busy):
    profile = Profile("a", Verdict(Cause.NEW))
    profile.durations.append(seconds)
    profile.add_start(seconds, 0, has_queued=has_queued)
    assert profile.has_been_busy == is_busy


@pytest.mark.parametrize(
    ("first", "later", "seconds"), [(3.5, [0.5, 0.5], 3.0), (2.0, [2.0], 0.0), (30, [20, 40], 0.5), (1.0, [], None)]
)
def test_warm_up_is_what_the_first_run_takes_longer(first, later, seconds):
    warm_up = WarmUp()
    warm_up.add(first, is_warm=False)
    for each in later:
        warm_up.add(each, is_warm=True)
    assert warm_up.seconds == seconds


@pytest.mark.parametrize(
    ("runs", "seconds", "result"),
    [
        ("?++++", 0.1, Cause.EXAMINED),
        ("?+-+-++", 0.1, Cause.EXAMINED),
        ("?+++?+", 0.1, Cause.EXAMINED),
        ("?+", 10, Cause.EXAMINED),
        ("-" * 20, 10, Cause.INCONCLUSIVE),
        ("?" * 20, 0.1, Cause.INCONCLUSIVE),
    ],
)
def test_examination_needs_successful_runs_and_no_open_suspicion(runs, seconds, result):
    examination = Examination()
    results = [examination.add(seconds, 0, has_succeeded=run != "-", is_conclusive=run != "?") for run in runs]
    assert results == [None] * (len(runs) - 1) + [result]


def moves(green_rate, child_rate, seed):
    chance, failures, causes = random.Random(seed), Failures(), []
    for number in range(5_000):
        if len(causes) % 2:
            proposal = failures.add_child_run(BUG if chance.random() < child_rate else None)
        else:
            proposal = failures.add_green_failure(BUG, number) if chance.random() < green_rate else None
        if proposal:
            causes.append(proposal[0])
            failures.on_move(is_green=len(causes) % 2 == 0)
    return causes


@pytest.mark.parametrize("seed", range(3))
def test_name_ends_up_in_children_only_if_it_fails_less_there(seed):
    assert moves(0.1, 0, seed) == [Cause.FAILS]
    assert moves(0.9, 0.005, seed)[-1] is Cause.FAILS
    for rate in 0.03, 0.2, 1.0:
        assert moves(rate, rate, seed) == [Cause.FAILS, Cause.NO_BETTER]


@pytest.mark.parametrize(
    ("symptom", "successes", "is_undone"),
    [(BUG, 1, True), (BUG, 10, False), (HANG, 0, False), (REFUSAL, 0, False), (BAD_HOST, 0, False)],
)
def test_only_errors_right_after_a_move_undo_it(symptom, successes, is_undone):
    failures = Failures()
    failures.on_move(is_green=False)
    proposals = [failures.add_child_run(each) for each in [None] * successes + [symptom] * 30]
    assert ((Cause.FAILS_IN_CHILDREN, symptom.kind) in proposals) == is_undone


@pytest.mark.parametrize(("is_promoted", "successes", "moves"), [(True, 0, True), (True, 1, False), (False, 0, False)])
def test_bad_hosts_count_only_if_no_run_has_worked_since_the_promotion(is_promoted, successes, moves):
    failures = Failures()
    if is_promoted:
        failures.on_move(is_green=True)
    proposals = [failures.add_green_failure(BAD_HOST, successes + number) for number in range(1, 200)]
    assert proposals[:9] == [None] * 9
    assert any(proposals) == moves
    failures.on_move(is_green=False)
    for _ in range(3):
        failures.add_child_run(None)
    assert failures.fails_only_green(199) is None


@pytest.mark.parametrize(
    ("is_promoted", "green_runs", "in_children", "is_barred"),
    [
        (True, 3, [None] * 3, True),
        (True, 4, [None] * 3, False),
        (True, 3, [None] * 2, False),
        (True, 3, [None, BUG, None, None], False),
        (False, 3, [None] * 3, False),
    ],
)
def test_name_is_barred_if_all_runs_after_its_promotion_fail_and_children_succeed(
    is_promoted, green_runs, in_children, is_barred
):
    failures = Failures()
    if is_promoted:
        failures.on_move(is_green=True)
    for number in 1, 2, 3:
        failures.add_green_failure(BUG, number)
    failures.on_move(is_green=False)
    for symptom in in_children:
        failures.add_child_run(symptom)
    assert (failures.fails_only_green(green_runs) is not None) == is_barred
