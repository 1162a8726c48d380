"""``greenworker doctor`` says what it has left out, or could not check."""

from __future__ import annotations

import json

import pytest

from greenworker.app.remote.survey import CELERY, NodeReport
from greenworker.broker.health import ServerHealth
from greenworker.cli import doctor_report
from greenworker.cli.main import run
from greenworker.control.diagnosis.model import Deployment, Queue
from greenworker.control.diagnosis.queues import check_consumers
from greenworker.control.diagnosis.tasks import summarize_tasks
from greenworker.errors import BrokerError
from tests.support.diagnosis import with_facts
from tests.support.servers.rabbitmq import free_port


def unknown_findings(capsys):
    run(["doctor", "--json", "--timeout", "0.1s"])
    return [each["text"] for each in json.loads(capsys.readouterr().out)["findings"] if each["level"] == "unknown"]


def test_a_celery_worker_is_not_checked(embedded, capsys, monkeypatch):
    assert unknown_findings(capsys) == []
    nodes = {"celery@lab": NodeReport(CELERY, ["celery"])}
    monkeypatch.setattr("greenworker.app.remote.survey.ask_nodes", lambda *_: nodes)
    assert unknown_findings(capsys) == ["Not checked, because they run Celery or are too busy: celery@lab"]


def test_a_schedule_that_cannot_be_read_is_not_checked(embedded, capsys, monkeypatch):
    def fail(*_):
        raise BrokerError("no such table")

    monkeypatch.setattr("greenworker.worker.beat.report.periodic_tasks", fail)
    assert unknown_findings(capsys) == ["The periodic tasks were not checked: no such table"]


@pytest.mark.parametrize(("has_broadcasts", "depth", "count"), [(False, 3, 1), (False, 0, 0), (True, 3, 0)])
def test_a_broker_without_broadcasts_does_not_tell_who_consumes(has_broadcasts, depth, count):
    found = Deployment(broker=ServerHealth("SQS", has_broadcasts=has_broadcasts), queues=[Queue("mail", depth)])
    expected = ("unknown", "3 task(s) wait in mail, and this broker does not tell who consumes it")
    assert [(each.level, each.text) for each in check_consumers(found)] == [expected] * count


def printed_tasks(capsys, **node):
    found = with_facts(node)
    doctor_report.print_tasks(found, summarize_tasks(found))
    return " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize("count", [30, 31])
def test_a_shortened_table_says_so(capsys, count):
    task = {"isolation": "green", "in_children": False, "runs": 9, "longest_block": 0.0, "runtime": 1.0}
    text = printed_tasks(capsys, tasks={f"task{number}": task for number in range(count)})
    assert (f"the 30 of {count} task names with the most runs" in text) == (count > 30)


@pytest.mark.parametrize("runs", [1, 500])
def test_a_busy_task_that_is_not_measured_has_the_reason(capsys, runs):
    text = printed_tasks(capsys, tasks={"task": {"runs": runs}}, costs={"task": {"runs": runs, "seconds": 1.0}})
    assert "not measured" in text
    assert ("kept the CPUs too busy" in text) == (runs == 500)


def test_the_names_that_no_worker_reports_are_counted(capsys):
    text = printed_tasks(capsys, tasks={f"task{number}": {} for number in range(500)}, task_count=2000)
    assert "The project has 2,000 task names, but a worker reports only its 500 busiest" in text
    assert "has all" not in text


def test_a_store_that_is_down_is_a_problem(embedded, capsys, monkeypatch):
    monkeypatch.setenv("GREENWORKER_CLUSTER_STORE_URL", f"redis://127.0.0.1:{free_port()}/0")

    def findings(*flags):
        run(["doctor", "--json", "--timeout", "0.1s", *flags])
        return [each for each in json.loads(capsys.readouterr().out)["findings"] if each["check"] == "store"]

    assert findings() == []  # the embedded broker keeps the limits itself
    [finding] = findings("-b", "memory://")
    assert (finding["level"], finding["fix"]) == ("problem", "start it, or correct [cluster] store_url")


def test_a_task_that_is_not_measured_is_not_said_to_gain_nothing(capsys):
    found = with_facts({"tasks": {"task": {"runs": 500}}, "costs": {"task": {"runs": 500, "seconds": 1.0}}})
    doctor_report.print_gain(found, summarize_tasks(found), None)
    text = " ".join(capsys.readouterr().out.split())
    assert text == "The runs of task were not measured, so their gain from green threads is unknown."
