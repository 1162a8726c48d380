"""Says what limits a task name, and what would help, from the parts of its run time (``protocol/costs``)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field

from greenworker.base.records import record
from greenworker.control.diagnosis.wire import read
from greenworker.protocol.costs import PARTS, REST, CostsByName, describe_tasks, sum_by_name

MIN_RUNS = 5  # a first run also imports and connects
BUSY_RUNS = 10
MIN_RUN_TIME = 0.005  # seconds; in a shorter run, the worker's own overhead matters more than any part
MIN_SHARE = 0.4  # of the run time; no smaller part is called the limit
MANY_QUERIES = 20  # in one run
SLOW_QUERY = 0.01  # seconds
INFLATION = 10  # times a run's own wait for a core, that its waits for other processes may be due to the same cause
ADVICE = {
    "cpu": "It computes for {share}. Only more cores or faster code can help, not more tasks at once.",
    "database": "It spends {share} in the database: {queries}",
    "calls": "It spends {share} in calls{whom}. If it waits for slots and the service has room, run more at once.",
    "limited": (
        "It spends {share} in calls{whom}, where they wait for {section}. That counts towards its time limit, and more "
        "tasks at once cannot help."
    ),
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


@record
class CostSummary:
    """Where the ``seconds`` of a task name's finished runs have gone: see ``protocol/costs``."""

    name: str = ""
    seconds: float = 0.0
    runs: int = 0
    failed: int = 0
    retried: int = 0
    run_p50: float | None = None
    run_p95: float | None = None
    wait_p50: float | None = None
    wait_p95: float | None = None
    stamped: int = 0
    parts: Mapping[str, float | None] = field(default_factory=dict)  # None if a part is not measured
    queries: int | None = None
    hosts: Mapping[str, float] = field(default_factory=dict)  # the slowest first

    def part(self, name: str) -> float:
        return self.parts.get(name) or 0.0

    @property
    def unhindered_seconds(self) -> float:
        """The time that its runs would have taken with a core and the event loop to themselves."""
        return self.seconds - self.part("loop") - self.part("core")

    @property
    def has_inflated_waits(self) -> bool:
        """Whether an overloaded machine can explain its waits: the worker and local servers wait for a core too."""
        core = self.part("core")
        waits = self.unhindered_seconds - self.part("cpu")
        return core > self.part("cpu") and waits < INFLATION * core


def summarize_costs(reports: Iterable[CostsByName]) -> list[CostSummary]:
    """Add up the reports of several nodes. The task name that has taken the most time comes first."""
    return [read(CostSummary, row) for row in describe_tasks(sum_by_name(reports))]


def explain(
    task: CostSummary, green_tasks: Sequence[CostSummary], section: str | None = None, *, usually_waits: bool = False
) -> str | None:
    """Return a sentence or two about the largest part of a task's time, or None if no part stands out.

    ``section`` is the ``[host PATTERN]`` that holds its calls back. If it ``usually_waits``, only warm-ups can
    have made it compute, or fill the cores.
    """
    if all(task.parts[part] is None for part in PARTS):
        return None
    if task.runs < MIN_RUNS or task.seconds < task.runs * MIN_RUN_TIME:
        return None
    part = max(task.parts, key=task.part)
    seconds = task.part(part)
    if seconds < task.seconds * MIN_SHARE:
        return None
    is_unexplained = part == REST and (task.parts["calls"] is None or task.has_inflated_waits)
    is_warm_up = usually_waits and part in ("cpu", "core")
    if is_unexplained or is_warm_up:
        return None
    host, host_seconds = next(iter(task.hosts.items()), ("", 0.0))
    if part == "calls" and section is not None:  # that wait may be why its runs fail
        part = "limited"
    elif part == "calls" and task.failed + task.retried > task.runs / 2:
        part = "failing"
    return ADVICE[part].format(
        section=section,
        share=f"{100 * min(1.0, seconds / task.seconds):.0f} % of its time",
        heaviest=max([task, *green_tasks], key=lambda each: each.part("cpu")).name,
        whom=f", mostly to {host}" if host_seconds > seconds / 2 else "",
        queries=_describe_queries(task),
    )


def _describe_queries(task: CostSummary) -> str:
    queries = task.queries or 0
    each = task.part("database") / max(1, queries)
    text = f"{queries / task.runs:,.1f} queries a run, of {each * 1000:,.1f} ms each."
    if each >= SLOW_QUERY:
        return f"{text} Look for missing indexes, locks and a busy server."
    return f"{text} Fewer, larger queries would help." if queries / task.runs >= MANY_QUERIES else text
