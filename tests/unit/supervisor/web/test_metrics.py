"""Aggregation of worker metrics in the supervisor: monotonic totals in a bounded number of series."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import parser
from prometheus_client.exposition import choose_encoder
from prometheus_client.openmetrics import parser as openmetrics

from greenworker import App
from greenworker.errors import Retry
from greenworker.execution.middleware.costs import NewCosts, TaskCosts
from greenworker.execution.middleware.metrics import TaskMetrics
from greenworker.execution.outcome import Failed, Outcome, Rejected, Requeued, Retried, Revoked, Succeeded
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.metrics import MAX_SERIES
from greenworker.service.ipc import Report
from greenworker.supervisor.web.metrics import METRICS, OPENMETRICS, render_metrics
from greenworker.supervisor.web.overview import HISTORY, POINT_INTERVAL, Overview, Totals

DONE = Succeeded(None)
TASK = SimpleNamespace(app=App("shop", set_as_current=False))


class Worker:
    """Records metrics as a worker does and reports them to the totals."""

    def __init__(self, totals: Totals) -> None:
        self.measures = TaskMetrics(texts=True)
        self.costs = TaskCosts(None, timer=None)
        self._new_costs = NewCosts(self.costs)
        self._totals = totals

    def ran(self, task: str, outcome: Outcome = DONE, seconds: float = 0.1) -> None:
        """Record a finished task."""
        message = TaskMessage("1", task)
        times = {"received_at": 5.0, "started_at": 5.5, "runtime": seconds}
        request: Any = SimpleNamespace(message=message, stopwatch=None, breakdown=None, stopping=None, **times)
        request.task = TASK
        request.queries = 0
        self.measures.on_outcome(request, outcome)
        self.costs.on_outcome(request, outcome)

    def tell(self) -> None:
        """Send the metrics to the totals."""
        self._totals.add({**self.measures.take(), "costs": self._new_costs.take(), "added": {"reconnects": 1}})


@pytest.fixture
def totals() -> Totals:
    return Totals()


def overview(totals: Totals, *workers: Any) -> Overview:
    supervisor: Any = SimpleNamespace(
        workers=workers,
        worker_names=[],
        last_report=Report(),
        last_iteration_at=time.monotonic(),
        exits=0,
        history=lambda child: (0, ""),
    )
    return Overview(supervisor, totals)


def samples(totals: Totals) -> dict[tuple[str, ...], float]:
    """Return the samples by name and label values, checking that both exposition formats agree."""
    found = []
    for accept, read in (("", parser), (OPENMETRICS, openmetrics)):
        text, content_type = render_metrics(overview(totals), accept)
        assert content_type == choose_encoder(accept)[1]  # old releases of prometheus_client name another version
        assert content_type.startswith(accept.partition(";")[0] or "text/plain")
        families = read.text_string_to_metric_families(text.decode())
        found.append({(each.name, *each.labels.values()): each.value for family in families for each in family.samples})
    assert found[0] == found[1]
    return found[0]


def test_totals_accumulate_across_worker_replacement(totals: Totals) -> None:
    for _ in range(2):
        worker = Worker(totals)
        worker.ran("shop.add")
        worker.tell()
        worker.ran("shop.add", seconds=30.0)
        worker.ran("shop.add", Failed(ValueError("x"), ""))
        worker.ran("shop.add", Retried(Retry(), ""))
        for never_ended in Revoked("revoked"), Requeued():
            worker.ran("shop.add", never_ended)
        worker.ran("shop.add", Rejected("no", False))
        worker.tell()
    found = samples(totals)
    outcomes = {key[1]: value for key, value in found.items() if key[0] == "greenworker_task_outcomes_total"}
    assert outcomes == {"succeeded": 4, "failed": 2, "retried": 2, "rejected": 2, "revoked": 2, "put_back": 2}
    assert found["greenworker_task_failures_total", "ValueError", "shop.add"] == 2
    assert found["greenworker_reconnects_total",] == 4
    assert found["greenworker_task_run_seconds_count", "shop.add"] == 10
    assert found["greenworker_task_run_seconds_bucket", "0.2", "shop.add"] == 8
    assert found["greenworker_task_run_seconds_sum", "shop.add"] == pytest.approx(60.8)
    assert found["greenworker_task_wait_seconds_bucket", "1.0", "shop.add"] == 10


def test_series_count_is_bounded(totals: Totals) -> None:
    for generation in range(3):
        worker = Worker(totals)
        for number in range(2 * MAX_SERIES):
            error = type(f"Error{number}-{generation}", (Exception,), {})
            worker.ran(f"task-{number}-{generation}", Failed(error(), ""))
            worker.ran(f"task-{number}-{generation}")
        worker.tell()
    found = samples(totals)
    assert len({key[1] for key in found if key[0] == "greenworker_task_run_seconds_count"}) == MAX_SERIES + 1
    assert sum(value for key, value in found.items() if key[0] == "greenworker_task_failures_total") == 1200
    status = overview(totals).status(True)
    assert sum(task["succeeded"] for task in status["tasks"]) == status["totals"]["succeeded"] == 1200
    assert len(status["failures"]) == MAX_SERIES + 1


@pytest.mark.parametrize("accept", ["", OPENMETRICS, "text/plain; version=1.0.0; escaping=allow-utf-8"])
def test_output_matches_prometheus_client(totals: Totals, accept: str) -> None:
    worker = Worker(totals)
    for name in "shop.add", 'a"\\\n%d {0} @1@ 7':
        for seconds in 0.003, 0.125, 7.0, 7.0, 5_000.0:
            worker.ran(name, seconds=seconds)
        worker.ran(name, Failed(ValueError("x"), ""))
    worker.tell()
    text, _ = render_metrics(overview(totals), accept)
    families = list((openmetrics if accept == OPENMETRICS else parser).text_string_to_metric_families(text.decode()))
    assert len(families) == len(METRICS)
    assert text == choose_encoder(accept)[0](SimpleNamespace(collect=lambda: families))
    (run_seconds,) = (family for family in families if family.name == "greenworker_task_run_seconds")
    buckets = [each.value for each in run_seconds.samples if each.labels["task"] == "shop.add"]
    assert buckets == [1, 1, 3, 3, 3, 5, 5, 5, 6, 6, pytest.approx(5_014.228)]  # the last two are count and sum


def test_unsupported_format_version_falls_back_to_supported_one(totals: Totals) -> None:
    text, content_type = render_metrics(overview(totals), "application/openmetrics-text; version=2.0.0")
    assert content_type.startswith("application/openmetrics-text") and text.endswith(b"# EOF\n")


def test_special_characters_in_names_are_escaped(totals: Totals) -> None:
    name = 'a"} 1\n<script>alert(1)</script>\\ é'
    worker = Worker(totals)
    worker.ran(f"{name}\udcff", Failed(type(name, (Exception,), {})("</script>"), ""))
    worker.tell()
    assert samples(totals)["greenworker_task_failures_total", name, f"{name}?"] == 1
    assert overview(totals).status(True)["failures"][0]["text"] == "</script>"
    assert "text" not in overview(totals).status(False)["failures"][0]


def test_percentiles_cover_only_the_last_minute(totals: Totals, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    worker = Worker(totals)
    for seconds in (0.01, 10.0):
        for _ in range(100):
            worker.ran("add", seconds=seconds)
        for _ in range(10):
            now += 10.0
            worker.tell()
    assert overview(totals).status(False)["tasks"][0]["run"] == {"p50": None, "p95": None, "p99": None}
    worker.ran("add", seconds=2.05)
    worker.tell()
    shown = overview(totals).status(False)
    assert shown["tasks"][0]["run"]["p50"] == shown["totals"]["run"]["p50"] == pytest.approx(2.05, rel=0.1)
    assert shown["tasks"][0]["lately"] == {"ended": 1, "failed": 0, "retried": 0}


def test_history_records_activity_per_interval(totals: Totals, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    worker = Worker(totals)
    for number in range(300):
        for _ in range(number):
            worker.ran("add")
        worker.ran("fail", Failed(ValueError("x"), ""))
        worker.tell()
        totals.record_point(number)
        now += POINT_INTERVAL
        totals.record_point(number, {"mail": 7, "idle": 0})
    points = overview(totals).history()["points"]
    assert len(points) == HISTORY / POINT_INTERVAL
    assert [point["ended"] for point in points] == list(range(121, 301))
    assert {point["failed"] for point in points} == {1} and (points[-1]["running"], points[-1]["waiting"]) == (299, 7)
    hours = overview(totals).history(hours=True)["points"]
    assert len(hours) == 25 and (hours[-1]["failed"], hours[-1]["depths"]) == (12, {"mail": 7})


def test_history_marks_the_points_that_only_repeat_a_measurement(totals: Totals, monkeypatch) -> None:
    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    first, second = {"mail": 0}, {"mail": 0}
    for depths in first, first, second, None, None:
        now += POINT_INTERVAL
        totals.record_point(0, depths)
    points = overview(totals).history()["points"]
    assert [point["is_repeated"] for point in points] == [False, True, False, False, False]


def test_metric_names_and_help_follow_conventions() -> None:
    assert len({row.name for row in METRICS}) == len(METRICS)
    assert all(row.help.endswith(".") and row.name.endswith("_total") == (row.kind == "counter") for row in METRICS)
