"""Sums up the nodes' facts on each task name: how it behaves, which isolation suits it, and what it may gain."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from greenworker.control.diagnosis.behavior import (
    COMPUTES,
    MIXED,
    NOT_MEASURED,
    SHORT,
    WAITS,
    behavior_of,
    runs_per_core,
)
from greenworker.control.diagnosis.costs import BUSY_RUNS, CostSummary, explain, summarize_costs
from greenworker.control.diagnosis.facts import TaskFacts
from greenworker.control.diagnosis.losses import Losses
from greenworker.control.diagnosis.model import UNKNOWN, Deployment
from greenworker.settings.named import GREEN, PROCESS

BLOCKS = "blocks"  # in place of COMPUTES, for a green task that may also be waiting in C code
FAILS_GREEN = "fails when green"


@dataclass
class TaskSummary:
    """A task name that has run. ``facts`` are those of the node that has seen the most harm, with the runs of all.

    ``suits`` goes by its speed and its errors. It does not say that the task is safe in green threads.
    """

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


def _combine(reports: Sequence[TaskFacts]) -> TaskFacts:
    """Return the report on one task name that shows the most harm, or else the most runs, with the runs of all."""

    def severity(task: TaskFacts) -> tuple[float, ...]:
        # If the nodes have different isolation settings, prefer the setting under which the task has run most.
        runs_alike = sum(each.runs for each in reports if each.isolation == task.isolation)
        return _behavior(task) == BLOCKS, runs_alike, task.runs

    sections = (task.limiting_section for task in reports if task.limiting_section)
    return replace(
        max(reports, key=severity), runs=sum(task.runs for task in reports), limiting_section=next(sections, None)
    )


def _judge(name: str, facts: TaskFacts, losses: Losses, costs: CostSummary | None) -> TaskSummary:
    behavior = _behavior(facts)
    if losses.sign and not facts.in_children:  # an error in a green run suggests that its runs share a client
        behavior = FAILS_GREEN
    suits = _suitable_isolation(facts, behavior)
    if suits == GREEN and not _has_good_runs(facts, losses, costs):  # most of its code may not have run
        suits = UNKNOWN
    return TaskSummary(name, facts, behavior, suits, losses, costs)


def _behavior(task: TaskFacts) -> str:
    behavior = behavior_of(task.typical_run)
    if task.in_children or behavior != COMPUTES:
        return behavior
    if task.longest_block is None:  # native threads take turns with the GIL, and have no event loop to block
        return NOT_MEASURED
    return BLOCKS if task.longest_block else COMPUTES


def _suitable_isolation(task: TaskFacts, behavior: str) -> str:
    # A child cannot tell a wait in C code from one that would yield. The owner may also know of shared state.
    if task.in_children and task.has_own_isolation:
        return PROCESS
    if behavior in (COMPUTES, BLOCKS, FAILS_GREEN):
        return PROCESS
    if behavior in (WAITS, SHORT):
        return GREEN
    return task.isolation if behavior == MIXED else UNKNOWN


def _has_good_runs(facts: TaskFacts, losses: Losses, costs: CostSummary | None) -> bool:
    if costs is not None and costs.failed + costs.retried >= costs.runs:
        return False
    return facts.runs > losses.bad + losses.for_customer


def _add_outlook(task: TaskSummary, green_tasks: Sequence[CostSummary]) -> None:
    """Say what limits the task, and how many runs at once it could use."""
    if task.costs is None:
        return
    section = task.facts.limiting_section
    task.limited_by = explain(task.costs, green_tasks, section, usually_waits=task.behavior == WAITS)
    is_busy = task.costs.runs >= BUSY_RUNS
    if is_busy and task.suits == GREEN and section is None:
        task.per_core = runs_per_core(task.facts.typical_run)
