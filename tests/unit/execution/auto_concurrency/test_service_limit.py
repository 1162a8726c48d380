"""What refusals, quotas, locks, and mail and SSH servers do to the tasks that use a service."""

import itertools
import math
from statistics import mean

import pytest

from greenworker.base.observations import (
    SSH_PREFIX,
    TOO_MANY_REQUESTS,
    CallEnded,
    CallStarted,
    Connecting,
    MailTime,
    SshLogin,
)
from greenworker.control.diagnosis.model import Deployment
from greenworker.control.diagnosis.refusals import check_failing_hosts, check_outages
from greenworker.control.diagnosis.wire import read
from greenworker.execution.auto_concurrency.ceiling import PROBE_DELAYS
from greenworker.execution.auto_concurrency.policy import (
    MAX_FAILING,
    MAX_LISTED,
    MAX_LISTED_FAILING,
    MAX_SERVICES,
    Verdict,
)
from greenworker.execution.auto_concurrency.quotas import MAX_REFUSED_ACCOUNTS, Accounts
from greenworker.execution.auto_concurrency.services import Service
from tests.support.scheduling.backlogs import FLOOR, FULL_RATE, Backlog, PolledLock, Server
from tests.support.tiers import quick_only

seeds = pytest.mark.parametrize("seed", quick_only(range(3), 0))


@seeds
@pytest.mark.parametrize("capacity", [5, 20, 50])
def test_a_hard_limit_costs_a_few_calls_and_is_probed_rarely(seed, capacity):
    backlog = Backlog(seed, task=Server(capacity=capacity).call)
    assert backlog.run(29).lost() <= 6  # a refusal counts only if it repeats; the seeds lose 3 to 6
    assert backlog.run(90).lost() <= 10
    assert backlog.rate() > 0.7 * capacity / 0.2
    assert backlog.explain()[1] == "service"


@seeds
@pytest.mark.parametrize(("workers", "names"), [(3, 1), (1, 5), (3, 5)])
def test_workers_and_names_share_a_small_service(seed, workers, names):
    server = Server(capacity=20)
    backlog = Backlog(seed, workers, **{f"task{number}": server.call for number in range(names)}).run(60)
    assert backlog.lost_share() < 0.01
    assert min(backlog.rate(name=name) for name in backlog.bodies) > 50 / names


@pytest.mark.full
@seeds
@pytest.mark.parametrize(("workers", "time_slice", "later_share"), [(3, 0.083, 0.02), (8, 0.013, 0.05)])
def test_workers_on_a_busy_host_do_not_get_used_to_the_refusals_that_they_cause(seed, workers, time_slice, later_share):
    backlog = Backlog(seed, workers, task=Server(capacity=20).call_on_busy_host(time_slice)).run(150)
    assert backlog.lost_share(since=30) < later_share
    assert backlog.rate() > 40


def test_added_capacity_is_found():
    server = Server(capacity=20)
    backlog = Backlog(task=server.call).run(10)
    server.capacity = math.inf
    assert backlog.run(35).rate(since=42) > 0.9 * FULL_RATE


def test_an_outage_does_not_erase_a_ceiling():
    server = Server(capacity=20)
    backlog = Backlog(task=server.call).run(20)
    server.capacity = 0
    backlog.run(2)
    server.capacity = 20
    assert backlog.run(10).lost(since=22.1) == 0
    assert backlog.rate(since=25) > 70


@pytest.mark.full
@pytest.mark.parametrize(("share", "refusal"), [(0.002, "timeout"), (0.03, TOO_MANY_REQUESTS), (0.1, "HTTP 503")])
def test_random_refusals_do_not_reduce_throughput(share, refusal):
    server = Server(refuses=lambda run: run.dice.random() < share and (refusal,))
    assert mean(Backlog(seed, task=server.call).run(20).rate() for seed in range(6)) > 0.75 * FULL_RATE


def test_scattered_refusals_among_the_first_calls_set_no_limit():
    numbers = itertools.count(1)
    server = Server(refuses=lambda run: next(numbers) in {10, 13, 23, 27, 36} and ("HTTP 503",))
    assert Backlog(task=server.call).run(3).lines == []


@seeds
def test_a_limit_from_two_adjacent_refusals_goes_once_the_others_are_scattered(seed):
    numbers = itertools.count(1)
    refused = {12, 13, 22, 27, 36, 66, 67, *range(90, 10_000, 33)}
    backlog = Backlog(seed, task=Server(refuses=lambda run: next(numbers) in refused and ("HTTP 503",)).call).run(8)
    assert "is limited" in backlog.lines[0]
    assert backlog.rate(since=6) > 0.9 * FULL_RATE


def test_a_hard_limit_is_found_among_random_refusals():
    server = Server(capacity=20, refuses=lambda run: run.dice.random() < 0.03 and ("HTTP 502",))
    backlog = Backlog(task=server.call).run(120)
    assert backlog.lost_share() < 0.045
    assert backlog.rate() > 60


@pytest.mark.full
@pytest.mark.parametrize("raises", [False, True])
@pytest.mark.parametrize("fault", [{"capacity": 0}, {"capacity": 1}, {"seconds": 100}], ids=str)
def test_bad_hosts_among_many_do_not_slow_the_others(raises, fault):
    servers = [Server(f"host{number}:443", **(fault if number < 3 else {})) for number in range(50)]

    def body(run):
        if not (yield from run.dice.choice(servers).call(run)) and raises:
            run.verdict = Verdict.FAILURE

    assert Backlog(task=body).run(15).rate(since=7) > 0.95 * FULL_RATE


@pytest.mark.full
@pytest.mark.parametrize("other_calls", [1, 3])
def test_a_second_service_of_each_run_is_protected_too(other_calls):
    roomy = Server("roomy:443", seconds=0.01)
    small = Server(capacity=20)

    def body(run):
        for _ in range(other_calls):
            yield from roomy.call(run)
        return (yield from small.call(run))

    assert Backlog(task=body).run(60).lost_share() < 0.01


def window_quota(sends_retry_after, calls=300, period=60):
    spent = {}

    def refuses(run):
        window, second = divmod(run.backlog.now, period)
        spent[window] = spent.get(window, 0) + 1
        return spent[window] > calls and (TOO_MANY_REQUESTS, period - second if sends_retry_after else None)

    return refuses


def bucket_quota(burst):
    empty_at = -math.inf

    def refuses(run):
        nonlocal empty_at
        if run.backlog.now < empty_at + 0.2:
            return (TOO_MANY_REQUESTS,)
        empty_at = max(empty_at, run.backlog.now - burst * 0.2) + 0.2
        return None

    return refuses


@pytest.mark.full
@pytest.mark.parametrize("seconds", [0.02, 0.2, 2])
@pytest.mark.parametrize("sends_retry_after", [False, True])
def test_a_quota_of_300_a_minute_costs_only_the_samples_of_each_pause(seconds, sends_retry_after):
    backlog = Backlog(task=Server(seconds=seconds, refuses=window_quota(sends_retry_after)).call).run(600)
    assert backlog.lost() <= 20 * 10
    assert backlog.rate() > 4.9


@pytest.mark.parametrize("burst", [5, 300])
def test_a_token_bucket_that_the_baseline_stays_within_costs_few_calls(burst):
    backlog = Backlog(task=Server(seconds=2, refuses=bucket_quota(burst)).call).run(600)
    assert backlog.lost_share() < 0.05
    assert backlog.rate() > 3


@pytest.mark.full
@pytest.mark.parametrize("quota", [15, 50])
def test_a_quota_per_second_that_the_baseline_stays_within_becomes_a_ceiling(quota):
    backlog = Backlog(task=Server(refuses=window_quota(False, quota, period=1)).call).run(600)
    assert backlog.lost_share() < 0.03
    assert backlog.rate() > 0.6 * quota


@pytest.mark.parametrize(("at_once", "seconds", "is_quota"), [(6, 0.1, False), (6, 1.0, True), (1, 0.1, True)])
def test_429_is_a_quota_only_if_it_outlasts_the_calls_in_progress(at_once, seconds, is_quota):
    service = Service("api:443", FLOOR, FLOOR, print)
    service.count_end(0.0, 0.2, "", 5)
    for now in 0.0, seconds:
        service.count_end(now, 0.01, TOO_MANY_REQUESTS, at_once)
    assert (service.swallowed(seconds)["per_minute"] is not None) == is_quota


@pytest.mark.parametrize(("refusals", "at_once", "advised"), [(9, 7, 6), (9, FLOOR, 0), (40, 7, 0)])
def test_a_few_scattered_refusals_under_load_do_not_rule_out_a_limit(refusals, at_once, advised):
    service = Service("api:443", FLOOR, FLOOR, print)
    for _ in range(refusals):
        service.count_end(0.0, 0.01, "HTTP 503", at_once)
        for has_failed in True, False, False, False, False:
            service.ceiling.chance.count(has_failed=has_failed)
    assert service.ceiling.fails_at_random
    assert service.swallowed(0.0)["at_once"] == advised


@pytest.mark.parametrize(("accepted", "is_occasional"), [(9, True), (1, False)])
def test_a_small_share_of_refusals_is_occasional(accepted, is_occasional):
    service = Service("api:443", FLOOR, FLOOR, print)
    for refusal in [*[""] * accepted, "HTTP 503"] * 5:
        service.count_end(0.0, 0.01, refusal, 4)
    assert service.swallowed(0.0)["is_occasional"] is is_occasional


def test_retry_after_is_bounded_and_pauses_all_names_of_the_service():
    server = Server(refuses=window_quota(True, period=86_400))
    backlog = Backlog(task=server.call, other=server.call, elsewhere=waits_long).run(60)
    assert backlog.lost(since=10) < 16
    assert backlog.explain()[:2] == backlog.explain("other")[:2] == (0, "service")
    assert backlog.running == 2 * FLOOR
    assert backlog.run(15).rate(since=70) > 0.9 * FULL_RATE


def waits_long(run):
    yield 100
    return True


def sends_mail(server, other_seconds=0.0):
    def body(run):
        yield other_seconds
        began = run.backlog.now
        is_sent = yield from server.call(run)
        run.observe(MailTime(server.host, run.backlog.now - began))
        return is_sent

    return body


def test_mail_names_share_one_task_per_core_for_each_server():
    server = Server("mail:25")
    backlog = Backlog(task=sends_mail(server), other=sends_mail(server), bulk=sends_mail(Server("bulk:25"))).run(100)
    assert backlog.running == 2 * FLOOR
    assert backlog.explain()[:2] == (FLOOR, "mail")


def test_each_mail_name_may_run_one():
    server = Server("mail:25")
    backlog = Backlog(**{f"task{number}": sends_mail(server) for number in range(5)}).run(10)
    assert all(4.5 < backlog.rate(since=2, name=name) < 5.5 for name in backlog.bodies)


@pytest.mark.parametrize(("limited", "other_seconds"), [(["task"], 0), ([], 1)])
def test_other_names_find_a_mail_servers_limit_by_refusals(limited, other_seconds):
    server = Server("mail:25", capacity=10)
    backlog = Backlog(limited=limited, task=sends_mail(server, other_seconds)).run(60)
    assert server.peak == 10
    assert backlog.lost_share() < 0.03


@pytest.mark.parametrize(("hosts", "limited", "is_fixed"), [(1, [], True), (1, ["task"], False), (50, [], False)])
def test_logins_to_one_ssh_server_run_one_per_core(hosts, limited, is_fixed):
    def upload(run):
        run.observe(SshLogin(f"{SSH_PREFIX}host{run.dice.randrange(hosts)}:22"))
        yield 1
        return True

    backlog = Backlog(limited=limited, task=upload).run(15.5)
    assert backlog.running == FLOOR if is_fixed else backlog.running > 100
    assert (backlog.explain()[1] == "ssh") is is_fixed


@seeds
def test_names_that_work_under_one_lock_take_turns(seed):
    lock = PolledLock(0.2, "index")
    backlog = Backlog(seed, task=lock.use, other=lock.use).run(60)
    assert backlog.lost() == 0
    assert backlog.explain()[:2] == (1, "lock")
    assert backlog.rate(name="task") > 1.8 < backlog.rate(name="other")


def test_names_take_turns_only_while_most_holds_are_shorter_than_the_timeout():
    lock = PolledLock(0.2, "index")
    backlog = Backlog(task=lock.use).run(60)
    lock.seconds = 3
    backlog.run(1)
    lock.seconds = 0.2
    assert backlog.run(20).lost() == 0
    lock.seconds = 3
    assert backlog.run(30).explain()[1] != "lock"
    assert backlog.running == FLOOR
    lock.seconds = 0.2
    assert backlog.run(10).explain()[:2] == (1, "lock")


def test_a_run_that_hangs_has_its_lock_to_itself_only_for_a_while():
    lock = PolledLock(0.2, "index")
    backlog = Backlog(task=lock.use).run(60)
    task = backlog.workers[0].tasks["task"]
    lock.other_seconds = 200
    assert task.would_wait_for_lock(backlog.run(20).now)
    lock.other_seconds = 0.05
    assert not task.would_wait_for_lock(backlog.run(20).now)
    assert task.would_wait_for_lock(backlog.run(300).now)


@pytest.mark.parametrize(("customers", "seconds", "other_seconds"), [(10, 0.3, 0.02), (1, 0.02, 0.3)])
def test_long_waits_for_locks_lower_the_limit_before_runs_give_up(customers, seconds, other_seconds):
    def lost(seed):
        locks = [PolledLock(seconds, str(number), other_seconds) for number in range(customers)]
        return Backlog(seed, task=lambda run: run.dice.choice(locks).use(run)).run(60).lost()

    assert mean(map(lost, range(10))) < 1


def test_a_limit_grows_again_once_its_lock_has_been_free_for_long():
    locks = itertools.cycle([PolledLock(0.4, "a"), PolledLock(0.4, "b")])
    backlog = Backlog(task=lambda run: next(locks).use(run)).run(10)
    backlog.bodies["task"] = lambda run: PolledLock(0.4, "c").use(run)
    assert "Redis lock" in backlog.run(500).explain()[2]
    assert backlog.run(110).running > 100


def test_a_lock_for_each_order_or_a_brief_one_limits_nothing():
    brief = PolledLock(0.00001, "counter", other_seconds=1)
    for body in brief.use, lambda run: PolledLock(1, str(run.started_at)).use(run):
        assert Backlog(task=body).run(15).running > 100


def test_a_crawlers_hosts_are_bounded():
    backlog = Backlog(task=lambda run: Server(f"{run.dice.random()}:443").call(run)).run(10)
    assert len(backlog.policy.services(backlog.now)) == MAX_LISTED
    assert len(backlog.policy._services) == MAX_SERVICES


def test_a_brief_overload_does_not_inherit_the_long_probe_delay_of_a_ceiling():
    server = Server(capacity=20)
    backlog = Backlog(task=server.call).run(300)
    assert PROBE_DELAYS[backlog.policy._services[server.host].ceiling.confirmations] >= 600
    server.capacity = 4
    backlog.run(2)
    server.capacity = 20
    assert backlog.run(50).rate(since=345) > 70


def test_server_errors_earn_no_concurrency():
    def body(run):
        run.observe(CallStarted(0, "api:443"))
        yield 0.2
        run.observe(CallEnded(0, is_error=True))

    assert Backlog(task=body).run(10).explain()[0] == FLOOR


def test_a_service_that_answers_500_when_overloaded_gets_a_limit():
    def body(run):
        is_error = run.task.running > 5
        run.observe(CallStarted(0, "api:443"))
        yield 0.004 if is_error else 0.2
        run.observe(CallEnded(0, is_error=is_error))
        return not is_error

    assert Backlog(task=body).run(20).lost() < 10


def test_the_limit_after_an_outage_expires_without_any_answer():
    server = Server(capacity=0)
    backlog = Backlog(task=server.call).run(1)
    assert backlog.policy.services(backlog.now)[server.host]["limit"] == FLOOR
    backlog.waiting.clear()
    server.capacity = math.inf
    backlog.run(1_000).waiting.add("task")
    assert backlog.run(0.15).policy.services(backlog.now)[server.host]["limit"] is None


def test_the_credentials_of_signed_requests_are_bounded():
    accounts = Accounts()
    accounts.on_answer(1, 0.0)
    assert not any(accounts.on_refusal(signature, 0.0) for signature in range(2, 1_000))
    assert len(accounts._refused_at) == MAX_REFUSED_ACCOUNTS


@pytest.mark.parametrize(
    ("host", "error"),
    [("api:443", {"is_client_error": True}), ("customer:443", {"is_error": True})],
    ids=["401", "500"],
)
def test_runs_that_raise_one_customers_error_lower_no_limit(host, error):
    def broken(run):
        run.observe(CallStarted(0, host))
        yield 0.01
        run.observe(CallEnded(0, **error))
        run.verdict = Verdict.FAILURE

    def body(run):
        return next(bodies)(run)

    bodies = itertools.cycle([Server().call] * 200 + [broken] * 6)
    assert Backlog(task=body).run(5).lines == []


@pytest.mark.parametrize(("seconds", "expected"), [(1, 2), (30, 60), (60, 120), (100, 120), (600, 120)])
def test_calls_per_minute_are_right_from_the_start_and_after_a_pause(seconds, expected):
    service = Service("api:443", FLOOR, FLOOR, print)
    for start in 0, 3_600:
        for number in range(2 * seconds):
            service.count_end(start + number / 2, 0.1, TOO_MANY_REQUESTS if number % 2 else "", 1)
        row = service.describe(start + seconds)
        assert row["calls_per_minute"] == pytest.approx(expected, abs=1)
        assert row["refusals_per_minute"] == pytest.approx(expected / 2, abs=1)


def deliveries(hosts, is_bad, end, verdict=Verdict.FAILURE):
    """Return a body that calls so many hosts in turn."""
    numbers = itertools.cycle(range(hosts))

    def body(run):
        number = next(numbers)
        run.observe(CallStarted(0, f"host{number}:443"))
        if not is_bad(number, run):
            yield 0.3
            run.observe(CallEnded(0, status=200))
            return True
        yield 5 if end.get("refusal") == "timeout" else 0.002
        run.observe(CallEnded(0, **end))
        run.verdict = verdict
        return False

    return body


UNRESOLVED = {"failure": "name not resolved"}


@pytest.mark.parametrize("verdict", [Verdict.FAILURE, Verdict.SUCCESS])
@pytest.mark.parametrize("end", [UNRESOLVED, {"refusal": "timeout"}, {"status": 403}], ids=str)
def test_a_seventh_of_the_hosts_failing_does_not_slow_down_the_others(end, verdict):
    backlog = Backlog(task=deliveries(1_000, lambda number, run: number % 7 == 0, end, verdict)).run(20)
    assert backlog.rate(since=15) > 0.8 * FULL_RATE
    assert backlog.lines == []


def test_a_resolver_that_is_down_uses_up_the_backlog_at_the_baseline():
    backlog = Backlog(task=deliveries(1_000, lambda number, run: run.backlog.now > 5, UNRESOLVED)).run(7)
    assert backlog.explain()[:2] == (FLOOR, "refusals")


@pytest.mark.parametrize(("every", "count", "failures"), [(50, "100", 2), (3, f"at least {MAX_FAILING:,}", 1)])
def test_failing_hosts_stay_visible_among_thousands(every, count, failures):
    backlog = Backlog(task=deliveries(5_000, lambda number, run: number % every == 0, UNRESOLVED)).run(30)
    policy = backlog.policy
    assert len(policy._services) <= MAX_SERVICES
    rows = policy.services(backlog.now).values()
    assert len(rows) <= MAX_LISTED + MAX_LISTED_FAILING
    assert sum(row["failures"] >= failures for row in rows) >= MAX_LISTED_FAILING
    (finding,) = host_findings(backlog)
    assert finding.text.startswith(f"The last call to {count} host(s) has failed, in task: host")


def test_many_hosts_that_are_down_give_few_findings_and_none_after_their_recovery():
    end = {"refusal": "connection refused"}
    backlog = Backlog(task=deliveries(100, lambda number, run: number < 15 and run.backlog.now < 15, end)).run(14)
    assert [each.kind for each in host_findings(backlog)] == ["service_down"]
    assert host_findings(backlog.run(10)) == []


def test_after_a_burst_for_one_dead_host_the_advised_breaker_has_a_key():
    healthy = deliveries(200, lambda number, run: False, {})
    dead = deliveries(1, lambda number, run: True, {"refusal": "timeout"})
    backlog = Backlog(task=lambda run: (healthy if run.backlog.now < 5 else dead)(run)).run(200)
    (finding,) = host_findings(backlog)
    assert finding.fix.endswith("pause_after = 5 failures in 1m per argument NAME")


def test_a_call_that_fails_to_connect_counts_the_time_for_that():
    def body(run):
        run.observe(Connecting(is_finished=False))
        yield 2
        for seen in CallStarted(0, "api:443"), CallEnded(0, "timeout"), Connecting(is_finished=True):
            run.observe(seen)
        return False

    backlog = Backlog(task=body).run(10)
    assert backlog.policy.services(backlog.now)["api:443"]["seconds"] == pytest.approx(2)


def host_findings(backlog):
    policy, now = backlog.policy, backlog.now
    vitals = {"node": {"outages": policy.outages(now), "failing_hosts": policy.failing_hosts(now)}}
    found = read(Deployment, {"vitals": vitals})
    return [*check_outages(found), *check_failing_hosts(found)]
