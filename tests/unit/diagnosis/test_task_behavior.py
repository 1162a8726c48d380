"""``doctor`` says that a task blocks only if ``auto`` would move it."""

import pytest
from greenworker.isolation.placement.verdicts import UNDECIDED, Cause, Place, Verdict

from greenworker.control.checkup import _green_outlook
from greenworker.diagnosis.facts import TaskFacts
from greenworker.diagnosis.tasks import summarize_tasks
from greenworker.diagnosis.workers import check_isolation
from tests.support.diagnosis import summary, with_facts


@pytest.mark.parametrize(
    ("isolation", "runs", "longest", "total", "behavior"),
    [
        ("green", 1, 0.5, 0.5, "rarely blocks"),
        ("green", 1000, 0.2, 2.0, "rarely blocks"),
        ("green", 2, 0.2, 0.4, "blocks"),
        ("green", 1, 3.0, 3.0, "blocks"),
        ("auto", 2, 0.2, 0.4, "rarely blocks"),
    ],
)
def test_behavior(isolation: str, runs: int, longest: float, total: float, behavior: str) -> None:
    task = {"isolation": isolation, "in_children": False, "runs": runs, "longest_block": longest, "blocked": total}
    task |= {"is_async": False, "blocks_at": "shop.py:7", "has_long_block": longest == 3.0}
    task["outlook"] = _green_outlook(TaskFacts(**task))
    assert summary(task).behavior == behavior


@pytest.mark.parametrize(
    ("isolation", "reported", "expected"),
    [
        ("process", {"outlook": "computes", "is_short": False}, ("CPU-bound", "process")),
        ("process", {"outlook": "new", "is_short": True}, ("too few runs", "unknown")),
        ("process", {"outlook": "may_gain", "is_short": False}, ("mostly waits", "auto")),
        ("process", {"outlook": "examined", "is_short": True}, ("short", "auto")),
        ("process", {"outlook": None, "is_short": False}, ("not measured", "process")),
        ("green", {"outlook": "may_gain", "is_short": True}, ("short", "green")),
        ("auto", {"cause": "needs_process", "in_children": True}, ("cannot run green", "process")),
        ("auto", {"cause": "from a later release", "in_children": True}, ("runs in children", "auto")),
        # from workers up to 0.9.0
        ("process", {"cpu_seconds": 0.9, "wait_seconds": 0.1}, ("not measured", "process")),
        ("green", {"longest_block": 3.0, "blocked": 9.0}, ("not measured", "green")),
        ("green", {}, ("has not blocked", "green")),
    ],
)
def test_the_worker_judges_and_the_doctor_names_it(isolation, reported, expected):
    task = {"isolation": isolation, "in_children": False, "runs": 9, "longest_block": 0.0, "runtime": 1.0}
    profile = summary(task | reported)
    assert (profile.behavior, profile.suits) == expected


@pytest.mark.parametrize(
    ("in_worker", "child_runs", "expected"),
    [
        ({}, 1, ("mostly waits", "auto")),
        ({}, 1000, ("CPU-bound", "process")),
        ({"isolation": "green", "longest_block": 3.0, "outlook": "blocks"}, 1000, ("blocks", "green")),
        ({"in_children": True}, 1000, ("runs in children", "auto")),
        ({"in_children": True, "cause": "blocks"}, 1000, ("blocks", "auto")),
        ({"in_children": True, "cause": "new"}, 1000, ("CPU-bound", "process")),
    ],
)
def test_most_runs_decide_unless_a_node_has_seen_harm(in_worker, child_runs, expected) -> None:
    task = {"isolation": "auto", "in_children": False, "runs": 186, "longest_block": 0.0, "runtime": 0.1}
    task["is_short"] = False
    child = {**task, "isolation": "process", "in_children": True, "runs": child_runs, "outlook": "computes"}
    (profile,) = summarize_tasks(with_facts({"tasks": {"a": task | in_worker}}, {"tasks": {"a": child}}))
    assert (profile.behavior, profile.facts.isolation) == expected


def facts_with(cause, names=1):
    verdict = Verdict(cause)
    task = {"isolation": "auto", "runs": 9, "longest_block": 0.0, "runtime": 0.1, "watched_runs": 5}
    task |= {"in_children": verdict.place is not Place.GREEN, **verdict.describe()}
    return {"tasks": {f"task{number}": task for number in range(names)}}


def test_the_cause_gives_the_behavior_and_green_is_never_advised_for_auto():
    profiles = {cause: summarize_tasks(with_facts(facts_with(cause)))[0] for cause in Cause}
    assert {cause for cause in Cause if profiles[cause].behavior == "blocks"} == {Cause.BLOCKS, Cause.WAITS_IN_C}
    assert profiles[Cause.LEAKS].behavior == "keeps memory"
    assert {each.suits for each in profiles.values()} == {"auto", "process"}


@pytest.mark.parametrize("cause", [*sorted(UNDECIDED), Cause.REFRESHED_GLOBAL])
def test_a_hundred_names_in_children_make_at_most_one_line(cause):
    levels = [each.level for each in check_isolation(with_facts(facts_with(cause, 100)))]
    assert levels == ([] if cause in UNDECIDED else ["ok"])


def test_the_move_of_an_older_worker_is_reported_in_its_words():
    task = {"isolation": "auto", "in_children": True, "reason": "it forks", "runs": 9, "longest_block": 0.0}
    (finding,) = check_isolation(with_facts({"tasks": {"a": task}}))
    assert (finding.level, finding.text) == ("ok", "a runs in child processes: it forks")


def test_a_name_that_two_workers_have_moved_for_different_causes_makes_one_line():
    (finding,) = check_isolation(with_facts(facts_with(Cause.FORK), facts_with(Cause.LEAKS)))
    assert finding.text.startswith("task0 runs in child processes")


@pytest.mark.parametrize(
    ("reported", "seconds", "expected"),
    [
        ({"longest_block": 0.2}, 30.0, ("mostly waits", 30)),
        ({"is_short": True}, 3.0, ("mostly waits", 30)),
        ({"is_short": True}, 0.1, ("short", None)),
    ],
)
def test_the_table_agrees_with_the_gain_that_the_report_begins_with(reported, seconds, expected):
    task = {"isolation": "auto", "runs": 100, "longest_block": 0.0, "runtime": seconds / 100, "is_short": False}
    found = summary(task | reported, {"runs": 100, "seconds": seconds, "cpu": seconds / 30})
    assert (found.behavior, found.per_core) == expected
