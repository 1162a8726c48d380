"""Finds tasks that hang and keep others from starting."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice

from greenworker.base.units import MINUTE
from greenworker.diagnosis.model import PROBLEM, UNKNOWN, Deployment, Finding, Row, span

STUCK_AFTER = MINUTE
FIRST_RUN_LIMIT = 5 * MINUTE  # until then, a task that has never succeeded may simply be a long one
USUAL_FACTOR = 2  # times a task's longest recent success
MIN_WAIT = 5.0  # seconds; any task waits for a moment


def check_stuck(found: Deployment) -> Iterator[Finding]:
    """Check each node's slots, then its children, and then each name that is at a limit. Report the first."""
    for name, node in found.vitals.items():
        findings = (_check(found, name, *exhausted) for exhausted in _exhausted(found, node))
        yield from islice(filter(None, findings), 1)


def _exhausted(found: Deployment, node: Row) -> Iterator[tuple[str, Mapping[str, Row], int]]:
    """Yield each thing of which a node has none free, the tasks that share it, and how many wait on the broker."""
    tasks = node["tasks"]
    if node["busy"] >= node["slots"]:
        queued = sum(queue["depth"] or 0 for queue in found.queues if queue["name"] in node["queues"])
        yield f"All {node['slots']:,} slot(s) are busy", tasks, queued
    if node["waiting_for_child"]:
        yield "All child processes are busy", {name: task for name, task in tasks.items() if task["in_children"]}, 0
    for name, task in tasks.items():
        limited = sum(each.get(name, 0) for each in found.limited.values())
        if limited or task["held_by"] not in {None, "rate"}:
            yield f"{name} is at its limit", {name: task}, limited


def _check(found: Deployment, node: str, state: str, tasks: Mapping[str, Row], queued: int) -> Finding | None:
    waiting = queued + sum(sum(task["waiting"].values()) for task in tasks.values() if task["waited"] >= MIN_WAIT)
    if not waiting or any(task["ended_ago"] is not None and task["ended_ago"] < STUCK_AFTER for task in tasks.values()):
        return None
    levels = {name: level_of(task, found.usual(name)) for name, task in tasks.items() if task["running"]}
    for level, counted in (PROBLEM, {PROBLEM}), (UNKNOWN, {PROBLEM, UNKNOWN}):
        overdue = {name: tasks[name]["running"] for name in levels if levels[name] in counted}
        if 2 * sum(overdue.values()) > sum(task["running"] for task in tasks.values()):
            name = max(overdue, key=overdue.__getitem__)
            task, usual = tasks[name], found.usual(name)
            normally = "none has succeeded yet" if usual is None else f"normally up to {span(usual)}"
            text = (
                f"{state} on {node}, nothing finishes, and {waiting:,} task(s) wait. {task['running']:,} of {name} "
                f"have run for {span(task['age'])} ({normally})" + (f", at {task['line']}" if task["line"] else "")
            )
            fix = f"add a timeout there, or a time_limit; to stop them now: greenworker control terminate_task {name}"
            kind, fix = ("stuck", fix) if level == PROBLEM else ("busy", f"if that is too long, {fix}")
            return Finding(level, "stuck", text, fix, kind, f"{name} on {node}", ("stack", task["id"], node))
    return None


def level_of(task: Row, usual: float | None) -> str | None:
    """Return PROBLEM if a name's running tasks are overdue, UNKNOWN if they may be, and otherwise None."""
    if task["age"] < max(STUCK_AFTER, USUAL_FACTOR * (usual or 0.0)):
        return None
    may_be_long = task["age"] < max(FIRST_RUN_LIMIT, task["time_limit"] or 0.0) or task["waits_for"] == "cpu"
    return UNKNOWN if usual is None and may_be_long else PROBLEM
