"""The table of metrics, and their rendering in Prometheus' exposition formats.

The number of time series is bounded however many task names there are: see MAX_SERIES in protocol/metrics.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from operator import itemgetter
from types import SimpleNamespace
from typing import Any

from prometheus_client import Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

import greenworker
from greenworker.base.records import record
from greenworker.control.diagnosis.model import UNKNOWN
from greenworker.protocol.costs import HOST, PARTS
from greenworker.protocol.metrics import BOUNDS, RUN, RUN_SUM, SIZE, WAIT, WAIT_SUM, TaskNumbers
from greenworker.supervisor.child import Child
from greenworker.supervisor.web.overview import Overview, blocked_for, name_of

# A subset of the buckets, because each one is a time series for every task.
EXPORTED_BOUNDS = (0.01, 0.05, 0.2, 1.0, 5.0, 20.0, 100.0, 1_000.0)
_exported = itemgetter(*map(BOUNDS.index, EXPORTED_BOUNDS), -1)

Labels = tuple[str, ...]
# One tuple for each time series: its label values, then its value. A histogram has the cumulative count for each of
# EXPORTED_BOUNDS and for +Inf, then the sum.
Values = Iterable[tuple[Any, ...]]


@record
class MetricRow:
    """One metric. One that ``needs_nodes`` would mislead unless the other nodes are asked."""

    name: str
    kind: str  # counter, gauge or histogram
    help: str
    labels: Labels
    read: Callable[[Overview], Values]
    needs_nodes: bool = False


def _histogram(start: int, sum_at: int) -> Callable[[Overview], Values]:
    """Return a reader for the histogram that begins at index ``start`` of each task's numbers."""
    return lambda overview: [
        ((task,), *_exported(list(accumulate(numbers[start : start + SIZE]))), numbers[sum_at])
        for task, numbers in list(overview.totals.tasks.items())
    ]


def _per_process(key: str) -> Callable[[Overview], Values]:
    """Return a reader for a value that each process reports."""
    return lambda overview: [((name_of(each),), each.metrics[key]) for each in overview.workers if each.metrics]


def _per_worker(read: Callable[[Child], float]) -> Callable[[Overview], Values]:
    """Return a reader for the sum over each named worker's processes."""
    return lambda overview: [((name,), sum(map(read, each))) for name, each in overview.named_workers().items()]


def _sum(key: str) -> Callable[[Overview], Values]:
    return lambda overview: [((), sum(each.metrics.get(key, 0) for each in overview.workers))]


def _isolation(key: str) -> Callable[[Overview], Values]:
    return lambda overview: [((), overview.isolation()[key])]


def _services(key: str) -> Callable[[Overview], Values]:
    return lambda overview: [
        ((each["host"],), each[key]) for each in overview.measured_services() if each[key] is not None
    ]


def _service_tasks(overview: Overview) -> Values:
    for each in overview.measured_services():
        for task in each["tasks"]:
            yield (each["host"], task), 1


def _free_slots(overview: Overview) -> Values:
    yield (), sum(max(0, each.metrics.get("slots", 0) - each.report.running) for each in overview.workers)


def _total(key: str) -> Callable[[Overview], Values]:
    return lambda overview: [((), overview.totals.counts[key])]


def _outcomes(overview: Overview) -> Values:
    for task, numbers in list(overview.totals.tasks.items()):
        for outcome, count in TaskNumbers(numbers).outcomes.items():
            if count or outcome in {"succeeded", "failed"}:  # other outcomes are rare: avoid many empty series
                yield (task, outcome), count


def _parts(overview: Overview) -> Values:
    for task, costs in list(overview.totals.costs.items()):
        for part in PARTS:
            if part in costs:
                yield (task, part), costs[part]


def _queries(overview: Overview) -> Values:
    return [((task,), costs["queries"]) for task, costs in list(overview.totals.costs.items()) if "queries" in costs]


def _calls(overview: Overview) -> Values:
    for task, costs in list(overview.totals.costs.items()):
        for key, seconds in costs.items():
            if key.startswith(HOST):
                yield (task, key.removeprefix(HOST)), seconds


def _failures(overview: Overview) -> Values:
    for (exception, task), found in list(overview.totals.failures.items()):
        yield (task, exception), found.count


def _running(overview: Overview) -> Values:
    running = Counter(dict.fromkeys(list(overview.totals.tasks), 0))
    for child in overview.workers:
        running.update(child.metrics.get("running", {}))
    return (((task,), count) for task, count in running.items())


def _demand_in_worker(overview: Overview) -> Values:
    demand = Counter(dict.fromkeys(overview.backlog.get("depths", {}), 0))
    for child in overview.workers:
        demand.update(child.metrics.get("demand", {}))
    return (((queue,), count) for queue, count in demand.items())


def _backlog(key: str) -> Callable[[Overview], Values]:
    return lambda overview: [
        ((queue,), number) for queue, number in overview.backlog.get(key, {}).items() if number is not None
    ]


def _per_queue(key: str) -> Callable[[Overview], Values]:
    return lambda overview: [((each["name"],), each[key]) for each in overview.queues() if each[key] is not None]


def _if_known(read: Callable[[Overview], float | None]) -> Callable[[Overview], Values]:
    return lambda overview: [] if (value := read(overview)) is None else [((), value)]


def _alarms(overview: Overview) -> Values:
    raised = overview.backlog.get("broker", {}).get("alarms")
    return [] if raised is None else [((alarm,), alarm in raised) for alarm in sorted({"memory", "disk", *raised})]


def _findings(overview: Overview) -> Values:
    found = [each for each in overview.status(False)["findings"] if each["level"] != UNKNOWN]
    return [(labels, 1) for labels in dict.fromkeys((each["kind"], each["subject"]) for each in found)]


METRICS = (
    MetricRow(
        "greenworker_info",
        "gauge",
        "Always 1; the label is greenworker's version.",
        ("version",),
        lambda _: [((greenworker.__version__,), 1)],
    ),
    MetricRow(
        "greenworker_ready",
        "gauge",
        "1 if a process is consuming tasks, for each named worker if there are any; otherwise 0.",
        (),
        lambda overview: [((), not overview.readiness_problem())],
    ),
    MetricRow(
        "greenworker_worker_ready",
        "gauge",
        "1 if this named worker is consuming tasks, otherwise 0.",
        ("worker",),
        lambda overview: [((name,), not overview.readiness_problem(name)) for name in overview.named_workers()],
    ),
    MetricRow(
        "greenworker_worker_tasks_running",
        "gauge",
        "Running tasks of this named worker.",
        ("worker",),
        _per_worker(lambda child: child.report.running),
    ),
    MetricRow(
        "greenworker_worker_slots",
        "gauge",
        "Slots of this named worker.",
        ("worker",),
        _per_worker(lambda child: child.metrics.get("slots", 0)),
    ),
    MetricRow(
        "greenworker_finding",
        "gauge",
        "1 for each problem or warning on the dashboard. The kinds for a queue are no_consumer, unknown_queue, "
        "growing, behind and late. Others include stuck, held, failing, refused_calls, service_down, overdue, "
        "no_beat and memory.",
        ("kind", "subject"),
        _findings,
    ),
    MetricRow("greenworker_task_run_seconds", "histogram", "Task run time.", ("task",), _histogram(RUN, RUN_SUM)),
    MetricRow(
        "greenworker_task_wait_seconds",
        "histogram",
        "Time that tasks waited in the worker before starting, counted from the ETA if they have one.",
        ("task",),
        _histogram(WAIT, WAIT_SUM),
    ),
    MetricRow(
        "greenworker_task_outcomes_total",
        "counter",
        "Task runs by outcome: succeeded, failed, retried, rejected, ignored, revoked, put_back (at shutdown).",
        ("task", "outcome"),
        _outcomes,
    ),
    MetricRow(
        "greenworker_task_failures_total",
        "counter",
        "Failed runs, by exception class.",
        ("task", "exception"),
        _failures,
    ),
    MetricRow(
        "greenworker_task_part_seconds_total",
        "counter",
        "Run time by part: cpu, database, calls, and the waits for a connection, the event loop or a core. A "
        "part that is unknown has no series. What they leave of greenworker_task_run_seconds_sum is not measured.",
        ("task", "part"),
        _parts,
    ),
    MetricRow("greenworker_task_queries_total", "counter", "Queries of Django and SQLAlchemy.", ("task",), _queries),
    MetricRow(
        "greenworker_task_call_seconds_total",
        "counter",
        "Run time in HTTP and SMTP calls, for the first 20 hosts of each task name and for all others together.",
        ("task", "host"),
        _calls,
    ),
    MetricRow(
        "greenworker_history_dropped_total",
        "counter",
        "Runs that are missing from the history, because its store was slow, full or unavailable.",
        (),
        _total("history_dropped"),
    ),
    MetricRow("greenworker_tasks_running", "gauge", "Running tasks.", ("task",), _running),
    MetricRow("greenworker_slots_free", "gauge", "Slots without a running task.", (), _free_slots),
    MetricRow("greenworker_slots", "gauge", "Slots: the maximum number of concurrent tasks.", (), _sum("slots")),
    MetricRow(
        "greenworker_tasks_prefetched", "gauge", "Prefetched tasks that have not started.", (), _sum("prefetched")
    ),
    MetricRow(
        "greenworker_service_calls_running",
        "gauge",
        "Calls in progress to one of the busiest hosts that tasks call.",
        ("host",),
        _services("running"),
    ),
    MetricRow(
        "greenworker_service_calls_waiting",
        "gauge",
        "Calls to this host that wait for the limits of its section [host PATTERN].",
        ("host",),
        _services("waiting"),
    ),
    MetricRow(
        "greenworker_service_call_seconds",
        "gauge",
        "The mean time of a call to this host, over about a minute.",
        ("host",),
        _services("seconds"),
    ),
    MetricRow(
        "greenworker_service_calls_per_minute",
        "gauge",
        "Calls to this host, averaged over about a minute.",
        ("host",),
        _services("calls_per_minute"),
    ),
    MetricRow(
        "greenworker_service_refusals_per_minute",
        "gauge",
        "Calls per minute that this host refused: rate limits, overload, SMTP 4xx, timeouts and refused connections.",
        ("host",),
        _services("refusals_per_minute"),
    ),
    MetricRow(
        "greenworker_service_task_info",
        "gauge",
        "Always 1. Tasks with this task name call this host.",
        ("host", "task"),
        _service_tasks,
    ),
    MetricRow("greenworker_children", "gauge", "Child processes for tasks.", (), _isolation("children")),
    MetricRow(
        "greenworker_tasks_waiting_for_child", "gauge", "Tasks waiting for a child process.", (), _isolation("waiting")
    ),
    MetricRow(
        "greenworker_task_isolated",
        "gauge",
        "1 for each task name that runs in child processes.",
        ("task",),
        lambda overview: [((each["name"],), 1) for each in overview.isolation()["tasks"]],
    ),
    MetricRow("greenworker_results_waiting", "gauge", "Results waiting to be stored.", (), _sum("results_waiting")),
    MetricRow(
        "greenworker_results_failing",
        "gauge",
        "1 while results cannot be stored, otherwise 0.",
        (),
        lambda overview: [((), bool(overview.results_fault))],
    ),
    MetricRow("greenworker_queue_messages", "gauge", "Messages waiting in the queue.", ("queue",), _backlog("depths")),
    MetricRow(
        "greenworker_queue_demand_on_broker",
        "gauge",
        "The part of the demand that no worker holds. The demand is the work that more workers could share: a queue's "
        "messages, and its prefetched, running and due tasks, unless they are paused or wait for a cluster-wide limit "
        "on tasks. A backlog behind a host's limit does count.",
        ("queue",),
        _backlog("demand_on_broker"),
    ),
    MetricRow(
        "greenworker_queue_demand_in_worker",
        "gauge",
        "The part of the demand that this worker runs or has prefetched at present. Aggregate it with `sum`.",
        ("queue",),
        _demand_in_worker,
    ),
    MetricRow(
        "greenworker_queue_oldest_seconds",
        "gauge",
        "Age of the oldest message. If messages have no timestamp, as with Celery's, this is a lower bound that is "
        "estimated from the queue's length over time.",
        ("queue",),
        _per_queue("oldest_age"),
    ),
    MetricRow(
        "greenworker_dead_letters", "gauge", "Messages in the queue's dead-letter queue.", ("queue",), _backlog("dead")
    ),
    MetricRow("greenworker_queue_consumers", "gauge", "Consumers on all nodes.", ("queue",), _per_queue("consumers")),
    MetricRow("greenworker_queue_paused", "gauge", "1 if the queue is paused.", ("queue",), _per_queue("paused")),
    MetricRow(
        "greenworker_tasks_delayed",
        "gauge",
        "Tasks that wait for their ETA, a retry or a rate limit, or are paused, on the broker and in all nodes.",
        (),
        _if_known(lambda overview: overview.fleet.delayed),
    ),
    MetricRow(
        "greenworker_breakers_open",
        "gauge",
        "Open or recovering circuit breakers.",
        ("task",),
        _backlog("breakers_open"),
    ),
    MetricRow(
        "greenworker_breaker_waiting",
        "gauge",
        "Tasks that wait for a circuit breaker to close.",
        ("task",),
        _backlog("breakers_waiting"),
    ),
    MetricRow(
        "greenworker_broker_alarm", "gauge", "1 while the broker is out of memory or disk.", ("resource",), _alarms
    ),
    MetricRow(
        "greenworker_broker_evicted_keys_total",
        "counter",
        "Keys that Redis has evicted since it started.",
        (),
        _if_known(lambda overview: overview.backlog.get("broker", {}).get("evicted_keys")),
    ),
    MetricRow(
        "greenworker_loop_lag_seconds",
        "gauge",
        "Maximum event loop lag in the last minute.",
        ("process",),
        _per_process("lag"),
    ),
    MetricRow(
        "greenworker_blocked_seconds",
        "gauge",
        "How long a task has been blocking the event loop of a worker process; 0 if it is not blocked.",
        ("process",),
        lambda overview: [((name_of(each),), blocked_for(each)) for each in overview.workers],
    ),
    MetricRow(
        "greenworker_blocks_total",
        "counter",
        "Times that a task blocked the event loop for longer than [guardian] block_after.",
        (),
        _total("blocks"),
    ),
    MetricRow(
        "greenworker_block_seconds_total",
        "counter",
        "Total time that tasks blocked the event loop, including short blocks.",
        (),
        _total("blocked_seconds"),
    ),
    MetricRow("greenworker_reconnects_total", "counter", "Reconnections to the broker.", (), _total("reconnects")),
    MetricRow(
        "greenworker_process_memory_bytes",
        "gauge",
        "Resident memory of a worker process.",
        ("process",),
        lambda overview: [((name_of(each),), each.memory()) for each in overview.workers],
    ),
    MetricRow(
        "greenworker_cpu_seconds_total", "counter", "CPU time of all worker processes.", (), _total("cpu_seconds")
    ),
    MetricRow(
        "greenworker_process_ends_total",
        "counter",
        "Worker processes that have exited, because they were recycled or crashed.",
        (),
        lambda overview: [((), overview.exits)],
    ),
)


# --- rendering

OPENMETRICS = "application/openmetrics-text; version=1.0.0"
_BUCKETS = (*map(str, EXPORTED_BOUNDS), "+Inf")
_FAMILIES: Mapping[str, type[CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily]] = {
    "counter": CounterMetricFamily,
    "gauge": GaugeMetricFamily,
    "histogram": HistogramMetricFamily,
}


def render_metrics(overview: Overview, accept: str, *, asks_nodes: bool = True) -> tuple[bytes, str]:
    """Return the metrics in the best format that the Accept header allows, and its content type."""
    families = [_family(row, overview) for row in METRICS if asks_nodes or not row.needs_nodes]
    registry: Any = SimpleNamespace(collect=lambda: families)
    encode, content_type = choose_encoder(accept)
    try:
        return encode(registry), content_type
    except NotImplementedError:  # the client negotiated an OpenMetrics version that it cannot render yet
        return render_metrics(overview, OPENMETRICS, asks_nodes=asks_nodes)


def _family(row: MetricRow, overview: Overview) -> Metric:
    family = _FAMILIES[row.kind](row.name, row.help, labels=row.labels)
    for labels, *counts, value in row.read(overview):
        texts = [each.encode(errors="replace").decode() for each in labels]  # a name may have a lone surrogate
        if isinstance(family, HistogramMetricFamily):
            family.add_metric(texts, list(zip(_BUCKETS, counts, strict=True)), value)
        else:
            family.add_metric(texts, value)
    return family
