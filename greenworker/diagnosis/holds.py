"""Words the *holds*: the backlogs that wait because the worker is cautious, and not for a setting or a service.

Rule: the log, the doctor and the dashboard show this one finding. Its advice lifts the hold, and names the risk.
``control/holds`` finds them.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from greenworker.base.units import MIB
from greenworker.diagnosis.model import WARNING, Deployment, Finding, section_for
from greenworker.diagnosis.vitals import Hold
from greenworker.settings.baseline import MAX_PREFORK_CONCURRENCY

HELD = "held"  # a kind of finding
# The advice proposes these numbers. It cannot know what a service takes, so it makes that a condition.
USUAL_CALLS = 100
MAX_CALLS = 1_000  # the largest min_concurrency
CHILDREN_FACTOR = 4
LOGINS = {"mail": 20, "ssh": 8}  # OpenSSH refuses more than 10 at once by default


class Advice(NamedTuple):
    why: str
    lift: str
    risk: str


def check_holds(found: Deployment) -> Iterator[Finding]:
    by_cause = defaultdict(list)
    for node in found.unstarved.values():
        for hold in node.holds:
            if hold.cause in ADVISERS:  # a newer worker may have others
                by_cause[hold.task, hold.cause].append(hold)
    yield from map(describe_hold, by_cause.values())


def describe_hold(holds: Sequence[Hold]) -> Finding:
    """Return the finding for the nodes that hold one task name for one cause.

    A hold's tasks are ``waiting`` in its worker, or still ``queued`` on the broker.
    """
    hold = max(holds, key=lambda each: each.waiting + each.queued)
    task = hold.task
    running = sum(each.running for each in holds)
    if any(each.queued for each in holds):
        # All nodes see the same messages on the broker, so only one node's count is used. Those may have any task name.
        count = f"{hold.waiting + hold.queued:,} task(s) wait in the queue {hold.queue}"
    else:
        count = f"{sum(each.waiting for each in holds):,} task(s) of {task} wait"
    advice = ADVISERS[hold.cause](hold)
    text = f"{count}, and only {running:,} run(s) of {task} are in progress, because {advice.why}"
    return Finding(WARNING, HELD, text, f"{advice.lift}\nThe risk: {advice.risk}", HELD, task)


def _examination(hold: Hold) -> Advice:
    calls = _calls(hold)
    restart = "restart the worker with:\n--thread-safe"
    # Unless the user has fixed the concurrency, also advise a higher one, so that ``calls`` runs can start at once.
    if not hold.is_fixed and hold.baseline < calls:
        restart = f"{_restart_with(calls)}\n--thread-safe {_concurrency_flag(hold, calls)}"
    return Advice(
        "the worker keeps a task in child processes until it has checked that its runs share no data "
        f"({hold.examined_runs} runs checked; it takes five, or two long ones)",
        f"wait for that check. Or, if your tasks are thread-safe, {restart}",
        "a task that keeps a run's data in a global mixes up its runs until the worker notices, which can take several "
        "backlogs. The flags apply to all of the worker's tasks, also to those that send mail",
    )


def _children(hold: Hold) -> Advice:
    """Advise more children: CHILDREN_FACTOR times those in use, but no more than a fixed concurrency has slots.

    ``--min-concurrency`` normally adds children. ``--children`` is needed if a fixed concurrency or ``[worker]
    children`` overrides that, or if the number is so large that the worker would take it to be meant for green threads.
    """
    running = max(1, hold.running) * hold.processes
    children = CHILDREN_FACTOR * running
    if hold.is_fixed:
        children = min(children, hold.baseline)
    flag = _minimum_flag(hold, children)
    if hold.is_fixed or hold.has_children_limit or children > MAX_PREFORK_CONCURRENCY:
        flag = f"--children {children}"
    lift = f"if your service takes {children} calls at once, allow more child processes with:\n{flag}"
    if hold.shares_state:
        lift += "\nTo let the task run in green threads instead, remove the shared state that greenworker doctor names."
    return Advice(
        f"each needs a child process ({hold.reason})", lift, "each child takes as much memory as one of Celery's"
    )


def _growth(hold: Hold) -> Advice:
    """Advise on a task whose automatic limit on runs at once is still growing: wait, or set a higher minimum."""
    calls = _calls(hold)
    return Advice(
        "the worker does not know how many your service takes, and allows one more for each run that succeeds",
        f"wait for that number to grow. Or {_restart_with(calls)}\n{_minimum_flag(hold, calls)}",
        "a service that takes fewer refuses calls. The number also applies to tasks that run in child processes, and "
        "each child takes as much memory as one of Celery's",
    )


def _logins(hold: Hold) -> Advice:
    logins = max(LOGINS[hold.cause], 2 * hold.running * hold.processes)
    section = section_for("limit", hold.task)
    lift = f"add this to the worker's INI file (-C), and restart it:\n[{section}]\nmax_running = {logins}"
    scope = "The limits of several task names add up"
    if not hold.has_limit_store:  # which max_running needs
        lift = f"restart the worker with:\n{_minimum_flag(hold, logins)}"
        scope = "The number also applies to other tasks, which may each take a child process"
    return Advice(
        f"the worker does not test how many connections {hold.host} accepts, which would lose work",
        f"if that server accepts {logins} connections at once from each worker, {lift}",
        f"if it accepts fewer, the runs that it refuses fail, unless the task retries them. {scope}",
    )


def _lock(hold: Hold) -> Advice:
    return Advice(
        "they spend most of their time under one Redis lock, for which other runs would only wait",
        "shorten the work under the lock, or give each customer a lock of its own. To start more runs anyway, restart "
        f"the worker with a fixed concurrency:\n-c {max(2, hold.baseline)}",
        "runs that wait for the lock may give up, and -c then limits all of the worker's tasks",
    )


def _connections(hold: Hold) -> Advice:
    connections = 2 * hold.database_connections
    return Advice(
        "all the database connections that the worker allows itself are in use",
        f"if the database has room for {connections} connections of this worker, restart the worker with:\n"
        f"--worker-database-connections {connections}\nIf DATABASES configures a pool, raise its size instead. "
        "If the log says that the database has refused a connection, it has no room.",
        "a database that is full refuses your web processes too",
    )


def _memory(hold: Hold) -> Advice:
    budget = math.ceil(hold.memory_budget / MIB)
    return Advice(
        f"more would not fit into the worker's memory budget of {budget:,} MiB",
        f"if the machine can spare {2 * budget:,} MiB, restart the worker with:\n"
        f"--worker-memory-budget {2 * budget}MiB",
        "if memory runs out, the kernel kills the worker with its running tasks",
    )


def _calls(hold: Hold) -> int:
    return min(MAX_CALLS, max(USUAL_CALLS, 2 * hold.running * hold.processes))


def _restart_with(calls: int) -> str:
    return f"restart the worker like this, with as many calls as your service takes at once in place of {calls}:"


def _concurrency_flag(hold: Hold, calls: int) -> str:
    """Return ``-c``, or the minimum if the worker is a named one or already has a ``min_concurrency``."""
    return _minimum_flag(hold, calls) if hold.has_minimum or hold.worker else f"-c {calls}"


def _minimum_flag(hold: Hold, count: int) -> str:
    if hold.worker:  # the flag would not say which named worker it is for
        return f"min_concurrency = {count} in [worker {hold.worker}]"
    return f"--min-concurrency {count}"


ADVISERS: dict[str, Callable[[Hold], Advice]] = {
    "examination": _examination,
    "children": _children,
    "growth": _growth,
    "mail": _logins,
    "ssh": _logins,
    "lock": _lock,
    "connections": _connections,
    "memory": _memory,
}
