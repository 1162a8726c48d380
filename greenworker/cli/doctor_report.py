"""Prints the report of ``greenworker doctor``."""

from __future__ import annotations

import heapq
import re
from collections import Counter
from collections.abc import Sequence

from greenworker.cli.terminal import Console, Group, Table, Text, multiline
from greenworker.control.diagnosis.behavior import NOT_MEASURED
from greenworker.control.diagnosis.costs import BUSY_RUNS
from greenworker.control.diagnosis.model import OK, PROBLEM, UNKNOWN, WARNING, Deployment, Finding, listing
from greenworker.control.diagnosis.tasks import TaskSummary

MAX_TASKS = 30  # rows
FIGURES = ("Task", "Runs", "Failed", "Retried", "Caught", "Average")
JUDGEMENT = ("Behavior", "Isolation", "Suits")
LEGEND = (
    "Runs: started so far. Caught: succeeded despite an error. Suits: the isolation that fits how it spends its time. "
    "Only you can say whether it is safe in green threads."
)
UNMEASURED = (
    "Not measured: other processes kept the CPUs too busy to tell computing from waiting, or the task runs in native "
    "threads. In the first case, measure again on a machine with idle cores."
)
MAX_EXPLAINED = 5
STYLES = {OK: "green", UNKNOWN: "dim", WARNING: "yellow", PROBLEM: "bold red"}
ADVISED_COMMAND = re.compile(
    r"(?<!No )\bgreenworker (beat|control|dead|doctor|inspect|migrate|purge|queues|task|top)\b"
)


def print_gain(found: Deployment, tasks: Sequence[TaskSummary], write_command: str | None) -> None:
    """Say what green threads would gain, and name the command that writes the settings for that, if there are any."""
    if not (tasks or write_command):
        return
    console = Console()
    waiting = [_describe_gain(task, task.per_core) for task in tasks if task.per_core]
    too_few = [task.name for task in tasks if task.ended < BUSY_RUNS]
    unmeasured = [task.name for task in tasks if task.behavior == NOT_MEASURED]
    if found.lacks_cpu:
        console.print("A worker lacks CPU time, so its runs do not show what the tasks would gain from green threads.")
    elif waiting:
        console.print(f"{len(waiting)} busy task name(s) mostly wait. One core could run this many at once:")
        console.print(Group(*waiting[:MAX_EXPLAINED], indent=2))
        if len(waiting) > MAX_EXPLAINED:
            console.print(Group(f"and {len(waiting) - MAX_EXPLAINED} more; --json has each as per_core", indent=2))
        if at_once := {node.setup.baseline for node in found.facts.values() if node.setup}:
            most = " or ".join(f"{each:,}" for each in sorted(at_once))
            console.print(f"At present, a worker process runs at most {most} tasks at once.")
    elif too_few:
        console.print(
            f"It is too early to say what {listing(too_few)} would gain from green threads. That takes {BUSY_RUNS} "
            "finished runs of a task."
        )
    elif unmeasured:
        console.print(
            f"The runs of {listing(unmeasured)} were not measured, so their gain from green threads is unknown."
        )
    elif tasks:
        console.print("No task would so far gain from more runs at once in green threads.")
    if write_command:
        console.print(f"For the settings, run: {write_command}", soft_wrap=True)
    console.print()


def _describe_gain(task: TaskSummary, per_core: int) -> str:
    allowed = task.facts.allowed_at_once
    if allowed is not None and allowed < per_core:
        return f"{task.name}: about {allowed:,}, because its limit allows no more"
    return f"{task.name}: about {per_core:,}"


def print_tasks(found: Deployment, tasks: Sequence[TaskSummary]) -> None:
    console = Console()
    shown = tasks[:MAX_TASKS]
    if tasks:
        console.print(_task_table(shown, console.width), Text(LEGEND, "dim"))
        if any(task.behavior == NOT_MEASURED and task.ended >= BUSY_RUNS for task in shown):
            console.print(Text(UNMEASURED, "dim"))
        if len(tasks) > MAX_TASKS:
            console.print(f"These are the {MAX_TASKS} of {len(tasks)} task names with the most runs; --json has more")
        console.print()
    largest = max(found.facts.values(), key=lambda node: node.task_count, default=None)
    if largest is not None and largest.task_count > len(largest.tasks):
        console.print(
            f"The project has {largest.task_count:,} task names, but a worker reports only its {len(largest.tasks)} "
            "busiest. The others are missing from this report, and from --json.",
            "",
        )


def _task_table(tasks: Sequence[TaskSummary], width: int) -> Table | Group:
    """In a narrow terminal, return the figures and the judgement as two tables."""
    whole = _table(FIGURES + JUDGEMENT, [[task.name, *_figures(task), *_judgement(task)] for task in tasks])
    if whole.fits(width):
        return whole
    figures = _table(FIGURES, [[task.name, *_figures(task)] for task in tasks])
    return Group(figures, "", _table(("Task", *JUDGEMENT), [[task.name, *_judgement(task)] for task in tasks]))


def _table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> Table:
    table = Table(*headers, gap=2)
    for column in table.columns:
        if column.header in FIGURES[1:]:
            column.justify = "right"
    for row in rows:
        table.add_row(*row)
    return table


def _figures(task: TaskSummary) -> list[str]:
    counts = [task.facts.runs, 0, 0, task.losses.caught]
    seconds = task.facts.runtime
    if task.costs is not None:  # unlike ``runtime``, they include the runs that have failed
        counts[1:3] = task.costs.failed, task.costs.retried
        seconds = task.costs.seconds / task.costs.runs
    return [*(f"{count:,}" for count in counts), "" if seconds is None else f"{seconds:.3f}s"]


def _judgement(task: TaskSummary) -> list[str]:
    return [task.behavior, task.facts.isolation, task.suits]


def print_time(tasks: Sequence[TaskSummary], flags: str) -> None:
    """Say where the time goes, for the task names with the most run time in total.

    ``flags`` make ``greenworker top`` reach the same deployment. Each has a space before it, as in " -C worker.ini".
    """
    seconds = {task.name: task.costs.seconds for task in tasks if task.costs}
    explained = heapq.nlargest(
        MAX_EXPLAINED, [task for task in tasks if task.limited_by], lambda task: seconds[task.name]
    )
    if explained:
        console = Console()
        console.print(f"Where the most time goes (see greenworker top{flags}):", soft_wrap=True)
        for task in explained:
            console.print(Group(Text(task.name, "bold") + Text(f": {task.limited_by}"), indent=2))
        console.print()


def print_findings(findings: Sequence[Finding]) -> None:
    console = Console()
    level_width = max(len(each.level) for each in findings)
    check_width = max(len(each.check) for each in findings)
    for each in findings:
        grid = Table("", "", "", gap=2)
        grid.columns[0].no_wrap = grid.columns[1].no_wrap = True
        grid.add_row(Text(each.level.ljust(level_width), STYLES[each.level]), each.check.ljust(check_width), each.text)
        console.print(grid, soft_wrap=bool(ADVISED_COMMAND.search(each.text)))  # a command must stay on one line
        if each.fix:
            fix = Group(multiline(f"Fix: {each.fix}"), indent=level_width + check_width + 2 * grid.gap)
            console.print(fix, soft_wrap=bool(ADVISED_COMMAND.search(each.fix)))
    counts = Counter(each.level for each in findings)
    console.print("", f"{counts[PROBLEM]} problem(s), {counts[WARNING]} warning(s)")
