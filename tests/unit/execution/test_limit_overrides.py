"""Limits set by remote control apply immediately, survive a restart, and revert to the task's own when reset."""

from __future__ import annotations

import pytest

from greenworker.broker.limits.task_rates import RateLimits
from greenworker.errors import NotRegistered
from greenworker.execution.limit_overrides import TaskLimits
from greenworker.execution.state_table import StateTable
from tests.support.clocks import FakeClock
from tests.support.execution.fakes import make_app, start_delays


class Node:
    """One run of a worker. ``kept`` is the state that persists to the next run."""

    def __init__(self, kept: StateTable) -> None:
        self.task = make_app().tasks["tests.add"]
        self.task.time_limit = 30.0
        self.rates = RateLimits()
        self.limits = TaskLimits(self.task.app.tasks, self.rates, kept, StateTable("told"))
        self.limits.apply()

    def delays(self) -> list[float]:
        """Return the rate limit delays of three tasks that arrive together."""
        return start_delays(self.rates, FakeClock())


@pytest.fixture
def kept() -> StateTable:
    return StateTable("changed_limits")


def test_rate_override_applies_immediately_and_after_restart(
    kept: StateTable, caplog: pytest.LogCaptureFixture
) -> None:
    node = Node(kept)
    node.limits.set_rate("tests.add", "2/s")
    assert (node.delays(), node.task.rate_limit) == ([0.0, 0.5, 1.0], "2/s")
    assert not caplog.records
    node = Node(kept)
    assert node.delays() == [0.0, 0.5, 1.0]
    assert "Task tests.add: rate_limit = 2/s, set by remote control; this overrides its code" in caplog.text
    node.limits.set_rate("tests.add", 0)
    assert node.delays() == [0.0] * 3


def test_time_limit_overrides_persist_and_reset_to_task_defaults(kept: StateTable) -> None:
    node = Node(kept)
    node.limits.set_time("tests.add", 5.0, 10.0)
    node.limits.set_rate("tests.add", "1/h")
    node = Node(kept)
    assert (node.task.soft_time_limit, node.task.time_limit) == (5.0, 10.0)
    node.limits.set_time("tests.add", 5.0, None)
    assert (node.task.soft_time_limit, node.task.time_limit) == (5.0, None)
    node.limits.set_time("tests.add", None, None)
    assert (node.task.soft_time_limit, node.task.time_limit) == (None, 30.0)
    assert kept.entries == {"tests.add": {"rate_limit": "1/h"}}
    node.limits.set_rate("tests.add", None)
    assert (node.task.rate_limit, kept.entries) == (None, {})


def test_invalid_override_changes_nothing(kept: StateTable) -> None:
    node = Node(kept)
    with pytest.raises(NotRegistered, match=r"did you mean 'tests.add'"):
        node.limits.set_rate("tests.ad", "1/s")
    with pytest.raises(ValueError, match=r"expected a rate such as"):
        node.limits.set_rate("tests.add", "often")
    with pytest.raises(ValueError, match=r"expected a soft_time_limit of at most time_limit"):
        node.limits.set_time("tests.add", 10.0, 5.0)
    assert (kept.entries, node.task.rate_limit, node.task.time_limit) == ({}, None, 30.0)


def test_override_for_unregistered_task_is_ignored(kept: StateTable) -> None:
    kept.restore({"shop.old": {"rate_limit": "1/s"}})
    assert Node(kept).delays() == [0.0] * 3
