"""The time of a run that is not timed is divided as that of the samples was, and its counts are exact."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from greenworker.base.stopwatch import Breakdown
from greenworker.execution.middleware.costs import SAMPLE_MEMORY, NewCosts, TaskCosts
from greenworker.execution.outcome import Failed, Succeeded
from greenworker.protocol.costs import describe_tasks
from greenworker.protocol.message import TaskMessage

SAMPLE = Breakdown(cpu=0.25, loop=0.0, connection=0.0, database=0.5, hosts={"shop.example:443": 0.125})


def run(costs, runtime, *, breakdown=None, queries=0, stopping=None):
    request = SimpleNamespace(
        message=TaskMessage("id", "shop.ping"),
        task=SimpleNamespace(runs_on_asyncio=False),
        stopwatch=None,
        breakdown=breakdown,
        queries=queries,
        received_at=1.0,
        started_at=1.0,
        runtime=runtime,
        stopping=stopping,
    )
    costs.on_outcome(request, stopping or Succeeded(None))


def test_an_interval_without_a_sample_has_parts_and_exact_counts():
    costs = TaskCosts(None, None)
    reader = NewCosts(costs)
    run(costs, 1.0, breakdown=SAMPLE, queries=3)
    reader.take()
    run(costs, 4.0, queries=7)
    added = reader.take()["shop.ping"]
    expected = {"runs": 1, "seconds": 4.0, "queries": 7, "cpu": 1.0, "database": 2.0, "host:shop.example:443": 0.5}
    assert {key: added[key] for key in expected} == expected


def test_runs_that_end_before_the_first_sample_are_divided_afterwards():
    costs = TaskCosts(None, None)
    run(costs, 3.0)
    assert "cpu" not in costs.totals()["shop.ping"]
    run(costs, 1.0, breakdown=SAMPLE)
    assert costs.totals()["shop.ping"]["cpu"] == 1.0


def test_old_samples_fade(monkeypatch):
    costs = TaskCosts(None, None)
    reader = NewCosts(costs)
    run(costs, 1.0, breakdown=SAMPLE)
    later = time.monotonic() + 10 * SAMPLE_MEMORY
    monkeypatch.setattr("greenworker.execution.middleware.costs.time", SimpleNamespace(monotonic=lambda: later))
    run(costs, 1.0, breakdown=SAMPLE._replace(cpu=0.125))
    reader.take()
    run(costs, 1.0)
    assert reader.take()["shop.ping"]["cpu"] == pytest.approx(0.125, abs=0.001)


def test_reporting_a_lost_task_is_not_a_run_time():
    costs = TaskCosts(None, None)
    run(costs, 0.004, stopping=Failed(RuntimeError("its worker has died"), ""))
    (row,) = describe_tasks(costs.totals())
    assert (row["failed"], row["run_p50"], row["wait_p95"]) == (1, None, None)
