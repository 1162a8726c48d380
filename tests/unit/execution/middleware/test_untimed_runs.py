"""A very short run counts as CPU time without being measured, and takes nothing from the parts of other runs."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from greenworker.base.stopwatch import Stopwatch
from greenworker.execution.middleware.costs import TaskCosts
from greenworker.execution.outcome import Failed, Succeeded
from greenworker.protocol.costs import describe_tasks
from greenworker.protocol.message import TaskMessage


def run(costs, runtime, *, queries=0, has_switched=False, stopping=None):
    """Report a run whose CPU clock stands still, and return its breakdown."""
    stopwatch = Stopwatch(lambda: 0.0, lambda at_most: 0.0)
    stopwatch.suspended_at = float(has_switched)
    if queries:
        stopwatch.add_query(stopwatch.mark(), queries)
    request = SimpleNamespace(
        message=TaskMessage("id", "shop.ping"),
        task=SimpleNamespace(runs_on_asyncio=False),
        stopwatch=stopwatch,
        breakdown=None,
        weight=1,
        received_at=1.0,
        started_at=1.0,
        runtime=runtime,
        stopping=stopping,
    )
    costs.on_outcome(request, stopping or Succeeded(None))
    return request.breakdown


def test_only_brief_runs_that_did_not_wait_go_without_a_breakdown():
    costs = TaskCosts(None, None)
    assert run(costs, 0.0001) is not None, "the first one"
    assert run(costs, 0.0001) is None
    assert run(costs, 0.0001, queries=2) is not None
    assert run(costs, 0.0001, has_switched=True) is not None
    assert run(costs, 1.0) is not None
    totals = costs.totals()["shop.ping"]
    assert [totals[key] for key in ("runs", "queries", "cpu", "seconds")] == pytest.approx([5, 2, 0.0001, 1.0004])


def test_reporting_a_lost_task_is_not_a_run_time():
    costs = TaskCosts(None, None)
    run(costs, 0.004, stopping=Failed(RuntimeError("its worker has died"), ""))
    (row,) = describe_tasks(costs.totals())
    assert (row["failed"], row["run_p50"], row["wait_p95"]) == (1, None, None)
