"""A task name's limit: how it is earned, and how run times, failures and memory cap it."""

import math
from statistics import mean

import pytest

from greenworker.base.observations import Swallowed
from greenworker.execution.auto_concurrency.policy import Verdict
from tests.support.scheduling.backlogs import FLOOR, FULL_RATE, MB, Backlog, PolledLock, Server
from tests.support.tiers import quick_only

seeds = pytest.mark.parametrize("seed", quick_only(range(3), 0))


def waits(seconds):
    def body(run):
        yield seconds(run) if callable(seconds) else seconds
        return True

    return body


def test_successes_double_the_limit_in_each_round():
    backlog = Backlog(task=waits(2)).run(1)
    assert [backlog.run(2).running for _ in range(5)] == [4, 8, 16, 32, 64]
    assert backlog.lines == []


@pytest.mark.parametrize(("samples", "expected"), [([16, 0, 0], 16), ([16, 6, 0], 16), ([16, 16, 16], FLOOR)])
def test_only_programs_that_keep_computing_lower_the_limit(samples, expected):
    backlog = Backlog(task=waits(2)).run(7)
    task = backlog.workers[0].tasks["task"]
    assert task.limit.limit == 16
    for computing in samples:
        backlog.policy.on_backlog(task, backlog.now, [1.0] * 16, computing)
    assert task.limit.limit == expected


def test_runs_that_do_not_end_double_every_30_seconds():
    backlog = Backlog(task=waits(3_600))
    assert backlog.run(29).running == FLOOR
    assert [backlog.run(30).running for _ in range(4)] == [4, 8, 16, 32]


def test_overdue_runs_admit_only_one_more_every_30_seconds():
    backlog = Backlog(task=waits(0.2)).run(10)
    before = backlog.running
    backlog.bodies["task"] = waits(3_600)
    hung = backlog.run(5).running
    assert hung < 1.3 * before
    assert backlog.run(120).running in {hung + 3, hung + 4}


def test_short_runs_wait_for_one_success_after_a_lull():
    backlog = Backlog(task=waits(0.2)).run(5)
    backlog.waiting.clear()
    backlog.run(20).waiting.add("task")
    assert backlog.run(0.19).running == FLOOR


@pytest.mark.parametrize("method", ["call", "call_unobserved"])
def test_a_hang_in_mid_backlog_fails_about_the_running_tasks(method):
    server = Server()
    backlog = Backlog(task=getattr(server, method)).run(10)
    running = backlog.running
    server.seconds = 100
    assert backlog.run(11).lost() < 1.4 * running
    assert backlog.run(100).lost(since=21) <= FLOOR * 100 / server.timeout
    server.seconds = 0.2
    assert backlog.run(15).rate(since=133) > 0.9 * FULL_RATE


def test_runs_that_skip_the_call_earn_nothing_during_a_hang():
    server = Server()
    backlog = Backlog(task=lambda run: server.call(run) if run.dice.random() < 0.4 else waits(0.001)(run)).run(10)
    server.seconds = 100
    assert backlog.run(4).running < 60


@seeds
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("seconds", [0.2, lambda run: run.dice.expovariate(5)], ids=["even", "uneven"])
def test_a_queueing_service_is_kept_busy_without_timeouts(seed, workers, seconds):
    backlog = Backlog(seed, workers, task=Server(threads=8, seconds=seconds).call).run(150)
    assert backlog.lost() == 0
    assert backlog.rate() > 36


@pytest.mark.full
@seeds
def test_timeouts_correct_a_fleet_that_has_taken_its_own_queue_for_the_usual_time(seed):
    """A known limit: workers that join one after another have never seen the service idle.

    Only timeouts then lower the concurrency that they have proven, and the seeds lose 1 to 5 % of their tasks to those.
    """
    server = Server(threads=8, seconds=lambda run: run.dice.expovariate(5))
    assert Backlog(seed, workers=8, task=server.call).run(300).lost_share() < 0.06


@pytest.mark.quick_cases("exponential")
@pytest.mark.parametrize(
    "seconds",
    [
        lambda run: min(20, 1 + run.dice.expovariate(1 / 3)),
        lambda run: run.dice.lognormvariate(0.5, 1),
        lambda run: run.dice.choice([0.01, 4, 4, 4]),
    ],
    ids=["exponential", "lognormal", "cache hits"],
)
def test_run_times_that_vary_by_nature_do_not_stop_the_growth(seconds):
    assert min(Backlog(seed, task=waits(seconds)).run(35).running for seed in range(8)) > 100 * FLOOR


@pytest.mark.parametrize("seconds", [0.05, 0.15])
def test_runs_that_poll_for_an_unobserved_lock_stay_at_one_per_core(seconds):
    """Even two at once lose 3 % of the longer runs. A lock for only half of each run is not recognized."""
    backlogs = [Backlog(seed, task=PolledLock(seconds, other_seconds=seconds / 3).use).run(60) for seed in range(10)]
    assert mean(each.lost_share() for each in backlogs) < 0.05
    backlog = backlogs[0]
    assert backlog.explain()[0] == FLOOR
    backlog.bodies["task"] = waits(seconds)
    assert backlog.run(40).rate(since=95) > 0.9 * FULL_RATE


def test_a_service_that_is_slower_for_good_gets_more_tasks():
    backlog = Backlog(task=waits(0.05)).run(0.2)
    backlog.bodies["task"] = waits(1)
    assert backlog.run(5).explain()[1] == "slower"
    assert backlog.run(25).rate(since=27) > 0.9 * FULL_RATE


@seeds
@pytest.mark.parametrize("capacity", [5, 20, 50])
def test_failures_keep_the_limit_below_an_unobserved_capacity(seed, capacity):
    backlog = Backlog(seed, task=Server(capacity=capacity).call_unobserved).run(90)
    assert backlog.lost_share() < 0.01
    assert backlog.rate() > 0.6 * capacity / 0.2
    assert ["is limited to" in line for line in backlog.lines] == [True]


def fails(chance, seconds=0.2, swallowed=None):
    def body(run):
        has_failed = run.dice.random() < chance(run)
        yield seconds * run.dice.uniform(0.9, 1.1)
        if has_failed and swallowed is not None:
            run.observe(swallowed)
        elif has_failed:
            run.verdict = Verdict.FAILURE
        return not has_failed

    return body


def test_collisions_that_grow_with_concurrency_lower_the_limit():
    body = fails(lambda run: (1 - 1 / run.task.running) ** 10, 0.1)
    assert mean(Backlog(seed, task=body).run(20).lost_share(since=5) for seed in range(10)) < 0.25


@pytest.mark.full
@pytest.mark.parametrize("share", [0.01, 0.05, 0.3, 0.7])
def test_failures_unrelated_to_load_do_not_reduce_throughput(share):
    """Like a crawler's dead links. A few trials go wrong by chance, so the test checks the mean."""
    assert mean(Backlog(seed, task=fails(lambda run: share)).run(30).rate() for seed in range(10)) > 0.8 * FULL_RATE


def test_a_task_that_always_fails_earns_nothing():
    assert Backlog(task=fails(lambda run: 1)).run(100).explain()[0] == FLOOR


@pytest.mark.parametrize("is_retry", [False, True])
def test_swallowed_failures_count(is_retry):
    body = fails(lambda run: run.task.running > 20, swallowed=Swallowed(is_retry))
    assert Backlog(task=body).run(60).lost_share() < 0.02


def test_an_error_that_every_run_logs_does_not_count():
    body = fails(lambda run: 1, swallowed=Swallowed(is_retry=False))
    assert Backlog(task=body).run(10).rate(since=5) > 0.9 * FULL_RATE


def holds(megabytes, seconds=2.0, after=0.0):
    def body(run):
        yield after
        run.backlog.memory += megabytes * MB
        yield seconds * run.dice.uniform(0.9, 1.1)
        run.backlog.memory -= megabytes * MB
        return True

    return body


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize(
    "body", [holds(2), holds(30), holds(30, after=1), holds(30, 300)], ids=["small", "large", "late", "long"]
)
def test_memory_stays_within_the_budget(workers, body):
    backlog = Backlog(workers=workers, budget=700 * MB, task=body, other=body).run(200)
    assert 450 < backlog.peak_memory / MB < 770
    assert backlog.explain()[1] == "memory"


def test_memory_never_lowers_a_limit_below_one_per_core():
    backlog = Backlog(budget=700 * MB, task=holds(500)).run(300)
    assert backlog.peak_memory == (100 + FLOOR * 500) * MB
    assert math.isclose(backlog.rate(), FLOOR / 2, rel_tol=0.1)


def test_memory_that_python_keeps_does_not_throttle_for_ever():
    backlog = Backlog(budget=700 * MB, task=waits(0.2)).run(3)
    backlog.memory = 900 * MB
    assert backlog.run(10).running < 40
    assert backlog.run(40).rate(since=48) > 0.9 * FULL_RATE


def test_names_that_have_each_filled_the_budget_alone_share_it_after_a_lull():
    body = holds(30, after=1)
    backlog = Backlog(budget=700 * MB, task=body, other=body)
    for names in ["task"], [], ["other"], [], ["task", "other"]:
        backlog.waiting = set(names)
        backlog.run(40)
    assert backlog.peak_memory < 770 * MB


def test_memory_that_is_kept_from_a_burst_does_not_slow_the_next_one():
    backlog = Backlog(budget=700 * MB, task=waits(2)).run(15)
    backlog.memory += 100 * MB
    for _ in range(5):  # a trickle
        backlog.waiting.clear()
        backlog.run(5).waiting.add("task")
        backlog.workers[0].wake()
    assert backlog.run(1).running > 100
