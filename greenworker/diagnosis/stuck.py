"""Finds tasks that hang. That is a problem if they keep others from starting, and otherwise a warning."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping

from greenworker.base.patterns import pattern_for
from greenworker.base.units import MINUTE
from greenworker.diagnosis.model import PROBLEM, UNKNOWN, WARNING, Deployment, Finding, Row, span

STUCK_AFTER = MINUTE
FIRST_RUN_LIMIT = 5 * MINUTE  # until then, a task that has never succeeded may simply be a long one
USUAL_FACTOR = 2  # times a task's longest recent success
HANGING_FACTOR = 10  # the same, for a single run that keeps nothing from starting
MIN_WAIT = 5.0  # seconds; any task waits for a moment


def check_stuck(found: Deployment) -> Iterator[Finding]:
    """Check each node's slots, then its children, and then each name that is at a limit. Report the first.

    Then check the oldest run of each other name.
    """
    for name, node in found.vitals.items():
        findings = (_check(found, name, *exhausted) for exhausted in _exhausted(found, node))
        stuck = next(filter(None, findings), None)
        if stuck is not None:
            yield stuck
        for task_name, task in node["tasks"].items():
            if stuck is None or stuck.subject != f"{task_name} on {name}":
                yield from _check_oldest(found, name, task_name, task)


def _check_oldest(found: Deployment, node: str, name: str, task: Row) -> Iterator[Finding]:
    run = {**task, **(task.get("oldest") or {})}  # older workers only describe the median run
    usual = found.usual(name)
    if level_of(run, usual) != PROBLEM or run["age"] < HANGING_FACTOR * (usual or 0.0):
        return
    text = f"The oldest of {run['running']:,} run(s) of {name} on {node} has lasted {_describe(run, usual)}"
    fix = f"add a timeout there, or a time_limit; to stop it now: greenworker control terminate {run['id']}"
    if usual is None:
        fix = f"if that is too long, {fix}"
    yield Finding(WARNING, "stuck", text, fix, "hanging", f"{name} on {node}", ("stack", run["id"], node))


def _describe(task: Row, usual: float | None) -> str:
    """Say how long a task has run, how long it normally takes, and where it is."""
    normally = "none has succeeded yet" if usual is None else f"normally up to {span(usual)}"
    location = f", at {task['line']}" if task["line"] else ""
    return f"{span(task['age'])} ({normally}){location}"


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
        if limited or task["held_by"] in {"limit", "memory", "pool", "database"}:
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
            text = (
                f"{state} on {node}, nothing finishes, and {waiting:,} task(s) wait. {task['running']:,} run(s) of "
                f"{name} have lasted {_describe(task, usual)}"
            )
            quoted = shlex.quote(pattern_for(name))
            fix = f"add a timeout there, or a time_limit; to stop them now: greenworker control terminate_task {quoted}"
            kind, fix = ("stuck", fix) if level == PROBLEM else ("busy", f"if that is too long, {fix}")
            return Finding(level, "stuck", text, fix, kind, f"{name} on {node}", ("stack", task["id"], node))
    return None


def level_of(task: Row, usual: float | None) -> str | None:
    """Return PROBLEM if a name's running tasks are overdue, UNKNOWN if they may be, and otherwise None."""
    if task["age"] < max(STUCK_AFTER, USUAL_FACTOR * (usual or 0.0)):
        return None
    may_be_long = task["age"] < max(FIRST_RUN_LIMIT, task["time_limit"] or 0.0) or task["waits_for"] == "cpu"
    return UNKNOWN if usual is None and may_be_long else PROBLEM
