"""The table of all metrics: what each means, and where its numbers come from. ``exposition`` writes them.

The number of time series is bounded, whatever names there are: see MOST_SERIES in protocol/metrics.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import accumulate
from operator import itemgetter
from typing import Any

import greenworker
from greenworker.base.records import record
from greenworker.protocol.metrics import BOUNDS, RUN, RUN_SUM, SIZE, WAIT, WAIT_SUM, TaskNumbers
from greenworker.supervisor.web.overview import Overview, blocked_for, name_of

# Not all bounds, since each is a time series for every task.
TOLD_BOUNDS = (0.01, 0.05, 0.2, 1.0, 5.0, 20.0, 100.0, 1_000.0)
_told = itemgetter(*map(BOUNDS.index, TOLD_BOUNDS), -1)
OF_TASKS = "greenworker_task_"  # the names of metrics begin so whose numbers are in Totals.tasks and Totals.failures

Labels = tuple[str, ...]
# For each time series, the values of its labels, and its number. For a histogram the numbers are how many took at most
# so long, for each of TOLD_BOUNDS and for all, and their sum.
Values = Iterable[tuple[Any, ...]]


@record
class Row:
    """One metric."""

    name: str
    kind: str  # counter, gauge or histogram
    help: str
    labels: Labels
    read: Callable[[Overview], Values]


def _histogram(start: int, sum_at: int) -> Callable[[Overview], Values]:
    """The one that begins at ``start`` in the numbers of each task."""
    return lambda overview: [
        ((task,), *_told(list(accumulate(numbers[start : start + SIZE]))), numbers[sum_at])
        for task, numbers in list(overview.totals.tasks.items())
    ]


def _of_processes(key: str) -> Callable[[Overview], Values]:
    """A number that each process tells."""
    return lambda overview: [((name_of(each),), each.measured[key]) for each in overview.workers if each.measured]


def _sum(key: str) -> Callable[[Overview], Values]:
    return lambda overview: [((), sum(each.measured.get(key, 0) for each in overview.workers))]


def _free_slots(overview: Overview) -> Values:
    yield (), sum(max(0, each.measured.get("slots", 0) - each.report.running) for each in overview.workers)


def _total(key: str) -> Callable[[Overview], Values]:
    return lambda overview: [((), overview.totals.counts[key])]


def _outcomes(overview: Overview) -> Values:
    for task, numbers in list(overview.totals.tasks.items()):
        for outcome, count in TaskNumbers(numbers).outcomes.items():
            if count or outcome in {"succeeded", "failed"}:  # the others are rare, and would be many empty series
                yield (task, outcome), count


def _failures(overview: Overview) -> Values:
    for (exception, task), found in list(overview.totals.failures.items()):
        yield (task, exception), found.count


def _running(overview: Overview) -> Values:
    running = Counter(dict.fromkeys(list(overview.totals.tasks), 0))
    for child in overview.workers:
        running.update(child.measured.get("running", {}))
    return (((task,), count) for task, count in running.items())


def _backlog(key: str) -> Callable[[Overview], Values]:
    return lambda overview: [
        ((queue,), number) for queue, number in overview.backlog.get(key, {}).items() if number is not None
    ]


METRICS = (
    Row(
        "greenworker_info",
        "gauge",
        "1; the label has the version.",
        ("version",),
        lambda _: [((greenworker.__version__,), 1)],
    ),
    Row(
        "greenworker_ready",
        "gauge",
        "Whether tasks are taken: 1 or 0.",
        (),
        lambda overview: [((), not overview.why_not_ready())],
    ),
    Row("greenworker_task_run_seconds", "histogram", "How long tasks ran.", ("task",), _histogram(RUN, RUN_SUM)),
    Row(
        "greenworker_task_wait_seconds",
        "histogram",
        "How long tasks waited in the worker for their start; those with an ETA, from then on.",
        ("task",),
        _histogram(WAIT, WAIT_SUM),
    ),
    Row(
        "greenworker_task_outcomes_total",
        "counter",
        "How runs ended: succeeded, failed, retried, rejected, ignored, revoked, or put_back because a worker ended.",
        ("task", "outcome"),
        _outcomes,
    ),
    Row(
        "greenworker_task_failures_total",
        "counter",
        "Failed runs, by the class of the exception.",
        ("task", "exception"),
        _failures,
    ),
    Row("greenworker_tasks_running", "gauge", "Tasks that run now.", ("task",), _running),
    Row(
        "greenworker_slots_free",
        "gauge",
        "Slots without a running task.",
        (),
        _free_slots,
    ),
    Row(
        "greenworker_slots",
        "gauge",
        "Slots: how many tasks may run at once.",
        (),
        _sum("slots"),
    ),
    Row(
        "greenworker_tasks_prefetched",
        "gauge",
        "Tasks that workers have taken off the broker, and that have not started.",
        (),
        _sum("prefetched"),
    ),
    Row("greenworker_results_waiting", "gauge", "Results that are not stored yet.", (), _sum("results_waiting")),
    Row("greenworker_queue_messages", "gauge", "Messages that no worker has taken.", ("queue",), _backlog("depths")),
    Row(
        "greenworker_queue_oldest_seconds",
        "gauge",
        "How long the message that waited longest had waited, of those that were taken lately.",
        ("queue",),
        _backlog("ages"),
    ),
    Row(
        "greenworker_dead_letters", "gauge", "Messages in the queue's dead-letter queue.", ("queue",), _backlog("dead")
    ),
    Row(
        "greenworker_loop_lag_seconds",
        "gauge",
        "By how much the loop of green threads was late at most, within the last minute.",
        ("process",),
        _of_processes("lag"),
    ),
    Row(
        "greenworker_blocked_seconds",
        "gauge",
        "For how long nothing has run in a worker process, because a task blocks it; 0 if all is well.",
        ("process",),
        lambda overview: [((name_of(each),), blocked_for(each)) for each in overview.workers],
    ),
    Row(
        "greenworker_blocks_total",
        "counter",
        "How often a task kept all others from running for longer than [guardian] block_after.",
        (),
        _total("blocks"),
    ),
    Row(
        "greenworker_block_seconds_total",
        "counter",
        "For how long tasks kept all others from running, short times included.",
        (),
        _total("blocked_seconds"),
    ),
    Row(
        "greenworker_reconnects_total",
        "counter",
        "How often a connection to the broker had to be made anew.",
        (),
        _total("reconnects"),
    ),
    Row(
        "greenworker_process_memory_bytes",
        "gauge",
        "Resident memory of a worker process.",
        ("process",),
        lambda overview: [((name_of(each),), each.memory()) for each in overview.workers],
    ),
    Row(
        "greenworker_cpu_seconds_total",
        "counter",
        "Processor time of all worker processes together.",
        (),
        _total("cpu_seconds"),
    ),
    Row(
        "greenworker_process_ends_total",
        "counter",
        "Worker processes that have ended, to be renewed or by a fault.",
        (),
        lambda overview: [((), overview.ends)],
    ),
)
