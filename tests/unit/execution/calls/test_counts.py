"""What is counted of each host, and what the doctor makes of it."""

import pytest

from greenworker.base.observations import TOO_MANY_REQUESTS, CallEnded, CallStarted, Connecting
from greenworker.control.diagnosis.model import Deployment
from greenworker.control.diagnosis.refusals import check_failing_hosts, check_outages
from greenworker.control.diagnosis.wire import read
from greenworker.execution.calls.callers import Caller
from greenworker.execution.calls.counts import (
    MAX_FAILING,
    MAX_HOSTS,
    MAX_LISTED,
    MAX_LISTED_FAILING,
    CallCounts,
    Observed,
)
from greenworker.execution.calls.hosts import Host, StartedCall

ANSWERED = {"status": 200}
UNRESOLVED = {"failure": "name not resolved"}


class Traffic:
    """The runs of one task name, each of which makes one call. A hundred run in a second."""

    def __init__(self):
        self.counts, self.task, self.now = CallCounts(), Caller("task"), 0.0

    def call(self, host, end):
        run = Observed()
        self.now += 0.01
        for seen in CallStarted(0, f"host{host}:443"), CallEnded(0, **end):
            self.counts.on_observed(self.task, run, seen, self.now)
        self.counts.on_ended(self.task, run, self.now, has_succeeded=end is ANSWERED, has_failed=end is not ANSWERED)

    def findings(self):
        vitals = {"outages": self.counts.outages(self.now), "failing_hosts": self.counts.failing_hosts(self.now)}
        found = read(Deployment, {"vitals": {"node": vitals}})
        return [*check_outages(found), *check_failing_hosts(found)]


def end_call(host, now, seconds, refusal, at_once):
    host.open_calls = at_once
    host.count_end(StartedCall(now - seconds, at_once, 1), now, seconds, refusal)


@pytest.mark.parametrize(("at_once", "seconds", "is_rate"), [(6, 0.1, False), (6, 1.0, True), (1, 0.1, True)])
def test_429_shows_a_rate_limit_only_if_it_outlasts_the_calls_in_progress(at_once, seconds, is_rate):
    host = Host("api:443")
    end_call(host, 0.0, 0.2, "", 5)
    for now in 0.0, seconds:
        end_call(host, now, 0.01, TOO_MANY_REQUESTS, at_once)
    assert (host.swallowed(seconds)["per_minute"] is not None) == is_rate


@pytest.mark.parametrize(("accepted", "is_occasional"), [(9, True), (1, False)])
def test_a_small_share_of_refusals_is_occasional(accepted, is_occasional):
    host = Host("api:443")
    for refusal in [*[""] * accepted, "HTTP 503"] * 5:
        end_call(host, 0.0, 0.01, refusal, 4)
    assert host.swallowed(0.0)["is_occasional"] is is_occasional
    assert host.swallowed(0.0)["at_once"] == 3


def test_a_call_that_others_have_overtaken_was_not_refused_alone():
    host = Host("api:443")
    first, *_ = (host.count_start("deliver", 0.0) for _ in range(4))
    host.count_end(first, 0.1, 0.1, "HTTP 503")
    assert host.swallowed(0.1)["at_once"] == 3


@pytest.mark.parametrize(("seconds", "expected"), [(1, 2), (30, 60), (60, 120), (100, 120), (600, 120)])
def test_calls_per_minute_are_right_from_the_start_and_after_a_pause(seconds, expected):
    host = Host("api:443")
    for start in 0, 3_600:
        for number in range(2 * seconds):
            end_call(host, start + number / 2, 0.1, TOO_MANY_REQUESTS if number % 2 else "", 1)
        row = host.describe(start + seconds, lambda task: 0)
        assert row["calls_per_minute"] == pytest.approx(expected, abs=1)
        assert row["refusals_per_minute"] == pytest.approx(expected / 2, abs=1)


@pytest.mark.parametrize(("every", "count"), [(50, "100"), (3, f"at least {MAX_FAILING:,}")])
def test_a_crawlers_hosts_are_bounded_and_the_failing_ones_stay_visible(every, count):
    traffic = Traffic()
    for host in [*range(5_000)] * 2:
        traffic.call(host, UNRESOLVED if host % every == 0 else ANSWERED)
    assert len(traffic.counts._hosts) == MAX_HOSTS
    rows = traffic.counts.services(traffic.now).values()
    assert MAX_LISTED <= len(rows) <= MAX_LISTED + MAX_LISTED_FAILING
    assert sum(row["failures"] > 0 for row in rows) >= MAX_LISTED_FAILING
    (finding,) = traffic.findings()
    assert finding.text.startswith(f"The last call to {count} host(s) has failed, in task: host")


def test_many_hosts_that_are_down_give_one_finding_and_none_after_their_recovery():
    traffic = Traffic()
    for host in [*range(100)] * 25:
        traffic.call(host, {"refusal": "connection refused"} if host < 15 else ANSWERED)
    assert [each.kind for each in traffic.findings()] == ["service_down"]
    for host in range(100):
        traffic.call(host, ANSWERED)
    assert traffic.findings() == []


@pytest.mark.parametrize(("customers", "key"), [(200, " per argument NAME"), (0, "")])
def test_the_advised_breaker_has_a_key_only_if_the_task_has_called_other_hosts(customers, key):
    traffic = Traffic()
    for host in range(customers):
        traffic.call(host, ANSWERED)
    for _ in range(100):
        traffic.call("-dead", {"refusal": "timeout"})
    (finding,) = traffic.findings()
    assert finding.fix.endswith(f"pause_after = 5 failures in 1m{key}")


def test_a_call_that_fails_to_connect_counts_the_time_for_that():
    counts, task, run = CallCounts(), Caller("task"), Observed()
    counts.on_observed(task, run, Connecting(is_finished=False), 0.0)
    for seen in CallStarted(0, "api:443"), CallEnded(0, "timeout"), Connecting(is_finished=True):
        counts.on_observed(task, run, seen, 2.0)
    assert counts.services(2.0)["api:443"]["seconds"] == pytest.approx(2)


def test_a_call_that_its_run_leaves_open_ends_with_the_run():
    counts, task, run = CallCounts(), Caller("task"), Observed()
    counts.on_observed(task, run, CallStarted(0, "api:443"), 0.0)
    assert counts.services(1.0)["api:443"]["running"] == 1
    counts.on_ended(task, run, 2.0, has_succeeded=False, has_failed=False)
    assert counts.services(2.0)["api:443"]["running"] == 0
