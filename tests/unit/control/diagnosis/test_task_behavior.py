"""How ``doctor`` says that a task behaves, and which isolation suits it."""

import pytest

from greenworker.control.checkup import _blocks_heavily
from greenworker.control.diagnosis.facts import TaskFacts
from greenworker.control.diagnosis.tasks import summarize_tasks
from greenworker.control.diagnosis.workers import check_blocking, check_isolation
from tests.support.diagnosis import summary, with_facts

GREEN = {"isolation": "green", "runs": 9, "longest_block": 0.0, "runtime": 1.0, "is_short": False}
IN_CHILD = GREEN | {"isolation": "process", "in_children": True, "typical_run": [0.1, 0.9], "computes": False}
EXAMINED = IN_CHILD | {"watched_runs": 5, "is_examined": True}


@pytest.mark.parametrize(
    ("runs", "longest", "total", "behavior"),
    [
        (1, 0.5, 0.5, "rarely blocks"),
        (1000, 0.2, 2.0, "rarely blocks"),
        (2, 0.2, 0.4, "blocks"),
        (1, 3.0, 3.0, "blocks"),
    ],
)
def test_behavior(runs: int, longest: float, total: float, behavior: str) -> None:
    task = GREEN | {"runs": runs, "longest_block": longest, "blocks_at": "shop.py:7", "has_long_block": longest == 3.0}
    task["blocks_heavily"] = _blocks_heavily(TaskFacts(**task), total)
    assert summary(task).behavior == behavior


@pytest.mark.parametrize(
    ("place", "advice"), [("shop.py:7", "isolation = process"), ("shop.py:7, importing litellm", "[worker] include")]
)
def test_the_advice_for_a_task_that_blocks_depends_on_whether_it_was_importing(place, advice):
    task = GREEN | {"longest_block": 9.0, "blocks_at": place, "has_long_block": True, "blocks_heavily": True}
    (finding,) = check_blocking(with_facts({"tasks": {"a": task}}))
    assert advice in finding.fix


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (EXAMINED, ("mostly waits", "green")),
        (EXAMINED | {"is_short": True}, ("short", "green")),
        (EXAMINED | {"computes": True}, ("CPU-bound", "process")),
        (EXAMINED | {"computes": None}, ("too few runs", "unknown")),
        (EXAMINED | {"typical_run": None}, ("not measured", "unknown")),
        (EXAMINED | {"is_examined": False}, ("mostly waits", "unknown")),
        (EXAMINED | {"shares": {"client.key": False}}, ("mostly waits", "process")),
        (EXAMINED | {"obstacles": ["it forks"]}, ("mostly waits", "process")),
        (GREEN, ("mostly waits", "green")),
        (GREEN | {"is_short": True}, ("short", "green")),
        (GREEN | {"is_short": None}, ("has not blocked", "green")),
        (GREEN | {"longest_block": None}, ("not measured", "green")),
        (GREEN | {"shares": {"client.key": True}}, ("mostly waits", "process")),
        (GREEN | {"shares": {"rates": False}}, ("mostly waits", "unknown")),
        (GREEN | {"tally": {"sign": "reentrant call inside"}}, ("fails when green", "process")),
    ],
)
def test_the_worker_measures_and_the_doctor_names_it(task, expected):
    profile = summary(task)
    assert (profile.behavior, profile.suits) == expected


@pytest.mark.parametrize(
    ("in_worker", "child_runs", "expected"),
    [
        ({}, 1, ("mostly waits", "green")),
        ({}, 1000, ("CPU-bound", "process")),
        ({"longest_block": 3.0, "blocks_heavily": True}, 1000, ("blocks", "green")),
    ],
)
def test_most_runs_decide_unless_a_node_has_seen_harm(in_worker, child_runs, expected) -> None:
    green, child = GREEN | {"runs": 186} | in_worker, IN_CHILD | {"runs": child_runs, "computes": True}
    (profile,) = summarize_tasks(with_facts({"tasks": {"a": green}}, {"tasks": {"a": child}}))
    assert (profile.behavior, profile.facts.isolation) == expected


@pytest.mark.parametrize("finding", [{"obstacles": ["it forks"]}, {"shares": {"client.key": True}}])
def test_what_a_node_with_few_runs_has_found_counts(finding):
    nodes = {"tasks": {"a": EXAMINED | {"runs": 1000}}}, {"tasks": {"a": IN_CHILD | finding}}
    (profile,) = summarize_tasks(with_facts(*nodes))
    assert profile.suits == "process"


def test_an_obstacle_that_two_workers_have_found_makes_one_line():
    node = {"tasks": {"a": EXAMINED | {"obstacles": ["it forks"]}, "b": EXAMINED}}
    (finding,) = check_isolation(with_facts(node, node))
    assert (finding.level, finding.text) == ("ok", "a should stay in child processes: it forks")


@pytest.mark.parametrize(
    ("reported", "seconds", "expected"),
    [
        ({"longest_block": 0.2}, 30.0, ("mostly waits", 30)),
        ({"is_short": True}, 3.0, ("mostly waits", 30)),
        ({"is_short": True}, 0.1, ("short", None)),
    ],
)
def test_the_table_agrees_with_the_gain_that_the_report_begins_with(reported, seconds, expected):
    task = {"isolation": "green", "runs": 100, "longest_block": 0.0, "runtime": seconds / 100, "is_short": False}
    found = summary(task | reported, {"runs": 100, "seconds": seconds, "cpu": seconds / 30})
    assert (found.behavior, found.per_core) == expected
