"""The findings about the workers' settings, and about what their tasks need."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from greenworker.base.catalog.integrations import INTEGRATIONS
from greenworker.base.units import MINUTE, format_duration
from greenworker.control.diagnosis.behavior import TOO_FEW_RUNS
from greenworker.control.diagnosis.facts import NodeFacts
from greenworker.control.diagnosis.model import (
    OK,
    PROBLEM,
    UNKNOWN,
    WARNING,
    Deployment,
    Finding,
    listing,
    span,
    without_passwords,
)
from greenworker.control.diagnosis.tasks import BLOCKS, TaskSummary, summarize_tasks
from greenworker.execution.isolation.modes import ini_lines
from greenworker.green.stacks import IMPORT_ADVICE, IMPORTING
from greenworker.settings.named import PROCESS

CONSUMER_TIMEOUT = 30 * MINUTE  # RabbitMQ's default; it does not tell clients its own
MAX_CONNECTIONS = 100  # PostgreSQL's default; MySQL's is 151
NOTABLE_QUERY_TIME = 1.0  # seconds
FILES_PER_SLOT = 2
FILE_HEADROOM = 1.25  # times the files that are open

# Part of an error message -> the fix
EXHAUSTED = {
    "queuepool limit": "raise SQLAlchemy's pool_size or pool_timeout",
    "couldn't get a connection": "raise the pool's max_size or timeout",
    "connection pool exhausted": "enlarge the pool",
    "too many clients": "lower [worker] database_connections or the pool's size",
    "too many connections": "lower [worker] database_connections, or use a pool that waits for a free connection",
    "too many open files": "raise the open file limit",
}


def check_lost_nodes(found: Deployment) -> Iterator[Finding]:
    """Report the nodes that the others miss. The dashboard knows more: see ``check_processes``."""
    lost = {name: ago for node in found.vitals.values() for name, ago in node.lost_nodes.items()}
    for name in sorted(lost.keys() - found.nodes.keys()):
        text = f"{name} was lost {span(lost[name])} ago: its heartbeats ended, and it has not announced a stop"
        yield Finding(WARNING, "nodes", text, "read its log: it was killed, or cannot reach the broker")


def check_task_controls(found: Deployment) -> Iterator[Finding]:
    """Remind operators of the tasks that they have paused or limited by remote control."""
    for each in found.paused_tasks:
        text = f"Task {each.pattern} is paused; {each.waiting:,} message(s) wait"
        fix = f"greenworker control resume_task {shlex.quote(each.pattern)}"
        yield Finding(WARNING, "tasks", text, fix, "task_paused", each.pattern, ("resume_task", each.pattern))
    for task, count in found.max_running.items():
        text = f"Task {task} has max_running = {count:,}, set by remote control"
        fix = f"after the incident: greenworker control max_running {shlex.quote(task)} 0"
        yield Finding(WARNING, "tasks", text, fix, "task_limited", task, ("unlimit_task", task))


def check_files(found: Deployment) -> Iterator[Finding]:
    low = [
        f"{name} ({node.file_limit:,} for {node.slots:,} slots, {node.open_files:,} in use)"
        for name, node in found.facts.items()
        if node.file_limit < max(FILES_PER_SLOT * node.slots, FILE_HEADROOM * node.open_files)
    ]
    if low:
        text = f"The open file limit is low on {listing(low)}"
        yield Finding(WARNING, "files", text, "raise LimitNOFILE, or ulimit -Hn")


def check_connections(found: Deployment) -> Iterator[Finding]:
    from greenworker.integrations.django.touches import advice_for  # imported lazily: a supervisor does without the App

    nodes = found.facts.values()
    total = sum(node.database_connections for node in nodes)
    if total >= MAX_CONNECTIONS:
        text = f"The workers may open {total:,} connections to Django's database; PostgreSQL's default limit is 100"
        fix = "lower concurrency or [worker] database_connections, use a pool, or raise max_connections"
        yield Finding(WARNING, "connections", text, fix)
    for alias, cause in sorted({pair for node in nodes for pair in node.unshared_databases.items()}):
        text = f"Each task keeps its connection to database {alias!r}, which caps the concurrency, because of {cause}"
        yield Finding(WARNING, "connections", text, advice_for(cause))
    for sign, fix in EXHAUSTED.items():
        if groups := [group for group in found.errors if sign in group.error.lower()]:
            error = without_passwords(groups[0].error.partition("\n")[0])
            text = f"{listing(group.name for group in groups)} failed with: {error}"
            yield Finding(PROBLEM, "connections", text, f"{fix}, or limit the task with max_running")


def check_drivers(found: Deployment) -> Iterator[Finding]:
    for driver in sorted({driver for node in found.facts.values() for driver in node.blocking_drivers}):
        # A worker reports each driver as a sentence of the form "PROBLEM; FIX".
        text, _, fix = driver.partition("; ")
        yield Finding(WARNING, "drivers", text, fix)
    yield from _held_back_drivers([node for node in found.facts.values() if node.held_back_drivers])


def _held_back_drivers(nodes: Sequence[NodeFacts]) -> Iterator[Finding]:
    """Say what --thread-safe would gain in workers whose drivers block as in Celery's pool."""
    if not nodes:
        return
    drivers = listing(sorted({driver for node in nodes for driver in node.held_back_drivers}))
    text = f"No other task runs during a call of {drivers}, as in Celery's pool"
    seconds = sum(costs.get("database", 0.0) for node in nodes for costs in node.costs.values())
    if seconds >= NOTABLE_QUERY_TIME:
        text += f". Queries have taken {seconds:.0f}s so far"
    fix = (
        "--thread-safe lets other tasks run in that time. Add it only if no task counts on running alone between two "
        "calls, as one does that reads a row without a lock and then saves it"
    )
    yield Finding(OK, "drivers", text, fix)


def check_integrations(found: Deployment) -> Iterator[Finding]:
    """List the active and the disabled integrations, and warn of those that do not fit the installed library."""
    from greenworker.integrations.registry import ACTIVE, DECLINED, DISABLED  # imported lazily, as above

    states = sorted({pair for node in found.facts.values() for pair in node.integrations.items()})
    for wanted in ACTIVE, DISABLED:
        if names := [name for name, state in states if state == wanted]:
            yield Finding(OK, "integrations", f"{wanted.capitalize()}: {', '.join(names)}")
    for name, state in states:
        if state == DECLINED and name in INTEGRATIONS:  # a newer worker may have others
            # ``loss`` says what happens without the integration. After a colon, it may say what the user can do.
            loss, _, fix = INTEGRATIONS[name].loss.partition(": ")
            text = f"The {name} integration does not fit the installed library. {loss}"
            yield Finding(WARNING, "integrations", text, fix or f"install {INTEGRATIONS[name].tested}")
    for text in sorted({text for node in found.facts.values() for text in node.version_warnings}):
        yield Finding(WARNING, "integrations", text, "upgrade greenworker, or install an earlier version")


def check_acks(found: Deployment) -> Iterator[Finding]:
    if early := [name for name, task in found.task_facts() if not task.acks_late]:
        text = f"These tasks are acknowledged when they start, and lost if their worker dies: {listing(early)}"
        fix = "set acks_late on those that are safe to run twice, or [task] acks_late = yes"
        yield Finding(WARNING, "acks", text, fix)


def check_blocking(found: Deployment) -> Iterator[Finding]:
    for task in summarize_tasks(found):
        facts = task.facts
        block = f"{facts.longest_block or 0:.1f}s, at {facts.blocks_at}"
        if task.behavior == BLOCKS:
            yield Finding(WARNING, "blocking", f"{task.name} kept other tasks from running for {block}", _unblock(task))
        elif facts.has_long_block and IMPORTING in (facts.blocks_at or ""):
            yield Finding(WARNING, "blocking", f"{task.name} blocked once for {block}", IMPORT_ADVICE)
        elif facts.has_long_block:
            yield Finding(WARNING, "blocking", f"{task.name} has blocked for up to {block}", _rare_block(task))


def _rare_block(task: TaskSummary) -> str:
    if task.behavior == TOO_FEW_RUNS:
        return "that may have been a warm-up, so ask the doctor again after a few more runs"
    return "its usual runs do not. Move a warm-up to the worker's start, or split that work into shorter steps"


def _unblock(task: TaskSummary) -> str:
    if IMPORTING in (task.facts.blocks_at or ""):
        return f"{IMPORT_ADVICE}, and then ask the doctor again"
    return (
        "unless it fills a cache in memory for other tasks, run it in child processes, each of which takes about as "
        f"much memory as the worker:\n{ini_lines(task.name, PROCESS)}"
    )


def check_isolation(found: Deployment) -> Iterator[Finding]:
    """Say whether the children suffice."""
    for name, node in found.facts.items():
        setup = node.setup
        if setup and setup.fitting_children and setup.fitting_children < setup.prefork_children:
            fitting = f"{setup.fitting_children} of the {setup.prefork_children} children of prefork"
            fix = "if tasks wait for a child and the machine has the memory, raise [worker] memory_budget"
            yield Finding(WARNING, "isolation", f"The memory budget of {name} allows {fitting}", fix)
    if any(node.max_tasks_per_child == 1 for node in found.facts.values()):
        text = "With max_tasks_per_child = 1, each run has to import and connect again, so tasks may look CPU-bound"
        fix = "if your tasks can share a child, raise --max-tasks-per-child and ask again"
        yield Finding(UNKNOWN, "isolation", text, fix)


def check_time_limits(found: Deployment) -> Iterator[Finding]:
    long = [
        f"{name} ({format_duration(task.time_limit)})"
        for node in found.facts.values()
        for name, task in node.tasks.items()
        if task.acks_late and task.time_limit and task.time_limit >= (node.consumer_timeout or CONSUMER_TIMEOUT)
    ]
    if long:
        text = f"RabbitMQ redelivers tasks after consumer_timeout (default: 30m); these may run longer: {listing(long)}"
        fix = "raise consumer_timeout in rabbitmq.conf, or x-consumer-timeout in the queue's arguments"
        yield Finding(WARNING, "time limits", text, fix)
