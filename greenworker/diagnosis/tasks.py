"""Sums up the nodes' facts on each task name: how it behaves, which isolation suits it, and what it may gain."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

from greenworker.diagnosis.costs import CostSummary, explain, runs_per_core, summarize_costs
from greenworker.diagnosis.facts import TaskFacts
from greenworker.diagnosis.losses import Losses
from greenworker.diagnosis.model import UNKNOWN, Deployment, listing
from greenworker.isolation.placement.verdicts import UNDECIDED, Cause
from greenworker.settings.named import AUTO, GREEN, PROCESS

NOTABLE_BLOCK = 0.1  # seconds; it only chooses a word in the table
WAITS = "mostly waits"
RARELY_BLOCKS = "rarely blocks"
SHORT = "short"
BLOCKS = "blocks"
COMPUTES = "computes"
FAILS_GREEN = "fails when green"
STARTS_PROCESSES = "starts processes"
SHARING_CAUSES = (Cause.SHARES, Cause.SHARING_ERROR)


class Judgement(NamedTuple):
    """How a task behaves, and the isolation that suits that."""

    behavior: str
    suits: str


BY_CAUSE: Mapping[str | None, Judgement] = {
    Cause.COMPUTES: Judgement(COMPUTES, AUTO),
    Cause.SATURATES: Judgement(COMPUTES, AUTO),
    Cause.BLOCKS: Judgement(BLOCKS, AUTO),
    Cause.WAITS_IN_C: Judgement(BLOCKS, AUTO),
    Cause.FORK: Judgement(STARTS_PROCESSES, PROCESS),
    Cause.TERMINAL: Judgement(STARTS_PROCESSES, PROCESS),
    Cause.FAILS: Judgement(FAILS_GREEN, AUTO),
    Cause.SHARING_ERROR: Judgement(FAILS_GREEN, PROCESS),
    Cause.NEEDS_PROCESS: Judgement("cannot run green", PROCESS),
    Cause.SHARES: Judgement("shares state", AUTO),  # unless the finding is firm
    Cause.LEAKS: Judgement("keeps memory", PROCESS),
}


@dataclass
class TaskSummary:
    """A task name that has run. ``facts`` are those of the node that has seen the most harm, with the counts of all."""

    name: str
    facts: TaskFacts
    behavior: str
    suits: str
    losses: Losses
    costs: CostSummary | None
    limited_by: str | None = None  # a sentence on where its time goes
    per_core: int | None = None  # the runs at once that would fill a core, if it would gain from more

    @property
    def ended(self) -> int:
        return 0 if self.costs is None else self.costs.runs

    @property
    def may_run_green(self) -> bool:
        """Whether neither the worker's evidence nor the task's own setting keeps it in children."""
        facts = self.facts
        if self.suits == PROCESS or self.behavior == BLOCKS:
            return False
        if facts.shares or facts.cause == Cause.LARGE:
            return False
        return not (facts.has_own_isolation if facts.isolation == PROCESS else has_moved(facts))

    def as_json(self) -> dict[str, Any]:
        judged = {name: getattr(self, name) for name in ("behavior", "suits", "ended", "limited_by", "per_core")}
        return {
            **asdict(self.facts),
            **judged,
            "costs": self.costs and asdict(self.costs),
            "caught": self.losses.caught,
        }


def summarize_tasks(found: Deployment) -> list[TaskSummary]:
    """Return the task names that have run, the busiest first."""
    by_name = defaultdict(list)
    for name, facts in found.task_facts():
        if facts.runs:
            by_name[name].append(facts)
    costs = {each.name: each for each in summarize_costs(node.costs for node in found.facts.values())}
    tasks = [_judge(name, _combine(reports), Losses(name, found), costs.get(name)) for name, reports in by_name.items()]
    if not found.lacks_cpu:  # without CPU time, every part of a run takes longer
        green = [task.costs for task in tasks if task.costs and not task.facts.in_children]
        for task in tasks:
            _add_outlook(task, green)
    return sorted(tasks, key=lambda task: -task.facts.runs)


def has_moved(task: TaskFacts) -> bool:
    """Return whether evidence has sent a task to children. A new or rare one is there without any.

    Workers up to 0.8.0 report no cause, and have a task in children only because of evidence.
    """
    return task.isolation == AUTO and task.in_children and task.cause not in UNDECIDED


def _combine(reports: Sequence[TaskFacts]) -> TaskFacts:
    """Merge the nodes' facts on one task name.

    The report that shows the most harm supplies the fields, except that ``runs`` and ``watched_runs`` are added up, and
    ``shares`` has the expressions of all nodes. An expression is firm if it is firm on any node (True sorts last).
    """

    def severity(task: TaskFacts) -> tuple[float, ...]:
        is_harmful = bool(task.uses) or task.outlook == Cause.BLOCKS
        # If the nodes have different isolation settings, prefer the setting under which the task has run most.
        runs_alike = sum(each.runs for each in reports if each.isolation == task.isolation)
        return bool(task.hangs_at), has_moved(task), is_harmful, runs_alike, task.longest_block or 0, task.runs

    watched = [task.watched_runs for task in reports if task.watched_runs is not None]
    return replace(
        max(reports, key=severity),
        runs=sum(task.runs for task in reports),
        watched_runs=sum(watched) if watched else None,
        shares=dict(sorted(pair for task in reports for pair in task.shares.items())),
    )


def _judge(name: str, facts: TaskFacts, losses: Losses, costs: CostSummary | None) -> TaskSummary:
    """Judge a task by its facts. Bad runs are no evidence that it is safe, since most of its code may not have run.

    First find its behavior and the isolation that suits that, and then correct this isolation for shared state.
    ``watched_runs`` counts the runs that were checked for shared state, in green threads or in a child.
    """
    good_runs = _good_runs(facts, losses, costs)
    if facts.watched_runs:
        facts = replace(facts, watched_runs=min(facts.watched_runs, good_runs))
    behavior, suits_behavior = _proven_behavior(facts, losses) or _measured_behavior(facts)
    suits = _safe_isolation(facts, suits_behavior)
    leaves_children = facts.isolation == PROCESS and suits != PROCESS
    advises_green_threads = leaves_children or suits == GREEN
    if advises_green_threads and not good_runs:
        suits = UNKNOWN
    if behavior == WAITS and not facts.in_children and costs and costs.computes:
        behavior = "computes and yields"
    return TaskSummary(name, facts, behavior, suits, losses, costs)


def _good_runs(facts: TaskFacts, losses: Losses, costs: CostSummary | None) -> int:
    has_only_failed = costs is not None and costs.failed + costs.retried >= costs.runs
    return 0 if has_only_failed else max(0, facts.runs - losses.bad["all"] - losses.for_customer)


def _proven_behavior(task: TaskFacts, losses: Losses) -> Judgement | None:
    """Return what the worker has found out for certain, if anything."""
    if losses.sign:  # an error in a green run suggests that its runs share a client
        return Judgement(FAILS_GREEN, PROCESS)
    if task.uses_gevent:
        return Judgement("uses gevent", GREEN)
    if task.cause in BY_CAUSE:
        return BY_CAUSE[task.cause]
    if task.hangs_at:
        return Judgement("has hung", PROCESS)
    # ``uses`` is what the task's code starts processes with, such as "multiprocessing.Pool".
    return Judgement(STARTS_PROCESSES, PROCESS) if task.uses else None


def _measured_behavior(task: TaskFacts) -> Judgement:
    if task.isolation == PROCESS:
        return _behavior_in_child(task)
    if task.isolation == AUTO and task.in_children:  # a few first runs, which also import, would mislead
        return Judgement("runs in children", AUTO)
    return _behavior_in_worker(task)


def _behavior_in_child(task: TaskFacts) -> Judgement:
    """Judge by the runs in a child, which cannot tell a wait in C code from one that would yield in a green thread."""
    if task.outlook is None or task.runtime is None:
        return Judgement("not measured", task.isolation)
    if task.outlook == Cause.NEW:
        return Judgement("too few runs", UNKNOWN)
    if task.outlook == Cause.COMPUTES:
        return Judgement("CPU-bound", PROCESS)
    return Judgement(SHORT if task.is_short else WAITS, AUTO)


def _behavior_in_worker(task: TaskFacts) -> Judgement:
    """Judge a task that runs in the worker's own process by how it has blocked the event loop.

    ``longest_block`` is None if there is no event loop, and 0 if the task has never blocked it. ``outlook`` is
    Cause.BLOCKS if it blocks so much that ``isolation = auto`` would move it to children (see ``control/checkup``).
    """
    # Under isolation = auto, a task that is not async needs no outlook: the worker itself moves it if it blocks too
    # much. For any other task, a worker of 0.9.0 reports no outlook, so nothing says whether its blocks matter.
    is_judged = task.outlook is not None or (task.isolation == AUTO and not task.is_async)
    if task.longest_block is None or (task.longest_block and not is_judged):
        return Judgement("not measured", task.isolation)
    if task.outlook == Cause.BLOCKS:
        return Judgement(BLOCKS, PROCESS if task.is_async else AUTO)
    if task.longest_block >= NOTABLE_BLOCK:
        return Judgement(RARELY_BLOCKS, GREEN)
    if task.is_short is None:
        return Judgement("has not blocked", GREEN)
    return Judgement(SHORT if task.is_short else WAITS, GREEN)


def _safe_isolation(task: TaskFacts, suits: str) -> str:
    """Correct the isolation that ``suits`` a task's behavior by what is known about its shared state."""
    if suits == PROCESS or any(task.shares.values()):
        return PROCESS
    if task.isolation == AUTO:  # do not advise isolation = green: the worker could then no longer move it to children
        return AUTO
    if task.shares or task.refreshes:  # it may refresh a value for the other tasks, and then has to stay with them
        return PROCESS if task.isolation == PROCESS else UNKNOWN
    is_unwatched = task.isolation == PROCESS and task.watched_runs == 0
    return UNKNOWN if is_unwatched else suits


def _add_outlook(task: TaskSummary, green_tasks: Sequence[CostSummary]) -> None:
    """Say what limits the task, and how many runs at once it could use."""
    if task.costs is None:
        return
    task.limited_by = explain(task.costs, green_tasks)
    may_gain = task.may_run_green and task.behavior != COMPUTES and not task.losses.lock
    if may_gain and _good_runs(task.facts, task.losses, task.costs):
        task.per_core = runs_per_core(task.costs, task.facts.typical_run)
    if task.per_core and task.behavior in (RARELY_BLOCKS, SHORT):  # the report says first that it mostly waits
        task.behavior = WAITS


def not_examined(found: Deployment) -> list[str]:
    """Return the names that would be examined, but have run on no node, and have no verdict from an earlier start."""
    watched = {name for name, task in found.task_facts() if task.watched_runs is not None}
    known = {name for name, task in found.task_facts() if task.runs or task.cause in (Cause.EXAMINED, *SHARING_CAUSES)}
    return sorted(watched - known)


def known_to_share(found: Deployment) -> dict[str, str]:
    """Return the evidence on each task that needs ``isolation = process``. It may be from before the workers' start."""
    evidence = {}
    for name, task in found.task_facts():
        is_by_default = task.isolation == PROCESS and not task.has_own_isolation
        if task.isolation == PROCESS and not is_by_default:
            continue
        if any(task.shares.values()) or (task.shares and is_by_default) or task.cause in SHARING_CAUSES:
            evidence[name] = listing(task.shares) or str(task.place_reason)
    return evidence
