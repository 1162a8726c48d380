"""Finds tasks that take too long. A hang is a problem if it keeps other tasks from starting, and else a warning."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from greenworker.base.patterns import pattern_for
from greenworker.base.units import MINUTE
from greenworker.control.diagnosis.limit_terms import pause_text
from greenworker.control.diagnosis.model import PROBLEM, UNKNOWN, WARNING, Deployment, Finding, span
from greenworker.control.diagnosis.vitals import LimitWait, LongRun, NodeVitals, Run, TaskVitals

STUCK_AFTER = MINUTE
FIRST_RUN_LIMIT = 5 * MINUTE  # until then, a task that has never succeeded may simply be a long one
USUAL_FACTOR = 2  # times a task's longest recent success
HANGING_FACTOR = 10  # times that success, before a single run is reported even if no task waits for it
MIN_WAIT = 5.0  # seconds; any task waits for a moment
LIMITS = {"pool", "database"}  # what a task can wait for that only a finished run frees
MORE_CPU = "raise the CPU limit, or move other programs off this machine. More tasks at once cannot help"
RAISE_HOST_LIMIT = "wait, or raise the section [host] if the host allows more; greenworker inspect services shows it"


class Shortage(NamedTuple):
    """Something of which a node has none free, the ``tasks`` that share it, and how many wait on the broker."""

    text: str
    tasks: Mapping[str, TaskVitals]
    queued: int = 0


def check_cpu(found: Deployment) -> Iterator[Finding]:
    for name, node in found.vitals.items():
        if node.is_starved:
            text = (
                f"{name} lacks CPU time: it has waited for a core for {node.cpu_wait:.0%} of the last minute. Its "
                "tasks are therefore slow, and their calls may time out"
            )
            yield Finding(WARNING, "cpu", text, MORE_CPU, "starved", name)


def check_stuck(found: Deployment) -> Iterator[Finding]:
    """Report the runs that seem to hang, on each node that has enough CPU time.

    First look for overdue runs that fill all slots, all children or a task's limit while other tasks wait, and report
    at most one such case for each node. Then check the oldest run of each task name that this finding is not about.
    """
    for node_name, node in found.unstarved.items():
        findings = (_check_shortage(found, node_name, shortage) for shortage in _shortages(found, node))
        stuck = next(filter(None, findings), None)
        if stuck is not None:
            yield stuck
        for name in node.tasks:
            if stuck is None or stuck.subject != f"{name} on {node_name}":
                yield from _check_oldest(found, node_name, name)


def _shortages(found: Deployment, node: NodeVitals) -> Iterator[Shortage]:
    """Yield what a node has run out of: slots, children, or the limit of a task name."""
    if node.is_full:
        queued = sum(queue.depth for queue in found.queues if queue.name in node.queues)
        yield Shortage(f"All {node.slots:,} slot(s) are busy", node.tasks, queued)
    if node.waiting_for_child:
        in_children = {name: task for name, task in node.tasks.items() if task.in_children}
        yield Shortage("All child processes are busy", in_children)
    for name, task in node.tasks.items():
        limited = sum(by_task.get(name, 0) for by_task in found.limited.values())
        if limited or task.held_by in LIMITS:
            yield Shortage(f"{name} is at its limit", {name: task}, limited)


def _check_shortage(found: Deployment, node: str, shortage: Shortage) -> Finding | None:
    """Return a finding if tasks wait, none finishes, and most of the running ones are overdue."""
    tasks = shortage.tasks
    held = [task for task in tasks.values() if task.waited >= MIN_WAIT]
    waiting = shortage.queued + sum(sum(task.waiting.values()) for task in held)
    is_moving = any(task.ended_ago is not None and task.ended_ago < STUCK_AFTER for task in tasks.values())
    if is_moving or not waiting:
        return None
    levels = {name: level_of(task, task.typical, found.usual(name)) for name, task in tasks.items() if task.running}
    running = sum(task.running for task in tasks.values())
    # These two count the running tasks by name.
    surely_overdue = {name: tasks[name].running for name in levels if levels[name] == PROBLEM}
    perhaps_overdue = {name: tasks[name].running for name in levels if levels[name] is not None}
    is_certain = sum(surely_overdue.values()) > running / 2
    overdue = surely_overdue if is_certain else perhaps_overdue
    if sum(overdue.values()) <= running / 2:
        return None
    name = max(overdue, key=lambda name: overdue[name])
    task = tasks[name]
    text = (
        f"{shortage.text} on {node}, nothing finishes, and {waiting:,} task(s) wait. {task.running:,} run(s) of "
        f"{name} have lasted {_describe(task.typical, found.usual(name))}"
    )
    command = f"greenworker control terminate_task {shlex.quote(pattern_for(name))}"
    fix = f"add a timeout there, or a time_limit; to stop them now: {command}"
    action = ("stack", task.id, node)
    limit = _host_limit(found.vitals[node], name)
    if task.waits_for == "host" and limit is not None and limit.pause:  # without a pause, the calls ahead may hang
        return Finding(WARNING, "stuck", text + _describe_limit(limit), RAISE_HOST_LIMIT, "busy", f"{name} on {node}")
    if is_certain:
        return Finding(PROBLEM, "stuck", text, fix, "stuck", f"{name} on {node}", action)
    return Finding(UNKNOWN, "stuck", text, f"if that is too long, {fix}", "busy", f"{name} on {node}", action)


def _check_oldest(found: Deployment, node: str, name: str) -> Iterator[Finding]:
    """Warn if a task name's oldest run seems to hang.

    The run must be overdue, which ``level_of`` calls PROBLEM, and have lasted HANGING_FACTOR times its longest recent
    success. The finding is only a warning, because this does not check whether the run keeps other tasks from starting.
    """
    task = found.vitals[node].tasks[name]
    usual = found.usual(name)
    run = task.oldest or task.typical
    if level_of(task, run, usual) != PROBLEM or run.age < HANGING_FACTOR * (usual or 0.0):
        return
    text = f"The oldest of {task.running:,} run(s) of {name} on {node} has lasted {_describe(run, usual)}"
    if run.waits_for == "host":  # It does not hang. The finding has no kind, as the dashboard has tables for limits.
        yield Finding(WARNING, "stuck", text + _describe_limit(_host_limit(found.vitals[node], name)), RAISE_HOST_LIMIT)
        return
    fix = f"add a timeout there, or a time_limit; to stop it now: greenworker control terminate {task.id}"
    if usual is None:
        fix = f"if that is too long, {fix}"
    yield Finding(WARNING, "stuck", text, fix, "hanging", f"{name} on {node}", ("stack", task.id, node))


def _host_limit(node: NodeVitals, name: str) -> LimitWait | None:
    """Return the limit of a host for which a task name's calls wait, if the node names one."""
    return next((wait for wait in node.limits or () if wait.started and name in wait.tasks), None)


def _describe_limit(limit: LimitWait | None) -> str:
    if limit is None:
        return ". It waits for the limit of a host"
    text = f". It waits for the limit of {limit.name}"
    if limit.terms:
        text += f" ({'; '.join(limit.terms)})"
    if limit.pause:
        text += f". {pause_text(limit.pause, limit.pause_reason)}"
    return text


def level_of(task: TaskVitals, run: Run, usual: float | None) -> str | None:
    """Return PROBLEM if a run is overdue, UNKNOWN if it may be, and otherwise None.

    ``usual`` is the seconds of the task's longest recent success, or None if it has had none.
    """
    if usual is not None:
        return PROBLEM if run.age >= max(STUCK_AFTER, USUAL_FACTOR * usual) else None
    if run.age < STUCK_AFTER:
        return None
    may_be_long = run.age < max(FIRST_RUN_LIMIT, task.time_limit) or run.waits_for == "cpu"
    return UNKNOWN if may_be_long else PROBLEM


def _describe(run: Run, usual: float | None) -> str:
    """Say how long a task has run, how long it normally takes, and where it is."""
    normally = "none has succeeded yet" if usual is None else f"normally up to {span(usual)}"
    location = f", at {run.line}" if run.line else ""
    return f"{span(run.age)} ({normally}){location}"


def check_long_runs(found: Deployment) -> Iterator[Finding]:
    """Find late-acked tasks that run for longer than a shutdown waits."""
    runs = [run for node in found.vitals.values() for run in node.long_runs]
    longest = {run.name: run for run in sorted(runs, key=lambda run: run.seconds)}
    return map(describe_long_run, longest.values())


def describe_long_run(run: LongRun) -> Finding:
    text = (
        f"{run.name} has run for {span(run.seconds)}, but a shutdown waits only {span(run.timeout)} for "
        "late-acked tasks, and then requeues them to start over"
    )
    fix = "raise [worker] shutdown_timeout above the longest task, and keep the service's stop timeout 30 s above that"
    return Finding(WARNING, "shutdown", text, fix)
