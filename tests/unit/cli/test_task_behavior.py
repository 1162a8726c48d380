"""``doctor`` says that a task blocks only if ``auto`` would move it."""

import pytest

from greenworker.cli.findings import task_profiles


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
    assert task_profiles({"node": {"tasks": {"a": task}}})["a"]["behavior"] == behavior


@pytest.mark.parametrize(
    ("in_worker", "child_runs", "expected"),
    [
        ({}, 1, ("mostly waits", "auto")),
        ({}, 1000, ("CPU-bound", "process")),
        ({"isolation": "green", "longest_block": 3.0}, 1000, ("blocks", "green")),
        ({"in_children": True}, 1000, ("blocks", "auto")),
    ],
)
def test_most_runs_decide_unless_a_node_has_seen_harm(in_worker, child_runs, expected) -> None:
    task = {"isolation": "auto", "in_children": False, "runs": 186, "longest_block": 0.0, "runtime": 0.1}
    child = {**task, "isolation": "process", "in_children": True, "runs": child_runs, "cpu_seconds": 0.09}
    profile = task_profiles({"one": {"tasks": {"a": task | in_worker}}, "two": {"tasks": {"a": child}}})["a"]
    assert (profile["behavior"], profile["isolation"]) == expected
