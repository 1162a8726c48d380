"""The rare cases of what ``doctor`` concludes from bad runs, and of what ``--write`` proposes."""

import configparser
import re
from dataclasses import replace

import pytest

from greenworker.cli.next_step import Proposal, as_ini, command_line, propose
from greenworker.control.checkup import mask_arguments
from greenworker.control.diagnosis.facts import Setup
from greenworker.control.diagnosis.losses import check_locks, check_losses
from greenworker.control.diagnosis.model import max_running
from greenworker.control.diagnosis.tasks import summarize_tasks
from greenworker.control.diagnosis.vitals import NodeVitals
from greenworker.execution.scheduling.symptoms import Symptom
from greenworker.execution.scheduling.tally import Bursts, RunTally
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
EXAMINED = {
    "isolation": "process",
    "in_children": True,
    "is_in_children_by_default": True,
    "is_examined": True,
    "sections": {"task": None},
    "runs": 20,
    "watched_runs": 5,
    "runtime": 1.0,
    "is_short": False,
    "typical_run": [0.01, 0.99],
    "computes": False,
}


def with_examined_task(task=(), setup=(), runs=20):
    """Return a worker whose task ``a`` is busy, waits and has passed its examination, but for the differences given."""
    costs = {"a": {"runs": runs, "seconds": runs, "cpu": runs / 100}}
    return with_facts({"setup": SETUP | dict(setup), "tasks": {"a": EXAMINED | dict(task)}, "costs": costs})


def written(found):
    """Return the proposed file as text, and as the settings that a worker reads in it."""
    text = as_ini(propose(found, summarize_tasks(found), []), found)
    parser = configparser.ConfigParser()
    parser.read_string(text)
    return text.replace("\n# ", " "), {name: dict(parser[name]) for name in parser.sections()}


def losses_of(task):
    found = with_facts({"setup": SETUP, "tasks": {"a": task}})
    return [*check_losses(found), *check_locks(found)]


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
    tally.runs = [100, 100]
    for _ in range(10):
        tally.add_bad(Symptom(error), is_above=True, is_customers=is_customers)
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
    tally.runs = [2, 200]  # too few at the baseline to compare
    for _ in range(10):
        tally.add_bad(Symptom(error), is_above=True)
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
        ([{"is_upper_limit": True}], 100, {}),
        ([{"is_fixed": False}], 100, {}),
        ([{"has_autoscale": True}], 100, {**GROW, "autoscale": ""}),
        ([{}], None, {}),
        ([{"may_grow": False}], 3, {}),
        ([{}, {"baseline": 2}], 3, {}),
    ],
)
def test_the_worker_section(setups, per_core, expected):
    task = summary({"runs": 9}, {"runs": 9, "seconds": 9})
    task.per_core = per_core
    proposals = propose(
        with_facts(*({"setup": SETUP | each, "tasks": {"a": {"runs": 9}}} for each in setups)), [task], []
    )
    assert {key: value for each in proposals for key, value in each.values.items()} == expected


@pytest.mark.parametrize(("core_wait", "processes"), [(5, "4"), (70, None)])
def test_more_processes_are_proposed_only_while_the_cores_have_room(core_wait, processes):
    costs = {
        "a": {"runs": 20, "seconds": 20, "cpu": 4},
        "b": {"runs": 20, "seconds": 100, "cpu": 30, "core": core_wait},
    }
    found = with_facts({"setup": SETUP, "tasks": {"a": EXAMINED | {"typical_run": [0.2, 0.8]}}, "costs": costs})
    _, sections = written(found)
    assert sections["worker"].get("processes") == processes
    assert sections["task a"] == {"isolation": "green"}


@pytest.mark.parametrize("threads", [1, 8])
def test_a_worker_with_several_native_threads_is_told_of_the_gevent_pool(threads):
    setup = {"may_grow": False, "is_prefork": False, "has_threads_pool": True, "baseline": threads}
    found = with_examined_task({"isolation": "green", "in_children": False, "is_in_children_by_default": False}, setup)
    (remark,) = propose(found, summarize_tasks(found), [])
    assert not remark.values
    assert ("-P gevent --thread-safe" in remark.seen) == (threads > 1)


def test_a_named_worker_gets_the_concurrency_in_its_own_section():
    _, settings = written(with_examined_task(setup={"name": "mail"}))
    assert settings.keys() == {"worker mail", "task a"}
    assert settings["worker mail"]["concurrency"] == "auto"


def test_a_busy_task_that_waits_turns_green_with_its_concurrency_and_the_others_keep_their_children():
    text, settings = written(with_examined_task())
    assert settings == {
        "worker": {"concurrency": "auto", "min_concurrency": "8", "children": "8"},
        "task a": {"isolation": "green"},
    }
    assert "found in 5 examined runs. That is no proof. With this line, you vouch that its runs can overlap" in text
    assert "leak" not in text


def test_the_operators_children_stay_and_their_recycling_is_part_of_what_is_vouched_for():
    text, settings = written(with_examined_task(setup={"children": 3, "recycles_children": True}))
    assert "children" not in settings["worker"]
    assert "It must not leak memory either" in text


@pytest.mark.parametrize(
    "difference",
    [
        {"task": {"is_examined": False}},
        {"task": {"is_examined": False, "watched_runs": None}},
        {"task": {"has_own_isolation": True}},
        {"task": {"computes": True}},
        {"task": {"computes": None}},
        {"task": {"obstacles": ["it forks"]}},
        {"task": {"shares": {"client.key": False}}},
        {"setup": {"may_grow": False}},
        {"runs": 9},
    ],
    ids=str,
)
def test_no_other_task_turns_green(difference):
    _, settings = written(with_examined_task(**difference))
    assert settings.get("task a") in (None, {"isolation": "process"})


def test_green_is_only_a_comment_for_a_task_whose_runs_often_go_wrong():
    text, settings = written(with_examined_task({"tally": {"runs": {"all": 20}, "bad": {"all": 5}}}))
    assert not any(settings.values())
    assert "NOT SET, because 25% of its runs have gone wrong" in text


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        ({"shares": {"client.key": False}}, {"isolation": "process"}),
        ({"shares": {"client.key": False}, "has_own_isolation": True}, None),
        ({"shares": {"client.key": True}, "isolation": "green", "in_children": False}, {"isolation": "process"}),
        ({"shares": {"rates": False}, "isolation": "green", "in_children": False}, None),
    ],
)
def test_a_task_that_shares_state_gets_children_unless_it_may_refresh_that_for_others(task, expected):
    assert written(with_examined_task(task))[1].get("task a") == expected


def test_the_section_that_turns_a_task_green_repeats_the_one_that_it_hides():
    found = with_examined_task({"sections": {"task": "*"}}, {"task_settings": {"task *.time_limit": "30s"}})
    assert written(found)[1]["task a"] == {"isolation": "green", "time_limit": "30s"}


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
