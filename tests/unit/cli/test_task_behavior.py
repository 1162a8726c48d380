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
