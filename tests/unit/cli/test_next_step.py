"""The rare cases of what ``doctor`` concludes from bad runs, and of what ``--write`` proposes."""

import re
from dataclasses import replace

import pytest

from greenworker.cli.next_step import Proposal, as_ini, command_line, overriding, propose
from greenworker.control.checkup import mask_arguments
from greenworker.control.diagnosis.facts import Setup
from greenworker.control.diagnosis.holds import with_new_file
from greenworker.control.diagnosis.losses import check_losses
from greenworker.control.diagnosis.model import Deployment, Finding
from greenworker.control.diagnosis.refusals import check_failing_hosts
from greenworker.control.diagnosis.tasks import summarize_tasks
from greenworker.control.diagnosis.vitals import NodeVitals, Refusals
from greenworker.control.diagnosis.wire import read
from greenworker.execution.scheduling.symptoms import Symptom
from greenworker.execution.scheduling.tally import Bursts, RunTally
from tests.support.diagnosis import summary, with_facts
from tests.support.execution.advice import sections_of, switched_on

SETUP = {
    "name": "",
    "baseline": 8,
    "processes": None,
    "cores": 4,
    "variables": [],
    "default_files": [],
    **dict.fromkeys(("is_prefork", "may_grow", "children_follow_slots", "has_been_full"), True),
}
GROW = {"concurrency": 100, "children": 8}
WAITING = {
    "acks_late": True,
    "isolation": "process",
    "in_children": True,
    "is_in_children_by_default": True,
    "sections": {"task": None},
    "runs": 20,
    "typical_run": [0.01, 0.99, True],
}


def with_waiting_task(task=(), setup=(), runs=20):
    """Return a worker whose task ``a`` is busy and waits in children, but for the differences given."""
    costs = {"a": {"runs": runs, "seconds": runs, "cpu": runs / 100}}
    return with_facts({"setup": SETUP | dict(setup), "tasks": {"a": WAITING | dict(task)}, "costs": costs})


def file_for(found):
    return as_ini(propose(found, summarize_tasks(found), list(check_losses(found))), found)


def written(found):
    """Return the proposed file as text, and as the settings that a worker reads once its lines are switched on."""
    text = file_for(found)
    return text.replace("\n# ", " "), sections_of(switched_on(text))


@pytest.mark.parametrize(
    ("error", "advice"), [("AccountLocked", "check whether their work was done"), ("LockError", "longer timeout")]
)
def test_the_name_of_an_exception_never_writes_a_limit(error, advice):
    tally = RunTally()
    for _ in range(10):
        tally.add_bad(Symptom(error))
    (found,) = check_losses(with_facts({"tasks": {"a": {"tally": tally.describe(ended=200)}}}))
    assert f"in 10 of 200 runs since the start ({error})" in found.text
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
            counted.add_bad_run(started_at, now)
        else:
            counted.add_good_run(started_at, now)
    assert counted.total == bursts


@pytest.mark.parametrize(
    ("setups", "per_core", "expected"),
    [
        ([{}], 100, GROW),
        ([{}], 3_000, GROW),
        ([{}], 40, {**GROW, "concurrency": 80}),
        ([{"baseline": 100}], 3_000, {"concurrency": 400, "children": 100}),
        ([{"baseline": 1_000}], 30_000, {}),
        ([{"children_follow_slots": False}], 100, {"concurrency": 100}),
        ([{}, {}], 12, {**GROW, "concurrency": 72, "processes": 3}),
        ([{"processes": 1}], 3, {**GROW, "concurrency": 24, "processes": 4}),  # as in an installed service
        ([{"baseline": 4, "processes": 2}], 3, {**GROW, "concurrency": 12}),
        ([{"baseline": 20, "processes": 2}], 3, {}),
        ([{"has_been_full": False}], 100, {}),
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
    found = with_facts({"setup": SETUP, "tasks": {"a": WAITING | {"typical_run": [0.2, 0.8]}}, "costs": costs})
    _, sections = written(found)
    assert sections["worker"].get("processes") == processes
    assert sections["task a"] == {"isolation": "green"}


@pytest.mark.parametrize("threads", [1, 8])
def test_a_worker_with_several_native_threads_is_told_of_the_gevent_pool(threads):
    setup = {"may_grow": False, "is_prefork": False, "has_threads_pool": True, "baseline": threads}
    found = with_waiting_task({"isolation": "green", "in_children": False, "is_in_children_by_default": False}, setup)
    (remark,) = propose(found, summarize_tasks(found), [])
    assert not remark.values
    assert ("-P gevent --thread-safe" in remark.seen) == (threads > 1)


def test_a_named_worker_gets_the_concurrency_in_its_own_section():
    _, settings = written(with_waiting_task(setup={"name": "mail"}))
    assert settings.keys() == {"worker mail", "task a"}
    assert settings["worker mail"]["concurrency"] == "100"


def test_each_line_that_needs_consent_is_behind_a_mark_and_below_what_the_owner_vouches_for():
    shares_client = {"runs": 20, "tally": {"ended": 20, "bad_runs": 9, "errors": {"x": 9}, "sign": "x"}}
    tasks = {"a": WAITING | {"typical_run": [0.1, 0.9, True]}, "b": shares_client | {"sections": {"task": None}}}
    text = file_for(with_facts({"setup": SETUP, "tasks": tasks, "costs": {"a": {"runs": 20, "seconds": 20}}}))
    assert sections_of(text) == {}
    assert sections_of(switched_on(text)) == {
        "worker": {"concurrency": "80", "children": "8", "processes": "4"},
        "task a": {"isolation": "green"},
        "task b": {"isolation": "process"},
    }
    comments = re.findall(r"((?:^# .*\n)+)#\w", text, re.MULTILINE)
    assert len(comments) == 4
    for comment in comments:
        assert re.search(r"vouch .*\. To check that, ", comment.replace("\n# ", " "))
    assert "your services take 80 calls at once" in text.replace("\n# ", " ")
    assert "leak" not in text


def test_a_task_that_turns_green_gets_a_concurrency_even_without_a_backlog():
    assert written(with_waiting_task(setup={"has_been_full": False}))[1]["worker"] == {
        "concurrency": "100",
        "children": "8",
    }


def test_slots_that_wait_for_a_hosts_limit_get_no_more_beside_them():
    green = WAITING | {"isolation": "green", "in_children": False}
    tasks = {"a": green, "b": green | {"limiting_section": "[host crm]"}}
    costs = {name: {"runs": 20, "seconds": 20} for name in tasks}
    text, settings = written(with_facts({"setup": SETUP, "tasks": tasks, "costs": costs}))
    assert settings == {}
    assert "Set max_running in [limit b] too" in text


@pytest.mark.parametrize(("section", "advice"), [(None, "network and resolver"), ("[host crm]", "[limit TASK]")])
def test_interrupted_calls_that_have_waited_for_a_limit_are_not_blamed_on_the_network(section, advice):
    facts = {"tasks": {"a": {"limiting_section": section}}}
    vitals = {
        "failing_hosts": {"count": 1, "worst": {"crm:443": {"failure": "interrupted", "calls": 9, "tasks": ["a"]}}}
    }
    (finding,) = check_failing_hosts(read(Deployment, {"facts": {"node": facts}, "vitals": {"node": vitals}}))
    assert advice in finding.fix


@pytest.mark.parametrize(("processes", "calls"), [(None, 200), (2, 100)])
def test_the_owner_vouches_for_the_calls_of_all_workers(processes, calls):
    costs = {"a": {"runs": 20, "seconds": 20}}
    node = {"setup": SETUP | {"processes": processes}, "tasks": {"a": WAITING}, "costs": costs}
    text, settings = written(with_facts(node, node))
    assert settings["worker"]["concurrency"] == "100"
    assert f"your services take {calls} calls at once" in text


@pytest.mark.parametrize("has_store", [False, True])
def test_several_processes_are_said_to_need_a_store_for_limits(has_store):
    found = with_waiting_task({"typical_run": [0.2, 0.8]})
    text, settings = written(replace(found, vitals={"node": NodeVitals(has_limit_store=has_store)}))
    assert "processes" in settings["worker"]
    assert ("store_url" in text) != has_store


def test_the_operators_children_stay_and_their_recycling_is_part_of_what_is_vouched_for():
    text, settings = written(with_waiting_task(setup={"children_follow_slots": False, "recycles_children": True}))
    assert "children" not in settings["worker"]
    assert "It must not leak memory either" in text


@pytest.mark.parametrize(
    "difference",
    [
        {"task": {"has_own_isolation": True}},
        {"task": {"typical_run": [0.9, 0.1, True]}},
        {"task": {"typical_run": [0.9, 0.1, False]}},
        {"task": {"typical_run": [0.5, 0.5, True]}},
        {"setup": {"may_grow": False}},
        {"runs": 9},
    ],
    ids=str,
)
def test_no_other_task_is_proposed(difference):
    _, settings = written(with_waiting_task(**difference))
    assert settings == {}


def test_the_comment_says_if_a_tasks_runs_often_go_wrong():
    text, _ = written(with_waiting_task({"tally": {"ended": 20, "bad_runs": 5, "errors": {"KeyError": 5}}}))
    assert "But 25% of its runs have gone wrong" in text


def test_the_section_that_turns_a_task_green_repeats_the_one_that_it_hides():
    found = with_waiting_task({"sections": {"task": "*"}}, {"task_settings": {"task *.time_limit": "30s"}})
    assert written(found)[1]["task a"] == {"isolation": "green", "time_limit": "30s"}
    assert sections_of(file_for(found)) == {"task a": {"time_limit": "30s"}}, "one line is all there is to switch on"


@pytest.mark.parametrize(
    ("present", "has_doubt"),
    [
        ({}, False),
        ({"host api.max_running": "9"}, False),
        ({"host api.max_running": "1"}, True),
        ({"host *.burst": "2"}, True),
    ],
)
def test_a_hosts_limit_needs_consent_too_and_the_comment_says_if_it_would_lift_another(present, has_doubt):
    facts = with_facts({"setup": {"task_settings": present}})
    finding = Finding("warning", "refusals", "An error said\n[worker]", sections={"host api": {"max_running": 2}})
    text = as_ini(propose(facts, [], [finding]), facts)
    assert (sections_of(text), sections_of(switched_on(text))) == ({}, {"host api": {"max_running": "2"}})
    assert "their time limits go on running" in text.replace("\n# ", " ")
    assert ("NOT SET" in text.replace("\n# ", " ")) == has_doubt


def test_slots_that_were_never_used_are_no_reason_for_more():
    setup = {"baseline": 100, "children_follow_slots": False, "has_been_full": False}
    assert written(with_waiting_task(setup=setup))[1] == {"task a": {"isolation": "green"}}


@pytest.mark.parametrize(
    ("task", "vitals", "expected"),
    [
        ({}, {}, {"concurrency": "200"}),
        ({"limiting_section": "[host api]"}, {}, None),
        ({}, {"outages": {"api:443": Refusals(tasks=["a"])}}, None),
        ({}, {"swallowed": {"api:443": Refusals(tasks=["a"])}}, None),
        ({}, {"outages": {"customer:443": Refusals(tasks=["a"], is_one_of_many=True)}}, {"concurrency": "200"}),
    ],
)
def test_a_green_task_gets_no_more_slots_while_its_service_limits_or_refuses_it(task, vitals, expected):
    green = {"isolation": "green", "in_children": False}
    found = with_waiting_task(green | task, {"baseline": 100, "children_follow_slots": False, "cores": 1})
    assert written(replace(found, vitals={"node0": NodeVitals(**vitals)}))[1].get("worker") == expected


def test_a_worker_that_has_filled_its_core_gets_processes_although_it_has_free_slots():
    found = with_waiting_task({"isolation": "green", "in_children": False}, {"baseline": 1_000, "has_been_full": False})
    assert written(found)[1] == {}
    assert written(replace(found, vitals={"node0": NodeVitals(cpu=0.95)}))[1] == {"worker": {"processes": "4"}}


def test_the_advised_file_is_one_that_does_not_exist(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "next.ini").touch()
    assert with_new_file("doctor -C next.ini --write next.ini") == "doctor -C next.ini --write next-2.ini"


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


def test_what_the_command_line_leaves_out_is_named():
    setup = Setup(arguments=["worker", "-c8", "-l", "info"], variables=["GREENWORKER_WORKER_CHILDREN"])
    assert list(overriding(setup, [Proposal("worker", GROW, "")])) == ["-c 8", "GREENWORKER_WORKER_CHILDREN"]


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


def test_sharing_djangos_connections_is_proposed_behind_a_comment():
    found = with_waiting_task(setup={"has_unshared_sessions": True})
    text, sections = written(found)
    assert "\n#share_database_connections = yes\n" in file_for(found)
    assert "a trigger or a stored function" in text
    assert sections["worker"]["share_database_connections"] == "yes"
    assert "share_database_connections" not in file_for(with_waiting_task())


def test_sharing_goes_into_the_section_that_takes_it():
    _, sections = written(with_waiting_task(setup={"has_unshared_sessions": True, "name": "mail"}))
    assert list(sections["worker"]) == ["share_database_connections"]
    assert "concurrency" in sections["worker mail"]
