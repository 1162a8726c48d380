"""Prints the report of ``greenworker doctor``."""

from __future__ import annotations

import heapq
import re
from collections import Counter
from collections.abc import Sequence

from greenworker.cli.terminal import Console, Group, Table, Text, multiline
from greenworker.control.diagnosis.costs import BUSY_RUNS
from greenworker.control.diagnosis.model import OK, PROBLEM, UNKNOWN, WARNING, Deployment, Finding, listing
from greenworker.control.diagnosis.tasks import TaskSummary, not_examined
from greenworker.settings.named import GREEN, PROCESS
from greenworker.watch.shared_state.hazards import EXAMINED_RUNS

MAX_TASKS = 30  # rows
FIGURES = ("Task", "Runs", "Failed", "Retried", "Caught", "Average")
JUDGEMENT = ("Behavior", "Isolation", "Suits")
LEGEND = "Runs: started so far. Caught: succeeded despite an error. Suits: the isolation setting that fits the task."
MAX_NOT_RUN = 12
MAX_EXPLAINED = 5
STYLES = {OK: "green", UNKNOWN: "dim", WARNING: "yellow", PROBLEM: "bold red"}
ADVISED_COMMAND = re.compile(r"(?<!No )\bgreenworker (beat|control|dead|doctor|inspect|migrate|queues|task|top)\b")


def print_gain(found: Deployment, tasks: Sequence[TaskSummary], write_command: str | None) -> None:
    """Say what green threads would gain, and name the command that writes the settings for that, if there are any."""
    if not (tasks or write_command):
        return
    console = Console()
    waiting = [_describe_gain(task) for task in tasks if task.per_core]
    too_few = [task.name for task in tasks if task.ended < BUSY_RUNS]
    if found.lacks_cpu:
        console.print("A worker lacks CPU time, so its runs do not show what the tasks would gain from green threads.")
    elif waiting:
        console.print(f"{len(waiting)} busy task name(s) mostly wait. One core could run this many at once:")
        console.print(Group(*waiting[:MAX_EXPLAINED], indent=2))
        if fixed := [node.setup.baseline for node in found.facts.values() if node.setup and node.setup.is_fixed]:
            most = " or ".join(map(str, sorted(set(fixed))))
            console.print(f"At present, a worker process runs at most {most} tasks at once.")
        if unfinished := [task.name for task in tasks if task.per_core and task.is_being_examined]:
            console.print(f"The examination of {listing(unfinished)} needs more runs, so ask again after more traffic.")
    elif too_few:
        console.print(
            f"It is too early to say what {listing(too_few)} would gain from green threads. That takes {BUSY_RUNS} "
            "finished runs of a task."
        )
    elif tasks:
        console.print("No task has so far both mostly waited and been able to run in green threads.")
    if write_command:
        console.print(f"For the settings, run: {write_command}", soft_wrap=True)
    console.print()


def _describe_gain(task: TaskSummary) -> str:
    text = f"{task.name}: about {task.per_core:,}"
    if login := task.facts.login_limit:
        return f"{text}, but without a max_running, concurrency = auto lets {login.limit} connect to {login.host}"
    return text


def print_tasks(found: Deployment, tasks: Sequence[TaskSummary]) -> None:
    console = Console()
    shown = tasks[:MAX_TASKS]
    if tasks:
        console.print(_task_table(shown, console.width), Text(LEGEND, "dim"))
        if len(tasks) > MAX_TASKS:
            console.print(f"These are the {MAX_TASKS} of {len(tasks)} task names with the most runs; --json has more")
        console.print()
    if names := not_examined(found):
        more = f" and {len(names) - MAX_NOT_RUN} more; --json has more" if len(names) > MAX_NOT_RUN else ""
        console.print(f"Not run yet, so not checked for shared state: {', '.join(names[:MAX_NOT_RUN])}{more}", "")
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
    evidence = _shared_state_evidence(task)
    return [task.behavior, task.facts.isolation, f"{task.suits} ({evidence})" if evidence else task.suits]


def _shared_state_evidence(task: TaskSummary) -> str:
    """Say what is known about shared state, if that matters for the isolation that suits the task."""
    runs = task.facts.watched_runs
    if task.facts.shares:
        return "shares state"
    if runs is None:
        return "not checked for shared state" if task.suits == GREEN else ""
    if task.suits == PROCESS:
        return ""
    if not runs:
        return "not checked for shared state"
    if runs < EXAMINED_RUNS and task.facts.in_children:
        return f"being checked for shared state: {runs} of {EXAMINED_RUNS} runs"
    return f"no shared state in {runs:,} runs"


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
