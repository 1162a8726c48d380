"""``concurrency = auto`` on traffic with lulls, bursts, customers and faults, through the real scheduler."""

import itertools
import math
import random
from collections import Counter

import pytest

from greenworker.base.observations import TOO_MANY_REQUESTS
from greenworker.base.units import DAY, HOUR
from tests.support.scheduling.simulated_worker import HELD, OTHER
from tests.support.scheduling.traffic import CORES, RETRY_AFTER, Traffic
from tests.support.tiers import quick_only

BROKEN = 1  # an account
HOSTS = [f"host{number}:443" for number in range(20)]
END = 90

# --- 1. Never worse than a fixed concurrency at the baseline


def generate(folder, seed, *, is_fixed):
    """Return traffic that depends only on the seed. So do the answers, apart from their times and the load."""
    dice = random.Random(seed)
    seconds = dice.choice([0.1, 0.5, 3])
    refusal = dice.choice([TOO_MANY_REQUESTS, TOO_MANY_REQUESTS, "HTTP 503", "timeout", "connection refused"])
    since = dice.uniform(0, 40)
    until = since + dice.choice([3, 20, END])
    is_hit = dice.choice(
        [
            lambda call: True,
            lambda call: call.account == broken,
            lambda call: call.host == hosts[0],
            lambda call: call.at_once >= 5,
            lambda call: random.Random(call.sent_at + call.account).random() < 0.3,
        ]
    )

    def service(call):
        return refusal if call.host and since <= call.started_at < until and is_hit(call) else seconds

    options = {"workers": dice.randint(1, 3), "baseline": dice.choice([CORES, 8]), "can_release": dice.random() < 0.5}
    traffic = Traffic(folder, service, seed=seed, is_fixed=is_fixed, **options)
    hosts = dice.choice([HOSTS[:1], HOSTS[:2], HOSTS])
    broken = dice.choice([BROKEN, 0])  # without a credential
    for at in range(0, END - 15, 15):
        if dice.random() < 0.7:
            traffic.steady(dice.choice([0.5, 2, 6]), at + 15, at, hosts)
        if dice.random() < 0.5 or not at:
            traffic.burst(dice.choice([5, 30, 100]), at, dice.choice([broken, None]), host=hosts[0])
    traffic.steady(0.3, END - 15, hosts=[None], task=OTHER)
    return traffic.play(END)


@pytest.mark.parametrize("seed", quick_only(range(200), *range(8)))
def test_tasks_wait_no_longer_than_at_a_fixed_baseline(tmp_path, seed):
    auto = generate(tmp_path, seed, is_fixed=False)
    fixed = generate(tmp_path, seed, is_fixed=True)
    pause = RETRY_AFTER if auto.warnings else 0
    for task, quantile in itertools.product([HELD, OTHER], [0.5, 0.9, 0.99]):
        assert auto.wait(quantile, task=task) <= 1.2 * fixed.wait(quantile, task=task) + 1 + pause


@pytest.mark.parametrize("baseline", [CORES, 16])
def test_the_baseline_runs_although_every_call_times_out(tmp_path, baseline):
    traffic = Traffic(tmp_path, lambda call: "timeout", baseline=baseline)
    traffic.burst(200, at=0)
    assert len(traffic.play(29).started_between(0, 29)) == 6 * baseline


def test_the_baseline_is_a_total_and_each_name_keeps_one_per_core(tmp_path):
    traffic = Traffic(tmp_path, lambda call: 20, baseline=16)
    traffic.burst(20, at=0)
    traffic.burst(20, at=1, task=OTHER)
    assert Counter(each.task for each in traffic.play(10).started_between(0, 10)) == {HELD: 16, OTHER: CORES}


@pytest.mark.parametrize("refusal", ["HTTP 503", "timeout"])
def test_failing_names_share_the_baseline_until_their_services_are_back(tmp_path, refusal):
    outage = 5 if refusal == "HTTP 503" else 200

    def play(**options):
        traffic = Traffic(tmp_path, lambda call: refusal if call.started_at < outage else 0.2, **options)
        for _ in range(300):
            traffic.burst(1, at=0, host=HOSTS[0])
            traffic.burst(1, at=0, host=HOSTS[1], task=OTHER)
        return traffic.play(outage + 15)

    auto = play()
    assert auto.refused() <= play(is_fixed=True).refused() + 3 * CORES  # the first failures show the outage
    assert {each.task for each in auto.started_between(outage / 2, outage)} == {HELD, OTHER}
    assert len(auto.started_between(0, math.inf)) == 600


def test_another_name_follows_a_refused_backlog_on_rabbitmq(tmp_path):
    traffic = Traffic(tmp_path, lambda call: TOO_MANY_REQUESTS if call.host else 0.1, can_release=False)
    traffic.burst(500, at=0, account=0)
    traffic.burst(1, at=0, task=OTHER, host=None)
    assert traffic.play(20).wait(1, task=OTHER) < 15


def test_a_few_refusals_are_forgotten_after_a_lull(tmp_path):
    traffic = Traffic(tmp_path, lambda call: TOO_MANY_REQUESTS if call.started_at < 5 else 0.5)
    traffic.burst(5, at=0, account=0)
    traffic.burst(70, at=35, account=0)
    assert traffic.play(45).wait(1) < 4


def test_a_rare_call_that_is_refused_does_not_limit_the_runs_without_calls(tmp_path):
    traffic = Traffic(tmp_path, lambda call: TOO_MANY_REQUESTS if call.host else 1)
    traffic.burst(6, at=0, account=0)
    traffic.burst(200, at=5, host=None)
    assert traffic.play(20).wait(1) < 10


# --- The exception: a quota that the worker has spent by running ahead


def spends_quota(folder, is_accepted=lambda call: False, **options):
    calls = itertools.count()
    traffic = Traffic(folder, lambda call: 0.2 if next(calls) < 300 or is_accepted(call) else TOO_MANY_REQUESTS)
    traffic.burst(800, at=0, account=0, **options)
    return traffic


def test_a_spent_quota_pauses_its_tasks_once(tmp_path):
    traffic = spends_quota(tmp_path).play(50)
    assert 2 <= len(traffic.started_between(5, 30)) <= 5
    assert traffic.wait(1) < RETRY_AFTER + 15
    assert len(traffic.warnings) == 1


def test_a_pause_samples_new_tasks_and_ends_with_an_accepted_call(tmp_path):
    traffic = spends_quota(tmp_path, lambda call: call.sent_at > 0)
    traffic.steady(5, until=20, since=1, account=0)
    assert len(traffic.play(20).started_between(5, 20)) > 100
    assert traffic.warnings


def test_a_pause_spares_the_tasks_that_have_been_retried(tmp_path):
    traffic = spends_quota(tmp_path)
    traffic.burst(50, at=0, account=0, retries=3)
    assert {each.retries for each in traffic.play(30).started_between(0, 30)} == {0}


@pytest.mark.parametrize("hosts", [HOSTS, ["api:443"]], ids=["hosts", "accounts"])
def test_the_quota_of_one_customer_among_many_pauses_nothing(tmp_path, hosts):
    calls = itertools.count()
    traffic = Traffic(tmp_path, lambda call: TOO_MANY_REQUESTS if call.account == BROKEN and next(calls) > 300 else 0.2)
    traffic.steady(5, until=40, hosts=hosts)
    traffic.burst(500, at=10, account=BROKEN)
    assert traffic.play(40).wait(1, but_account=BROKEN) < 8
    assert not traffic.warnings


# --- 2. One customer's refusals limit nobody else


def warm(folder, service, seconds, hosts=("api:443",)):
    """Return traffic that has proven 100 at once by second 100, and then goes on with about 20."""
    traffic = Traffic(folder, service)
    traffic.steady(300, until=1, hosts=hosts)
    traffic.steady(20 / seconds, since=100, until=160, hosts=hosts)
    return traffic


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("seconds", [2, 10])
@pytest.mark.parametrize(
    ("hosts", "refusal"),
    [(["api:443"], TOO_MANY_REQUESTS), (["api:443"], "HTTP 403"), (HOSTS, "HTTP 503")],
    ids=range(3),
)
def test_one_customers_refusals_delay_nobody_else(tmp_path, seconds, hosts, refusal):
    traffic = warm(tmp_path, lambda call: refusal if call.account == BROKEN else seconds, seconds, hosts)
    traffic.steady(2 / seconds, since=100, until=160, account=BROKEN)
    traffic.burst(100, at=130, account=BROKEN)
    assert traffic.play(160).wait(1, since=100, but_account=BROKEN) < 3.5  # the burst takes 2.5 s at the baseline


@pytest.mark.parametrize("accounts", [[BROKEN], range(1, 20), range(1, 10_000)], ids=["one", "many", "signed"])
def test_a_limit_that_answers_429_is_found_whatever_the_accounts(tmp_path, accounts):
    traffic = Traffic(tmp_path, lambda call: TOO_MANY_REQUESTS if call.at_once >= 10 else 0.5)
    traffic.steady(3, until=5)
    for account in itertools.islice(itertools.cycle(accounts), 500):
        traffic.burst(1, at=5, account=account)
    assert traffic.play(50).refused() < 20
    assert traffic.wait(1) < 40


def test_a_limit_from_one_accounts_burst_ends_with_that_burst(tmp_path):
    traffic = warm(tmp_path, lambda call: TOO_MANY_REQUESTS if call.account == BROKEN and call.at_once > 5 else 1, 1)
    traffic.burst(200, at=50, account=BROKEN)
    assert traffic.play(120).wait(1, since=104) < 1


def test_a_name_runs_at_the_baseline_while_most_calls_are_refused(tmp_path):
    traffic = warm(tmp_path, lambda call: "timeout" if 105 < call.started_at < 140 else 2, 2, HOSTS)
    assert len(traffic.play(160).started_between(120, 140)) == 4 * CORES
    assert traffic.wait(1, since=158) < 1


# --- 3. What has worked is kept


@pytest.mark.parametrize(
    ("seconds", "lull", "rounds"), [(3, 600, 0), (0.5, 10, 1), (3, HOUR, 1), (3, DAY, 1), (3, 2 * DAY, 5)]
)
def test_a_burst_after_a_lull_starts_at_the_proven_concurrency(tmp_path, seconds, lull, rounds):
    traffic = Traffic(tmp_path, lambda call: seconds)
    traffic.burst(300, at=0)
    traffic.burst(100, at=30 + lull)
    traffic.play(30).skip(29 + lull).play(50 + lull)
    assert math.isclose(traffic.wait(1, since=30), rounds * seconds, abs_tol=0.45)


@pytest.mark.parametrize("refusal", ["HTTP 503", "connection refused"])
def test_an_outage_sets_no_ceiling(tmp_path, refusal):
    traffic = warm(tmp_path, lambda call: refusal if 110 < call.started_at < 115 else 3, 3)
    traffic.burst(80, at=125)
    assert traffic.play(135).wait(1, since=100) < 6
    assert traffic.wait(1, since=125) < 1


def test_occasional_refusals_and_slower_answers_delay_nothing(tmp_path):
    def service(call):
        if traffic.dice.random() < 0.02:
            return "HTTP 502"
        return 8 if call.started_at > 120 else 2

    traffic = warm(tmp_path, service, 4)
    assert traffic.play(160).wait(0.99, since=100) < 2


def test_a_streamed_answer_counts_from_its_headers(tmp_path):
    traffic = Traffic(tmp_path, lambda call: 0.5)
    traffic.burst(100, at=0, stream_seconds=60)
    assert traffic.play(10).wait(1) < 6


def test_streams_that_break_under_load_lower_the_limit(tmp_path):
    traffic = Traffic(tmp_path, lambda call: 1.0)
    traffic.burst(700, at=0, stream_seconds=2, breaks_at=30)
    late = traffic.play(45).started_between(20, 40)
    assert sum(bool(call.refusal) for call in late) < 0.1 * len(late)
    assert len(late) > 15 * 20 / 3  # more than half of what the service can take


def test_a_service_that_begins_streams_has_no_outage(tmp_path):
    traffic = Traffic(tmp_path, lambda call: 0.5 if call.at_once < 10 else "HTTP 429", baseline=50)
    traffic.burst(50, at=0, stream_seconds=60)
    assert traffic.play(5).refused() == 40
    assert not traffic.workers[0].policy._service("api:443").outage(traffic.clock.monotonic())
