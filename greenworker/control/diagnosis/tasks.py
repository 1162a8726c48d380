"""Sums up the nodes' facts on each task name: how it behaves, which isolation suits it, and what it may gain."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

from greenworker.control.diagnosis.costs import CostSummary, explain, runs_per_core, summarize_costs
from greenworker.control.diagnosis.facts import TaskFacts
from greenworker.control.diagnosis.losses import Losses
from greenworker.control.diagnosis.model import UNKNOWN, Deployment, listing
from greenworker.settings.named import GREEN, PROCESS

NOTABLE_BLOCK = 0.1  # seconds; it only chooses a word in the table
WAITS = "mostly waits"
RARELY_BLOCKS = "rarely blocks"
SHORT = "short"
BLOCKS = "blocks"
COMPUTES = "CPU-bound"
FAILS_GREEN = "fails when green"


class Judgement(NamedTuple):
    """How a task behaves, and the isolation that suits that."""

    behavior: str
    suits: str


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
    def is_being_examined(self) -> bool:
        return self.facts.in_children and bool(self.facts.watched_runs) and not self.facts.is_examined

    @property
    def may_run_green(self) -> bool:
        """Whether neither a finding nor the task's own setting speaks against green threads."""
        facts = self.facts
        if self.suits == PROCESS or self.behavior == BLOCKS or facts.shares:
            return False
        return not (facts.in_children and facts.has_own_isolation)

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
            _add_outlook(task, green, _limiting_section(task, found))
    return sorted(tasks, key=lambda task: -task.facts.runs)


def _combine(reports: Sequence[TaskFacts]) -> TaskFacts:
    """Merge the nodes' facts on one task name.

    The report that shows the most harm supplies the fields, except that ``runs`` and ``watched_runs`` are added up, and
    ``shares`` and ``obstacles`` are those of all nodes. An expression is firm if it is on any node (True sorts last).
    """

    def severity(task: TaskFacts) -> tuple[float, ...]:
        # If the nodes have different isolation settings, prefer the setting under which the task has run most.
        runs_alike = sum(each.runs for each in reports if each.isolation == task.isolation)
        return task.blocks_heavily, runs_alike, task.longest_block or 0, task.is_examined, task.runs

    watched = [task.watched_runs for task in reports if task.watched_runs is not None]
    return replace(
        max(reports, key=severity),
        runs=sum(task.runs for task in reports),
        watched_runs=sum(watched) if watched else None,
        shares=dict(sorted(pair for task in reports for pair in task.shares.items())),
        obstacles=sorted({obstacle for task in reports for obstacle in task.obstacles}),
    )


def _judge(name: str, facts: TaskFacts, losses: Losses, costs: CostSummary | None) -> TaskSummary:
    """Judge a task by its facts. Bad runs are no evidence that it is safe, since most of its code may not have run.

    First find its behavior and the isolation that suits that, and then correct this isolation for shared state.
    ``watched_runs`` counts the runs that were checked for shared state, in green threads or in a child.
    """
    good_runs = _good_runs(facts, losses, costs)
    if facts.watched_runs:
        facts = replace(facts, watched_runs=min(facts.watched_runs, good_runs))
    behavior, suits_behavior = _behavior_in_child(facts) if facts.in_children else _behavior_in_worker(facts, losses)
    suits = _safe_isolation(facts, suits_behavior)
    if suits == GREEN and not good_runs:
        suits = UNKNOWN
    if behavior == WAITS and not facts.in_children and costs and costs.computes:
        behavior = "computes and yields"
    return TaskSummary(name, facts, behavior, suits, losses, costs)


def _good_runs(facts: TaskFacts, losses: Losses, costs: CostSummary | None) -> int:
    has_only_failed = costs is not None and costs.failed + costs.retried >= costs.runs
    return 0 if has_only_failed else max(0, facts.runs - losses.bad["all"] - losses.for_customer)


def _behavior_in_child(task: TaskFacts) -> Judgement:
    """Judge by the runs in a child, which cannot tell a wait in C code from one that would yield in a green thread."""
    if task.typical_run is None or task.runtime is None:
        return Judgement("not measured", UNKNOWN)
    if task.computes is None:
        return Judgement("too few runs", UNKNOWN)
    if task.computes:
        return Judgement(COMPUTES, PROCESS)
    return Judgement(SHORT if task.is_short else WAITS, GREEN)


def _behavior_in_worker(task: TaskFacts, losses: Losses) -> Judgement:
    """Judge a task that runs in the worker's own process by its errors, and by how it has blocked the event loop.

    ``longest_block`` is None if there is no event loop, and 0 if the task has never blocked it.
    """
    if losses.sign:  # an error in a green run suggests that its runs share a client
        return Judgement(FAILS_GREEN, PROCESS)
    if task.longest_block is None:
        return Judgement("not measured", task.isolation)
    if task.blocks_heavily:
        return Judgement(BLOCKS, PROCESS)
    if task.longest_block >= NOTABLE_BLOCK:
        return Judgement(RARELY_BLOCKS, GREEN)
    if task.is_short is None:
        return Judgement("has not blocked", GREEN)
    return Judgement(SHORT if task.is_short else WAITS, GREEN)


def _safe_isolation(task: TaskFacts, suits: str) -> str:
    """Correct the isolation that ``suits`` a task's behavior by what is known about its shared state."""
    if suits == PROCESS or task.obstacles or any(task.shares.values()):
        return PROCESS
    if not task.in_children:  # it may refresh a value for the other tasks, and then has to stay with them
        return UNKNOWN if task.shares or task.refreshes else suits
    if task.shares:
        return PROCESS
    is_being_examined = task.watched_runs is not None and not task.is_examined
    return UNKNOWN if is_being_examined else suits


def _limiting_section(task: TaskSummary, found: Deployment) -> str | None:
    """Return the ``[host PATTERN]`` for which the calls to the task's slowest host wait notably."""
    if task.costs is None or not task.costs.runs:
        return None
    host = next(iter(task.costs.hosts), "")
    notable = NOTABLE_WAIT * task.costs.seconds / task.costs.runs
    waits = (node.host_waits[host] for node in found.vitals.values() if host in node.host_waits)
    return next((each.reason for each in waits if each.wait_seconds > notable), None)


def _add_outlook(task: TaskSummary, green_tasks: Sequence[CostSummary], section: str | None) -> None:
    """Say what limits the task, and how many runs at once it could use."""
    if task.costs is None:
        return
    task.limited_by = explain(task.costs, green_tasks, section)
    may_gain = task.may_run_green and not task.losses.lock and section is None
    if may_gain and _good_runs(task.facts, task.losses, task.costs):
        task.per_core = runs_per_core(task.costs, task.facts.typical_run)
    if task.per_core and task.behavior in (RARELY_BLOCKS, SHORT):  # the report says first that it mostly waits
        task.behavior = WAITS


def not_examined(found: Deployment) -> list[str]:
    """Return the names that would be examined, but have run on no node."""
    watched = {name for name, task in found.task_facts() if task.watched_runs is not None}
    return sorted(watched - {name for name, task in found.task_facts() if task.runs})


def known_to_share(found: Deployment) -> dict[str, str]:
    """Return the evidence on each task that needs ``isolation = process``, and does not have it as its own setting."""
    evidence = {}
    for name, task in found.task_facts():
        if task.in_children:
            needs_setting = bool(task.shares) and not task.has_own_isolation
        else:
            needs_setting = any(task.shares.values())
        if needs_setting:
            evidence[name] = listing(task.shares)
    return evidence


NOTABLE_WAIT = 0.2  # of a run, for one call under [host PATTERN]
