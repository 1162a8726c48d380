"""``greenworker doctor`` says what it has left out, or could not check."""

from __future__ import annotations

import json

import pytest

from greenworker.app.remote.survey import CELERY, NodeReport, QueueReport, Survey
from greenworker.broker.health import ServerHealth
from greenworker.cli.commands import doctor
from greenworker.cli.findings import check_consumers, task_profiles
from greenworker.cli.main import run
from greenworker.errors import BrokerError


def unknown_findings(capsys):
    run(["doctor", "--json", "--timeout", "0.1s"])
    return [each["text"] for each in json.loads(capsys.readouterr().out)["findings"] if each["level"] == "unknown"]


def test_a_celery_worker_is_not_checked(embedded, capsys, monkeypatch):
    assert unknown_findings(capsys) == []
    nodes = {"celery@lab": NodeReport(CELERY, ["celery"])}
    monkeypatch.setattr("greenworker.app.remote.survey.ask_nodes", lambda *_: nodes)
    assert unknown_findings(capsys) == [
        "Not checked, because they run Celery or an older version, or are too busy: celery@lab"
    ]


def test_a_schedule_that_cannot_be_read_is_not_checked(embedded, capsys, monkeypatch):
    def fail(*_):
        raise BrokerError("no such table")

    monkeypatch.setattr("greenworker.beat.report.periodic_tasks", fail)
    assert unknown_findings(capsys) == ["The periodic tasks were not checked: no such table"]


@pytest.mark.parametrize(("has_broadcasts", "depth", "count"), [(False, 3, 1), (False, 0, 0), (True, 3, 0)])
def test_a_broker_without_broadcasts_does_not_tell_who_consumes(has_broadcasts, depth, count):
    queue = QueueReport("mail", depth, consumers=None, oldest=None, delayed=0, dead=0, paused=False, nodes=[])
    found = Survey(ServerHealth("SQS", has_broadcasts=has_broadcasts), {}, [queue], 0)
    expected = ("unknown", "3 task(s) wait in mail, and this broker does not tell who consumes it")
    assert [(each.level, each.text) for each in check_consumers(found)] == [expected] * count


@pytest.mark.parametrize("count", [30, 31])
def test_a_shortened_table_says_so(capsys, count):
    task = {"isolation": "auto", "in_children": False, "runs": 9, "longest_block": 0.0, "runtime": 1.0, "costs": None}
    doctor._print_tasks(task_profiles({"node": {"tasks": {f"task{number}": task for number in range(count)}}}), [])
    assert (f"the 30 of {count} task names with the most runs" in capsys.readouterr().out) == (count > 30)


@pytest.mark.parametrize(("cause", "per_core"), [("new", 3), ("computes", None)])
def test_no_gain_is_promised_for_a_task_that_the_worker_keeps_in_children(cause, per_core):
    costs = {"runs": 100, "seconds": 30.0, "parts": {"cpu": 10.0, "loop": 0.0, "core": 0.0}}
    task = {"isolation": "auto", "in_children": True, "runs": 100, "longest_block": 0.0, "cause": cause, "costs": costs}
    facts = {"node": {"tasks": {"index": task}}}
    tasks = task_profiles(facts)
    doctor._add_losses(tasks, facts)
    assert tasks["index"]["per_core"] == per_core


@pytest.mark.parametrize(
    ("in_child", "in_total"), [(0.1, 1.0), (0.01, 10.0), (0.01, None)], ids=["deploy", "imports", "no-breakdown"]
)
def test_examinations_and_imports_do_not_lower_the_gain(in_child, in_total):
    costs = {"runs": 100, "seconds": 40.0, "parts": {"cpu": in_total, "loop": 0.0, "core": 0.0}}
    task = {"isolation": "auto", "in_children": False, "runs": 100, "longest_block": 0.0, "runtime": 0.4}
    facts = {"node": {"tasks": {"hook": task | {"costs": costs, "typical_run": [in_child, 0.3]}}}}
    tasks = task_profiles(facts)
    doctor._add_losses(tasks, facts)
    assert tasks["hook"]["per_core"] == 31
