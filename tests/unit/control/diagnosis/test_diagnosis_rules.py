"""The rules, on made-up vitals. Most cases are healthy workers that resemble an incident."""

from __future__ import annotations

import json
import random
import time
from dataclasses import asdict
from types import SimpleNamespace

import pytest

from greenworker.base.units import MIB
from greenworker.control.diagnosis.backlogs import age_of
from greenworker.control.diagnosis.memory import MemorySample, find_leak
from greenworker.control.diagnosis.model import Deployment
from greenworker.control.diagnosis.rules import check_deployment
from greenworker.control.diagnosis.wire import read
from greenworker.service.ipc import Report
from greenworker.supervisor.web.metrics import render_metrics
from greenworker.supervisor.web.overview import Overview, Totals

NOW = 1_800_000_000.0


def task(waiting=0, **fields):
    return {
        "running": 4,
        "age": 0.1,
        "id": "1",
        "time_limit": None,
        "in_children": False,
        "usual": 0.2,
        "waiting": {"q": waiting} if waiting else {},
        "waited": 100.0 if waiting else 0.0,
        "ended_ago": 0.1,
        "held_by": None,
        "waits_for": None,
        "line": "shop.py:7 (fetch)",
        **fields,
    }


def hung(age=90.0, waiting=8, **fields):
    return task(waiting, **{"age": age, "ended_ago": age, **fields})


def node(tasks, backlog=lambda ago: 0, rate=10.0, uptime=3_600.0, **fields):
    history = [(ago, backlog(ago), rate * ago) for ago in range(5, int(min(uptime, 1_800)), 15)]
    return {
        "uptime": uptime,
        "slots": 4,
        "busy": sum(each["running"] for each in tasks.values()),
        "cpu": 0.1,
        "waiting_for_child": 0,
        "queues": {"q": history},
        "tasks": tasks,
        "leaks": {},
        **fields,
    }


def deployment(*nodes, depth=0, paused=False, others=(), **fields):
    vitals = {f"n{number}": each for number, each in enumerate(nodes)}
    queue = {"name": "q", "depth": depth, "consumers": 1, "oldest_age": None, "dead": 0, "paused": paused}
    nodes = {name: ["q"] for name in (*vitals, *others)}
    return read(Deployment, {"time": NOW, "queues": [queue], "nodes": nodes, "vitals": vitals, **fields})


def kinds(found):
    return [each.kind or each.level for each in check_deployment(found)]


# --- stuck


def test_stuck_slots_are_a_problem_that_names_the_task_the_count_and_the_line():
    [found] = check_deployment(deployment(node({"fetch": hung()}, rate=0), depth=20))
    assert (found.level, found.kind, found.action) == ("problem", "stuck", ("stack", "1", "n0"))
    assert (
        "28 task(s) wait. 4 run(s) of fetch have lasted 90 s (normally up to 200 ms), at shop.py:7 (fetch)"
        in found.text
    )
    assert "time_limit" in found.fix and found.fix.endswith("terminate_task fetch")


QUICK = task(running=1)
STUCK = {
    "without prefetch": (deployment(node({"a": hung(waiting=0)}), depth=1), "stuck"),
    "beside one long task": (deployment(node({"a": hung(running=3), "b": hung(running=1, usual=600.0)})), "stuck"),
    "all children": (
        deployment(node({"a": hung(in_children=True), "b": QUICK}, slots=1_000, waiting_for_child=8)),
        "stuck",
    ),
    "one name at its limit": (deployment(node({"a": hung(held_by="pool"), "b": QUICK}, slots=1_000)), "stuck"),
    "all permits of max_running": (
        deployment(node({"a": hung(waiting=0)}, slots=1_000), limited={"q": {"a": 5}}),
        "stuck",
    ),
    "never succeeded, six minutes": (deployment(node({"a": hung(360.0, usual=None)})), "stuck"),
    "never succeeded, two minutes": (deployment(node({"a": hung(120.0, usual=None)})), "busy"),
    "never succeeded, within its time limit": (
        deployment(node({"a": hung(900.0, usual=None, time_limit=3600)})),
        "busy",
    ),
    "never succeeded, computing": (deployment(node({"a": hung(900.0, usual=None, waits_for="cpu")})), "busy"),
    "less than a minute": (deployment(node({"a": hung(50.0)})), None),
    "nothing waits": (deployment(node({"a": hung(waiting=0)})), "hanging"),
    "slots are free": (deployment(node({"a": hung(waiting=0)}, slots=1_000), depth=3), "hanging"),
    "one slot still works": (deployment(node({"a": hung(running=3), "b": QUICK})), "hanging"),
    "normally that long": (deployment(node({"a": hung(600.0, usual=500.0)})), None),
    "that long on another node": (deployment(node({"a": hung()}), node({"a": task(usual=80.0)})), None),
    "waiting for a rate limit": (deployment(node({"a": hung(held_by="rate")}, slots=1_000)), "hanging"),
    "held for a moment": (deployment(node({"a": hung(held_by="pool", waited=0.1)}, slots=1_000)), "hanging"),
    "paused queue": (deployment(node({"a": hung(waiting=0)}, queues={}), depth=9_000, paused=True), "hanging paused"),
    "slots are free, five times the usual": (deployment(node({"a": hung(500.0, 0, usual=100.0)}, slots=9)), None),
    "slots are free, a first run of two minutes": (deployment(node({"a": hung(120.0, 0, usual=None)}, slots=9)), None),
    "slots are free, none has ever ended": (deployment(node({"a": hung(360.0, 0, usual=None)}, slots=9)), "hanging"),
}


@pytest.mark.parametrize("case", STUCK)
def test_stuck(case):
    found, expected = STUCK[case]
    assert kinds(found) == (expected or "").split()


def test_one_hanging_run_among_healthy_ones_is_a_warning():
    oldest = {"age": 90.0, "line": "shop.py:9 (push)", "waits_for": None}
    [found] = check_deployment(deployment(node({"push": task(oldest=oldest)}, slots=1_000)))
    assert (found.level, found.kind, found.action) == ("warning", "hanging", ("stack", "1", "n0"))
    assert found.text.endswith("of push on n0 has lasted 90 s (normally up to 200 ms), at shop.py:9 (push)")
    assert found.fix.endswith("greenworker control terminate 1")  # a signal's name would be taken for another id


SPENT = {"tasks": ["a"], "queue": "q", "holds": True, "pause": 86_400.0, "pause_reason": "quota"}
SPENT_HOST = {**SPENT, "name": "host api:443", "terms": ["20/d in each worker"], "started": 4}


@pytest.mark.parametrize(("slots", "kind"), [(1_000, ""), (4, "busy")])
def test_calls_that_wait_for_a_closed_host_do_not_hang(slots, kind):
    found, quota = check_deployment(deployment(node({"a": hung(waits_for="host")}, slots=slots, limits=[SPENT_HOST])))
    assert quota.kind == "behind"
    assert (found.level, found.kind) == ("warning", kind)
    assert found.text.endswith("of host api:443 (20/d in each worker). Nothing starts for 24 h: the quota is used up")
    assert "[host]" in found.fix and "timeout" not in found.fix


def test_calls_that_wait_behind_hanging_calls_are_stuck():
    tasks = {"a": hung(waits_for="host", oldest={"age": 90.0})}
    assert kinds(deployment(node(tasks, limits=[{**SPENT_HOST, "pause": 0.0}]))) == ["stuck"]


def test_a_worker_without_cpu_time_is_told_so_and_nothing_else_is_blamed():
    fields = {
        "holds": [{"task": "a", "default": "slots", "running": 2, "backlog": 8, "per_core": 50}],
        "outages": {"api:443": {"tasks": ["a"], "calls": 30, "refusal": "timeout"}},
        "swallowed": {"api:443": {"runs": {"a": 30}, "refusal": "timeout"}},
    }
    assert kinds(deployment(node({"a": hung()}, growing, **fields), depth=32_000)) == [
        "stuck",
        "held",
        "growing",
        "service_down",
        "refused_calls",
    ]
    starved, backlog = check_deployment(deployment(node({"a": hung()}, growing, cpu_wait=0.9, **fields), depth=32_000))
    assert starved.text.startswith("n0 lacks CPU time: it has waited for a core for 90% of the last minute")
    assert backlog.text.endswith("The bottleneck is that the worker lacks CPU time")
    assert starved.fix == backlog.fix and starved.fix.endswith("More tasks at once cannot help")


# --- hosts


def failing_with(failure, name="api:443"):
    return {name: {"calls": 30, "failure": failure, "tasks": ["a"]}}


@pytest.mark.parametrize(
    ("fields", "kind"),
    [
        ({"outages": {"api:443": {"tasks": ["a"], "calls": 30, "refusal": "connection refused"}}}, "service_down"),
        ({"swallowed": {"api:443": {"runs": {"a": 30}, "refusal": "HTTP 429"}}}, "refused_calls"),
        ({"failing_hosts": {"count": 1, "worst": failing_with("bad certificate")}}, "failing_hosts"),
    ],
)
def test_a_lack_of_cpu_time_does_not_hide_a_failure_that_it_cannot_cause(fields, kind):
    assert kinds(deployment(node({}, cpu_wait=0.9, **fields))) == ["starved", kind]


@pytest.mark.parametrize("failure", ["timeout", "interrupted", "connection closed", "HTTP 408"])
def test_a_host_is_not_blamed_for_what_a_lack_of_cpu_time_can_cause(failure):
    slow = {"count": 50, "worst": failing_with(failure)}
    assert kinds(deployment(node({}, failing_hosts=slow))) == ["failing_hosts"]
    assert kinds(deployment(node({}, cpu_wait=0.9, failing_hosts=slow))) == ["starved"]

    mixed = {"count": 50, "worst": failing_with(failure) | failing_with("name not resolved", "gone:443")}
    _, finding = check_deployment(deployment(node({}, cpu_wait=0.9, failing_hosts=mixed)))
    assert finding.text == (
        "The last call to at least 1 host(s) has failed, in a: gone:443 (name not resolved, 30 in a row)"
    )


@pytest.mark.parametrize(("count", "named"), [(2, ["h0", "h1"]), (20, ["h0, h1, h10 and 17 more"])])
def test_many_hosts_of_one_task_share_a_warning(count, named):
    hosts = [f"h{number}" for number in range(count)]
    outages = {host: {"tasks": ["hook"], "calls": 20, "refusal": "timeout"} for host in hosts}
    swallowed = {host: {"runs": {"hook": 20}, "refusal": "timeout"} for host in hosts}
    texts = [each.text for each in check_deployment(deployment(node({}, outages=outages, swallowed=swallowed)))]
    calls = 20 * count // len(named)
    lost = "so their work may be lost"
    assert texts == [
        *(f"The last {calls} calls of hook to {each} have failed (timeout)" for each in named),
        *(f"{calls} run(s) of hook succeeded although their call to {each} failed (timeout), {lost}" for each in named),
    ]


def test_the_login_in_a_quoted_url_is_hidden():
    error = "Server error '503' for url 'https://shop:hunter2@api.example/v1?key=hunter2'"
    errors = [{"name": "a", "state": "FAILURE", "at": NOW, "error": error}]
    found = check_deployment(deployment(errors=errors, breakers=[{"name": "a", "error": error}]))
    assert [each.text.rpartition(" ")[2] for each in found] == ["'https://shop:***@api.example/v1?key=***'"] * 2


# --- backlogs


def backlog(depth, *, tasks=None, others=(), **fields):
    return deployment(node(tasks or {"a": task(8)}, depth, **fields), depth=depth(0), others=others)


def growing(ago):
    return max(0, 32_000 - 100 * ago)


BACKLOGS = {
    "steady growth": (backlog(growing), "growing"),
    "an hour of work": (backlog(lambda ago: (36_000 + 10 * ago) * (ago < 100)), "behind"),
    "waiting for six minutes": (backlog(lambda ago: (2_000 + 10 * ago) * (ago < 370)), "late"),
    "a burst just now": (backlog(lambda ago: 36_000 * (ago < 30), rate=0.1), None),
    "a batch of five minutes": (backlog(lambda ago: (1_000 + 10 * ago) * (ago < 200)), None),
    "always a minute of work": (backlog(lambda ago: 600 + 50 * (ago % 4)), None),
    "growing, but seconds of work": (backlog(growing, rate=5_000.0), None),
    "right after start": (backlog(lambda ago: 36_000, uptime=25.0, rate=0.0), None),
    "a Celery worker helps": (backlog(lambda ago: 36_000, others=["celery@old"]), None),
    "the rest of a batch of long tasks": (backlog(lambda ago: 6 + ago // 25, rate=1 / 25, uptime=600.0), None),
    "a few that never get their turn": (backlog(lambda ago: 6, rate=0.0), "late"),
    "few long tasks": (backlog(lambda ago: 8, tasks={"a": hung(400.0, usual=600.0)}, rate=4 / 600), None),
}


@pytest.mark.parametrize("case", BACKLOGS)
def test_backlog(case):
    found, expected = BACKLOGS[case]
    assert kinds(found) == ([expected] if expected else [])


@pytest.mark.parametrize(
    ("own", "fields", "cause"),
    [
        ({}, {}, "the number of slots"),
        ({"held_by": "slots"}, {"slots": 5}, "the number of slots"),
        ({}, {"cpu": 0.97}, "CPU"),
        ({}, {"cpu": 0.97, "spare_cpus": 0}, "CPU"),
        ({}, {"cpu": 0.97, "spare_cpus": 7}, "the event loop"),
        ({"in_children": True, "waits_for": "cpu"}, {"slots": 99, "waiting_for_child": 8}, "CPU"),
        ({"in_children": True}, {"slots": 99, "waiting_for_child": 8}, "the number of child processes"),
        ({"held_by": "rate"}, {"slots": 99}, "the rate_limit of a"),
        ({"held_by": "pool"}, {"slots": 99}, "the database pool, in a at shop.py:7"),
        ({"held_by": "pool", "waits_for": "database"}, {"slots": 99}, "a row lock or a slow query that fills the"),
        ({"age": 90.0}, {}, "that a does not finish"),
        ({"waits_for": "database"}, {}, "a row lock or a slow query, in a at shop.py:7"),
    ],
)
def test_a_backlog_names_its_tasks_and_the_bottleneck(own, fields, cause):
    vitals = node({"a": task(8, **own)}, growing, **fields)
    findings = check_deployment(deployment(vitals, depth=32_000, samples={"q": {"a": 45, "b": 5}}))
    [found] = [each for each in findings if each.check == "backlog"]
    assert found.level == "warning" and "q grows by 6,000 a minute; 32,008 task(s) wait" in found.text
    assert f": 90% a, 10% b. The bottleneck is {cause}" in found.text


def test_tasks_that_wait_long_for_max_running_are_behind():
    vitals = node({"a": task(usual=2.0)}, slots=1_000)
    assert kinds(deployment(vitals, limited={"q": {"a": 500}})) == []
    assert kinds(deployment(vitals, limited={"q": {"a": 5_000}})) == ["behind"]


@pytest.mark.parametrize("limit", ["a per argument customer", "a per task", "*", "a in turns per header tenant"])
def test_tasks_in_any_kind_of_side_queue_are_behind(limit):
    vitals = node({"a": task(usual=2.0)}, slots=1_000)
    [found] = [each for each in check_deployment(deployment(vitals, limited={"q": {limit: 5_000}})) if each.kind]
    assert found.kind == "behind"
    assert ("their limit" in found.text) == ("turns" not in limit)


@pytest.mark.parametrize(
    ("limit", "per_second", "slots", "cause"),
    [
        ("a at its rate", 1.0, 4, "The bottleneck is the number of slots"),
        ("a at its rate", 0.1, 4, "The bottleneck is their limit"),
        ("a at its rate", 1.0, 1_000, "The bottleneck is their limit"),
        ("a per argument customer", 1.0, 4, "They have a limit, and all slots are busy"),
    ],
)
def test_a_limit_is_not_blamed_for_full_slots(limit, per_second, slots, cause):
    rate = {"tasks": ["a"], "queue": "q", "is_task_rate": True, "quotas": [(per_second, 1)]}
    vitals = node({"a": task(running=0), "other": task()}, rate=0.1, slots=slots, limits=[rate])
    [found] = check_deployment(deployment(vitals, limited={"q": {limit: 150}}))
    assert found.kind == "behind" and found.text.endswith(cause)


@pytest.mark.parametrize(("is_task_rate", "cause"), [(True, "the rate_limit of a"), (False, "a host that a calls")])
def test_full_slots_are_not_blamed_for_a_spent_quota(is_task_rate, cause):
    tasks = {"a": task(2, running=0, held_by="slots"), "other": task()}
    vitals = node(tasks, lambda ago: 2, rate=0.0, limits=[{**SPENT, "is_task_rate": is_task_rate, "pause": 60.0}])
    [found] = check_deployment(deployment(vitals))
    assert found.kind == "late" and found.text.endswith(cause)


DAILY = {**SPENT, "name": "rate_limit of a", "terms": ["20/d"], "is_task_rate": True, "quotas": [(10, 1), (20, 86_400)]}


def test_a_small_backlog_behind_a_spent_quota_is_reported_once_with_all_its_tasks():
    vitals = node({"a": task(2, running=0)}, lambda ago: 2, rate=0.0, limits=[DAILY])
    [found] = check_deployment(deployment(vitals, limited={"q": {"a at its rate": 48}}))
    assert found.kind == "behind"
    assert found.text.startswith("50 task(s) of a wait for the rate_limit of a (20/d), and need at least 3 days.")


def test_the_spent_quota_of_a_key_is_reported_without_the_key():
    wait = {**DAILY, "has_keys": True, "key": "customer=acme"}
    parked = [{"queue": "q", "limit": "a per argument customer", "waiting": 5, "nodes": [wait]}]
    [found] = check_deployment(deployment(node({}), parked_keys=parked))
    assert found.text.startswith("5 task(s) of a with one key") and "acme" not in str(found)


def test_a_late_backlog_includes_the_tasks_that_have_left_for_their_rate():
    vitals = node({"a": task(2, running=0, held_by="rate")}, lambda ago: 2, rate=0.0)
    [found] = check_deployment(deployment(vitals, limited={"q": {"a at its rate": 48}}))
    assert "is late; 50 task(s) wait" in found.text


@pytest.mark.parametrize("seen", [{"at_once": 0}, {"at_once": 1}, {"per_minute": 3.0}])
def test_one_refusal_gets_the_same_advice_whatever_ran_beside_it(seen):
    swallowed = {"api:443": {"runs": {"a": 1}, "calls": 1, "bursts": 1, "refusal": "HTTP 429", **seen}}
    [found] = check_deployment(deployment(node({}, swallowed=swallowed)))
    assert found.fix.endswith("A single refusal does not show whether a limit would help")


def test_backlog_in_turns_is_behind_while_another_name_has_the_turn():
    vitals = node({"a": task(usual=2.0, running=0), "b": task(usual=2.0)}, slots=1_000)
    limited = {"a in turns per header tenant": 5_000, "b in turns per header tenant": 10}
    assert kinds(deployment(vitals, limited={"q": limited})) == ["behind"]


def test_the_age_of_messages_without_timestamps_follows_from_what_all_nodes_have_taken():
    found = deployment(*[node({}, lambda ago: 4_000, rate=10.0)] * 2, depth=4_000)
    assert 200 - 15 <= age_of(found, found.queues[0]) <= 200


def test_a_point_that_was_recorded_just_now_gives_no_age():
    found = deployment(node({}, queues={"q": [(0.0, 500, 0), (60.0, 0, 900)]}), depth=500)
    assert age_of(found, found.queues[0]) == 0


def new_overview():
    supervisor = SimpleNamespace(
        workers=[], worker_names=[], last_report=Report(), last_iteration_at=time.monotonic(), exits=0
    )
    return Overview(supervisor, Totals())


def poll_backlog(overview, depth, held):
    vitals = {"n0": node({"a": task(held)}, limits=[SPENT])}
    queues = [{"name": "q", "depth": depth, "consumers": 1}]
    answer = {"nodes": {"n0": {"queues": ["q"], "total": 0}}, "queues": queues, "errors": [], "delayed": 0}
    overview.fleet.update({**answer, "observed": {"vitals": vitals}})
    overview.set_backlog({"depths": {"q": depth}}, "")


@pytest.mark.parametrize(("third", "seconds", "shown"), [(47, 12, 132), (203, 12, 143), (47, 600, 47)])
def test_one_poll_that_misses_a_burst_or_counts_it_twice_is_not_shown(third, seconds, shown):
    overview = new_overview()
    for number, waiting in enumerate([143, 132, third]):
        poll_backlog(overview, waiting - 4, 4)
        overview.fleet.measured_at = NOW + number * seconds
        [row] = overview.status(True)["limited"]
    assert row["waiting"] == shown


@pytest.mark.parametrize("later_depth", [20, 140])
def test_tasks_that_move_between_a_queue_and_a_worker_are_counted_once(later_depth):
    overview = new_overview()
    poll_backlog(overview, 100, 50)
    overview.set_backlog({"depths": {"q": later_depth}}, "")
    assert [row["waiting"] for row in overview.status(True)["limited"]] == [150]


def test_the_dashboard_and_the_metrics_apply_the_rules_and_hide_the_line_without_the_token():
    overview = new_overview()
    overview.set_backlog({"depths": {"q": 20}}, "")
    tasks = {"fetch": hung(), "push": task(running=1, ended_ago=90.0, oldest={"age": 90.0, "line": "shop.py:9"})}
    vitals = {"n0": node(tasks, lambda ago: 20 * (ago < 400), rate=0.0)}
    answer = {"nodes": {"n0": {"queues": ["q"], "total": 0}}, "queues": [], "errors": [], "delayed": 0}
    overview.fleet.update({**answer, "observed": {"vitals": vitals, "from a newer worker": 1}})
    assert "shop.py:7" in overview.status(True)["findings"][0]["text"]
    assert "shop.py" not in json.dumps(overview.status(False))
    assert {
        'greenworker_finding{kind="stuck",subject="fetch on n0"} 1.0',
        'greenworker_finding{kind="late",subject="q"} 1.0',
        'greenworker_queue_oldest_seconds{queue="q"} 395.0',
    } <= set(render_metrics(overview, "")[0].decode().splitlines())


# --- the schedule


def entry(name="report", **fields):
    return {
        "name": name,
        "task": name,
        "listed": False,
        "sent": None,
        "due": None,
        "expected_since": NOW - 120,
        **fields,
    }


def scheduled(*entries, has_leader=False, ran=(), uptime=3_600.0, backlog=lambda ago: 0, **fields):
    vitals = node({name: task(running=0, ended_ago=30.0) for name in ran}, backlog, uptime=uptime)
    return deployment(vitals, schedule={"time": NOW, "has_leader": has_leader, "entries": entries}, **fields)


SCHEDULES = {
    "on time": (scheduled(entry(listed=True, due=NOW - 5), has_leader=True), None),
    "beat cannot send it": (scheduled(entry(listed=True, due=NOW - 300), has_leader=True), "overdue"),
    "beat has died": (scheduled(entry(listed=True, due=NOW + 9_000), ran=["report"]), "no_beat"),
    "beat never ran": (scheduled(entry()), "no_beat"),
    "Celery's beat sends it": (scheduled(entry(), ran=["report"]), None),
    "Celery's beat has taken over": (scheduled(entry(listed=True, due=NOW - 900), ran=["report"]), None),
    "right after start": (scheduled(entry(), uptime=30.0), "unknown"),
    "it may be in the queue": (scheduled(entry(), depth=900, backlog=lambda ago: 900), "unknown"),
    "a Celery worker may have run it": (scheduled(entry(), others=["celery@old"]), "unknown"),
    "a node that has left may have run it": (scheduled(entry(), entry("often"), ran=["often"]), "unknown"),
    "beat never ran, and the queue moves": (scheduled(entry(), depth=5), "no_beat"),
}


@pytest.mark.parametrize("case", SCHEDULES)
def test_schedule(case):
    found, expected = SCHEDULES[case]
    assert kinds(found) == ([expected] if expected else [])


# --- memory


def samples(size, held=lambda minute: 4, count=41):
    """Return ten minutes in which three tasks run at random rates. ``size`` takes the minute and the runs, in MiB."""
    chance, runs, found = random.Random(1), dict.fromkeys(("mail", "export", "ping"), 0), []
    for step in range(count):
        runs = {name: total + chance.randint(0, 100) for name, total in runs.items()}
        found.append(MemorySample(15.0 * step, int(size(step / 4, runs) * MIB), held(step / 4), runs))
    return found


def test_a_leak_names_the_task_whose_runs_fit_it():
    leak = find_leak(samples(lambda minute, runs: 80 + 0.1 * runs["export"]))
    [found] = check_deployment(deployment(node({}, leaks={"worker": asdict(leak)})))
    assert (found.level, found.kind) == ("warning", "memory") and found.text.endswith("likeliest task is export")


@pytest.mark.parametrize(
    "healthy",
    [
        samples(lambda minute, runs: 80 + 100 * minute, count=12),
        samples(lambda minute, runs: 400 - 320 * 0.6**minute),
        samples(lambda minute, runs: 80 + 100 * (minute % 3)),
        samples(lambda minute, runs: 80 + 300 * (minute > 5)),
        samples(lambda minute, runs: 80 + minute),
        samples(lambda minute, runs: 80 + 30 * minute, held=lambda minute: 100 * minute),
        [each._replace(runs={"export": 1}) for each in samples(lambda minute, runs: 80 + 30 * minute)],
    ],
    ids=["just started", "a cache fills", "freed again", "one step", "little", "more tasks at once", "one long task"],
)
def test_other_growth_is_no_leak(healthy):
    assert find_leak(healthy) is None
