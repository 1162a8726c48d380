"""Says what limits a task name, and what would help, from the parts of its run time (``protocol/costs``)."""

from __future__ import annotations

from collections.abc import Sequence

from greenworker.diagnosis.model import Row
from greenworker.protocol.costs import PARTS, REST

MIN_RUNS = 5  # a first run also imports and connects
BUSY_RUNS = 10
MIN_RUN_TIME = 0.005  # seconds; in a shorter run, the worker's own overhead matters more than any part
MIN_SHARE = 0.4  # of the run time; no smaller part is called the limit
MANY_QUERIES = 20  # in one run
SLOW_QUERY = 0.01  # seconds
ADVICE = {
    "cpu": "It computes for {share}. Only more cores or faster code can help, not more tasks at once.",
    "database": "It spends {share} in the database: {queries}",
    "calls": "It spends {share} in calls{whom}. If it waits for slots and the service has room, run more at once.",
    "failing": "It spends {share} in calls{whom}, and most of its runs fail or are retried. Look at their errors.",
    "connection": (
        "It spends {share} getting a connection. If it waits for a pool and the server has room, enlarge the pool; if "
        "it connects for each run, reuse the connection."
    ),
    "loop": (
        "It waits for the event loop for {share}, which is busy mostly with {heaviest}. If there are idle "
        "cores, raise --processes."
    ),
    "core": "It waits for a core for {share}. Add cores or raise the CPU limit; more tasks at once cannot help.",
    REST: "It spends {share} on other waits, such as sleeping, locks, Redis or subprocesses.",
}


def explain(task: Row, green_tasks: Sequence[Row]) -> str | None:
    """Return a sentence or two about one of the rows of ``describe_tasks``, or None if no part stands out."""
    is_measured = any(task["parts"][part] is not None for part in PARTS)
    if not is_measured or task["runs"] < MIN_RUNS or task["seconds"] < task["runs"] * MIN_RUN_TIME:
        return None
    part, seconds = max(task["parts"].items(), key=lambda item: item[1] or 0.0)
    if seconds < task["seconds"] * MIN_SHARE:
        return None
    if part == REST and task["parts"]["calls"] is None:
        return None  # the rest may well be calls
    heaviest = max([task, *green_tasks], key=lambda each: each["parts"]["cpu"] or 0.0)
    host, host_seconds = next(iter(task["hosts"].items()), ("", 0.0))
    is_failing = part == "calls" and task["failed"] + task["retried"] > task["runs"] / 2
    return ADVICE["failing" if is_failing else part].format(
        share=f"{100 * min(1.0, seconds / task['seconds']):.0f} % of its time",
        heaviest=heaviest["name"],
        whom=f", mostly to {host}" if host_seconds > seconds / 2 else "",
        queries=_describe_queries(task) if part == "database" else "",
    )


def computes(task: Row) -> bool:
    """Return whether a task would mostly compute if it had a core and the event loop to itself."""
    cpu, loop, core = (task["parts"][part] or 0.0 for part in ("cpu", "loop", "core"))
    return bool(task["runs"] >= MIN_RUNS and cpu > (task["seconds"] - loop - core) / 2)


def runs_per_core(task: Row, typical: Sequence[float] | None) -> int | None:
    """Return how many runs at once would fill a core, or None unless the name is busy and mostly waits.

    ``typical`` is the CPU time and the wait of a warm run in a child. The totals also have imports and examinations.
    But after a deploy, a green name's only runs in a child are examined, and so slow. The lower CPU time counts.
    """
    if task["runs"] < BUSY_RUNS:
        return None
    total_cpu, loop, core = (task["parts"][part] or 0.0 for part in ("cpu", "loop", "core"))
    cpu, waited = typical or (total_cpu, task["seconds"] - total_cpu - loop - core)
    if typical and total_cpu:
        cpu = min(cpu, total_cpu / task["runs"])
    return round(1 + waited / cpu) if 0 < cpu < waited else None


def _describe_queries(task: Row) -> str:
    count = task["queries"] / task["runs"]
    each = task["parts"]["database"] / max(1, task["queries"])
    text = f"{count:,.1f} queries a run, of {each * 1000:,.1f} ms each."
    if each >= SLOW_QUERY:
        return f"{text} Look for missing indexes, locks and a busy server."
    return f"{text} Fewer, larger queries would help." if count >= MANY_QUERIES else text
