"""The findings that no test with a real deployment asserts. test_advice.py has a loaded worker that must get none."""

import pytest

from greenworker.broker.health import ServerHealth
from greenworker.control.diagnosis.model import Deployment
from greenworker.control.diagnosis.processes import SupervisorStatus, check_processes
from greenworker.control.diagnosis.rules import check_deployment
from greenworker.control.diagnosis.servers import check_broker
from greenworker.control.diagnosis.tasks import summarize_tasks
from greenworker.control.diagnosis.wire import read
from tests.support.diagnosis import summary, with_facts

BREAKER = {"name": "pay", "key": "acme", "limit": 1, "waiting": 3, "error": ""}
TASK = {"acks_late": True, "isolation": "green", "in_children": False, "runs": 9, "longest_block": 0.0, "runtime": 1.0}
NODE = {
    "file_limit": 1024,
    "slots": 4,
    "open_files": 9,
    "database_connections": 4,
    "failures": [],
    "blocking_drivers": [],
}


def texts(findings):
    return [f"{each.level}: {each.text}" for each in findings if each.level != "ok"]


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({"breakers": [BREAKER]}, "problem: The circuit breaker of pay for acme is open; 3 task(s) wait"),
        ({"breakers": [BREAKER] * 12}, "warning: 2 more are open or recovering; 6 task(s) wait for them"),
        (
            {"breakers": [{**BREAKER, "gave_up_at": 1.0}] * 12},
            "warning: 2 more are open or recovering; 6 task(s) wait for them. 2 of these breakers have given up",
        ),
        ({"paused_tasks": [{"pattern": "pay", "waiting": 2}]}, "warning: Task pay is paused; 2 message(s) wait"),
        ({"max_running": {"pay": 2}}, "warning: Task pay has max_running = 2, set by remote control"),
        (
            {"runs": {"pay": {"ended": 8, "failed": 6, "retried": 0}}},
            "problem: pay failed in 6 of 8 run(s) on this worker in the last minute",
        ),
    ],
)
def test_deployment(state, expected):
    assert texts(check_deployment(read(Deployment, state)))[-1] == expected


def test_missing_schema():
    (text,) = texts(check_broker(Deployment(broker=ServerHealth("PostgreSQL", schema_revision=0))))
    assert "unknown: There is no schema" in text


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"max_tasks_per_child": 1}, "unknown: With max_tasks_per_child = 1"),
        ({"unshared_databases": {"default": "SET"}}, "Each task keeps its connection to database 'default'"),
    ],
)
def test_worker(facts, expected):
    (text,) = texts(check_deployment(with_facts({**NODE, "tasks": {"pay": TASK}, **facts})))
    assert expected in text


@pytest.mark.parametrize(
    ("state", "why", "count"), [("starting", "", 0), ("ending", "", 0), ("ready", "", 1), ("starting", "no broker", 1)]
)
def test_a_process_that_starts_or_retires_beside_a_consumer_is_no_problem(state, why, count):
    process = {
        "name": "a",
        "state": state,
        "idle_because": "idle",
        "blocked_by": None,
        "blocked_for": 0,
        "last_end": "",
    }
    assert len(texts(check_processes(read(SupervisorStatus, {"why": why, "processes": [process]})))) == count


def test_a_task_in_children_is_not_blamed_for_the_event_loop():
    costs = {"crop": {"runs": 9, "seconds": 9, "loop": 7, "cpu": 1}, "render": {"runs": 9, "seconds": 9, "cpu": 9}}
    crop, _ = summarize_tasks(
        with_facts({"tasks": {"crop": TASK, "render": TASK | {"in_children": True}}, "costs": costs})
    )
    assert "which is busy mostly with crop" in crop.limited_by


@pytest.mark.parametrize(("failed", "expected"), [(8, "green"), (9, "unknown")])
def test_runs_that_have_all_failed_do_not_show_that_a_task_waits(failed, expected):
    task = {**TASK, "isolation": "process", "in_children": True, "typical_run": [0.1, 0.9]}
    assert summary(task, {"runs": 9, "failed": failed}).suits == expected


def test_a_reply_may_lack_fields_and_have_unknown_ones():
    found = with_facts(
        {"tasks": {"a": {"runs": 3, "isolation": None, "from a later release": 1}}, "setup": {"cores": 8}}
    )
    (node,) = found.facts.values()
    assert (node.tasks["a"].runs, node.tasks["a"].isolation, node.setup.cores, node.failures) == (3, "", 8, ())
