"""The rare cases of what ``doctor`` concludes from bad runs, and of what ``--write`` proposes."""

import re
from dataclasses import replace

import pytest
from greenworker.isolation.placement.failures import REFUSAL, Symptom

from greenworker.cli.next_step import Proposal, as_ini, command_line, propose
from greenworker.control.checkup import mask_arguments
from greenworker.diagnosis.facts import Setup
from greenworker.diagnosis.losses import check_locks, check_losses
from greenworker.diagnosis.model import max_running
from greenworker.diagnosis.tasks import summarize_tasks
from greenworker.diagnosis.vitals import NodeVitals
from greenworker.scheduling.tally import Bursts, RunTally
from tests.support.diagnosis import summary, with_facts

SETUP = {
    "name": "",
    "baseline": 8,
    "processes": None,
    "cores": 4,
    "variables": [],
    "default_files": [],
    **dict.fromkeys(("is_prefork", "is_fixed", "may_grow", "has_limit_store"), True),
}
GROW = {"concurrency": "auto", "min_concurrency": 8}


def losses_of(task):
    found = with_facts({"setup": SETUP, "tasks": {"a": task}})
    return [*check_losses(found), *check_locks(found)]


@pytest.mark.parametrize(
    ("green", "children", "expected"),
    [
        ((10, 20), (0, 20), ["10 of 20 runs in green threads and 0 of 20 runs in children"]),
        ((0, 20), (10, 20), ["10 of 20 runs in children and 0 of 20 runs in green threads"]),
        ((10, 20), (8, 20), ["18 of 40 runs since the start"]),
        ((50, 1000), (0, 5), ["50 of 1,005 runs since the start"]),
        ((3, 1000), (0, 5), []),
    ],
)
def test_a_place_is_blamed_only_with_enough_runs_in_the_other(green, children, expected):
    tally = RunTally()
    for in_child, (bad, runs) in (False, green), (True, children):
        tally.runs[in_child][False] = runs
        for _ in range(bad):
            tally.add_bad(Symptom("OSError"), in_child=in_child, is_above=False)
    found = losses_of({"tally": tally.describe()})
    assert [each.text.partition("an error in ")[2].removesuffix(" (OSError)") for each in found] == expected


def test_refusals_are_not_blamed_on_a_place():
    tally = RunTally()
    tally.runs = [[20, 0], [20, 0]]
    for _ in range(10):
        tally.add_bad(REFUSAL, in_child=False, is_above=False)
    task = {"tally": tally.describe(), "locks": [], "is_mostly_locked": False}
    (found,) = losses_of(task)
    assert "10 of 40 runs since the start" in found.text


@pytest.mark.parametrize(
    ("error", "task", "is_customers", "limit"),
    [
        ("LockError", {"locks": ["x"], "is_mostly_locked": True}, False, 1),
        ("LockError", {"locks": ["x"]}, False, 8),
        ("LockError", {"locks": ["x", "y"], "is_mostly_locked": True}, False, 8),
        ("HTTPError", {"met_limit": {"limit": 12}}, False, 12),
        ("HTTPError", {}, True, None),
    ],
)
def test_the_limit_that_cures_a_loss(error, task, is_customers, limit):
    tally = RunTally()
    tally.runs[False] = [100, 100]
    for _ in range(10):
        tally.add_bad(Symptom(error), in_child=False, is_above=True, is_customers=is_customers)
    tally.bursts.total = tally.bursts.above = 3
    task = {"tally": tally.describe(), "locks": [], "is_mostly_locked": False} | task
    (found,) = losses_of(task)
    assert found.level == "warning"
    assert found.sections.get("limit a", {}).get("max_running") == limit


@pytest.mark.parametrize(
    ("error", "advice"), [("AccountLocked", "check whether their work was done"), ("LockError", "longer timeout")]
)
def test_the_name_of_an_exception_never_writes_a_limit(error, advice):
    tally = RunTally()
    tally.runs[False] = [2, 200]  # too few at the baseline to compare
    for _ in range(10):
        tally.add_bad(Symptom(error), in_child=False, is_above=True)
    (found,) = losses_of({"tally": tally.describe()})
    assert advice in found.fix
    assert not found.sections


@pytest.mark.parametrize(
    ("runs", "bursts"),
    [
        (
            "bad 1-2, bad 1-9, good 0-3, bad 2-4, good 5-6, bad 4-30",
            1,
        ),  # runs from before and during an outage end late
        ("bad 1-2, good 3-4, bad 5-6, bad 5-7", 2),
    ],
)
def test_an_outage_is_one_burst(runs, bursts):
    counted = Bursts()
    spans = [(kind, int(start), int(end)) for kind, start, end in re.findall(r"(\w+) (\d+)-(\d+)", runs)]
    for kind, started_at, now in sorted(spans, key=lambda span: span[2]):
        if kind == "bad":
            counted.add_bad_run(started_at, now, is_above=True)
        else:
            counted.add_good_run(started_at, now)
    assert counted.total == bursts


@pytest.mark.parametrize(
    ("setups", "per_core", "expected"),
    [
        ([{}], 100, GROW),
        ([{}, {}], 12, {**GROW, "processes": 3}),
        ([{}], 3, {**GROW, "processes": 4}),
        ([{"processes": 1}], 3, {**GROW, "processes": 4}),  # as in an installed service
        ([{"baseline": 4, "processes": 2}], 3, GROW),
        ([{"is_thread_safe": True}], 100, {}),
        ([{}], None, {}),
        ([{"may_grow": False}], 3, {}),
        ([{}, {"baseline": 2}], 3, {}),
        ([{"name": "mail"}], 3, {}),
    ],
)
def test_the_worker_section(setups, per_core, expected):
    task = summary({"runs": 9}, {"runs": 9, "seconds": 9})
    task.per_core = per_core
    proposals = propose(with_facts(*({"setup": SETUP | each} for each in setups)), [task], [])
    assert {key: value for each in proposals for key, value in each.values.items()} == expected


@pytest.mark.parametrize(
    ("reported", "expected"),
    [
        ({"outlook": "examined"}, [{"isolation": "auto"}]),
        ({"outlook": "examined", "has_own_isolation": True}, []),
        ({"outlook": "may_gain"}, []),
        ({"outlook": "computes"}, []),
        ({}, []),  # up to 0.9.0
        ({"isolation": "auto", "in_children": False, "cause": "examined"}, []),
    ],
)
def test_only_an_examined_name_with_isolation_process_gets_a_section(reported, expected):
    task = {"isolation": "process", "has_own_isolation": False, "in_children": True, "cause": "setting", "shares": {}}
    task |= {"runs": 9, "watched_runs": 9, "runtime": 1.0, "is_short": False, "longest_block": 0.0, "per_core": None}
    found = with_facts({"setup": SETUP, "tasks": {"a": task | reported}})
    proposals = propose(found, summarize_tasks(found), [])
    assert [each.values for each in proposals if each.section == "task a"] == expected


@pytest.mark.parametrize(
    ("task", "has_store", "is_set"),
    [
        ({}, True, True),
        ({}, False, False),
        ({"sections": {"limit": "*"}}, True, False),
        ({"sections": {"limit": "a"}, "max_running": {"count": 9, "has_key": False}}, True, True),
        ({"max_running": {"count": 1, "has_key": False}}, True, False),
        ({"max_running": {"count": 9, "has_key": True}}, True, False),
    ],
)
def test_a_limit_that_would_remove_another_or_stop_the_worker_is_only_a_comment(task, has_store, is_set):
    tasks = {"a": {"sections": {"limit": None}, "max_running": None} | task}
    setup = {"has_limit_store": has_store, "task_settings": {"limit *.shared": "yes"}}
    facts = with_facts({"setup": setup, "tasks": tasks})
    text = as_ini([Proposal("limit a", max_running(2), "An error said\n[worker]")], facts)
    active = [line for line in text.splitlines() if line and not line.startswith("#")]
    assert active == (["[limit a]", "max_running = 2", "running_scope = cluster"] if is_set else [])


@pytest.mark.parametrize(
    ("old", "setup", "new"),
    [
        ("-A proj worker -c8 -l info", {}, "greenworker -A proj worker -l info"),
        ("worker --concurrency=8 --isolation process", {}, "greenworker worker --isolation process"),
        ("worker -C a.ini -c 8", {"default_files": ["b.ini"]}, "greenworker worker -C a.ini"),
        ("worker", {"default_files": ["b.ini"]}, "greenworker worker -C b.ini"),
        (
            "worker",
            {"variables": ["GREENWORKER_WORKER_CONCURRENCY"]},
            "env -u GREENWORKER_WORKER_CONCURRENCY greenworker worker",
        ),
        ("worker -b redis://:pw@host/0", {}, "greenworker worker -b 'redis://:***@host/0'"),
        ("worker --http-token=x --own-secret y", {}, "greenworker worker '--http-token=***' --own-secret '***'"),
    ],
)
def test_the_command_line(old, setup, new):
    setup = {**SETUP, **setup, "arguments": list(mask_arguments(old.split()))}
    assert command_line(Setup(**setup), [Proposal("worker", GROW, "")], "next.ini") == f"{new} -C next.ini"


def test_a_service_gets_the_file_as_a_drop_in():
    setup = {**SETUP, "arguments": ["worker", "-C", "/etc/greenworker/shop.ini"]}
    install, reload = command_line(Setup(**setup), [Proposal("worker", GROW, "")], "/srv/my shop/next.ini").split(
        " && "
    )
    assert install.startswith("sudo install -D -m 644 '/srv/my shop/next.ini' /etc/greenworker/shop.ini.d/doctor-2")
    assert reload == "sudo systemctl reload greenworker@shop"


def test_a_starved_worker_keeps_its_concurrency_and_the_file_says_why():
    found = replace(with_facts({"setup": SETUP}), vitals={"a": NodeVitals(cpu_wait=0.9)})
    assert "stays as it is, because a worker lacks CPU time." in as_ini(propose(found, [], []), found)
