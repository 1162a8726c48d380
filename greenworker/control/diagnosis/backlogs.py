"""Finds queues that fall behind, with the tasks that fill them and the bottleneck."""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from itertools import pairwise, takewhile
from typing import NamedTuple

from greenworker.base.patterns import matches
from greenworker.base.units import MINUTE
from greenworker.control.diagnosis.limit_terms import AT_ITS_RATE, IN_TURNS, LIMIT_SUFFIX, QUOTA
from greenworker.control.diagnosis.limited import LimitedBacklog, limited_backlogs
from greenworker.control.diagnosis.model import (
    MAX_NAMES,
    PROBLEM,
    WARNING,
    Deployment,
    Finding,
    Queue,
    at_least,
    listing,
    span,
)
from greenworker.control.diagnosis.rate_times import BINDING_SHARE, seconds_at_limit
from greenworker.control.diagnosis.stuck import MORE_CPU, level_of
from greenworker.control.diagnosis.vitals import NodeVitals, Point, TaskVitals

MIN_BACKLOG = 100  # tasks; fewer are no finding unless they are late
MIN_PERIOD = MINUTE  # for which a backlog must have lasted
GROWTH_PERIOD = 2 * MINUTE  # in which to look for growth
MIN_GROWTH = 1.05
LONG_WAIT = 5 * MINUTE
LONG_DRAIN = 10 * MINUTE
PATIENT_RUNS = 5  # a queue is late only if its oldest task has waited this many times its slowest task's run time
CPU_BOUND = 0.8  # of one CPU

BY_KEY = "greenworker queues --by-key shows whose they are"

# The bottleneck and its fix, by what a node says that the tasks wait for
BOTTLENECKS = {
    "starved": ("that the worker lacks CPU time", MORE_CPU),
    "stuck": ("that {task} does not finish", "give it a timeout; greenworker inspect stacks shows where it waits"),
    "rate": ("the rate_limit of {task}", "set a higher RATE with: greenworker control rate_limit {quoted} RATE"),
    "host": (
        "the limit of a host that {task} calls",
        "greenworker inspect services shows which; raise its section [host] if the host allows more",
    ),
    "quarantine": (
        "that runs of {task} take turns, because a worker crashed while they ran",
        "the workers' logs name the cause once it is found",
    ),
    "limit_store": ("the limit store, which does not answer", "restore it; the workers' logs have the error"),
    "pool": (
        "the database pool",
        "shorten the transactions, or raise [worker] database_connections or the pool's size. "
        "To let tasks return their connections between queries, see [worker] share_database_connections",
    ),
    "database": ("a row lock or a slow query", "shorten that transaction or query; more workers will not help"),
    "both": (
        "a row lock or a slow query that fills the database pool",
        "shorten that transaction or query. A larger pool helps with slow queries, but not with a lock",
    ),
    "loop": ("the event loop, which uses only one core", "set --processes auto, to run one process on each core"),
    "cpu": ("CPU", "add cores or machines, and use them with --processes or more workers"),
    "children": ("the number of child processes", "raise [worker] children, or add workers"),
    "slots": ("the number of slots", "raise concurrency (-c), or add workers"),
}


class Bottleneck(NamedTuple):
    key: str  # in BOTTLENECKS
    task: str
    line: str | None


def check_backlogs(found: Deployment) -> Iterator[Finding]:
    spent = _behind_quotas(found)
    yield from map(_describe_quota, spent)
    reported = {task for backlog in spent if not backlog.part for task in backlog.tasks}
    for queue in found.queues:
        is_unconsumed = queue.consumers == 0 and queue.depth > 0
        if not (queue.paused or is_unconsumed):  # ``queues`` reports those
            yield from _check_backlog(found, queue, reported)
            yield from _check_parked(found, queue.name, reported)


def _behind_quotas(found: Deployment) -> list[LimitedBacklog]:
    """Return the longest backlog of each limit whose quota is used up. However few they are, its tasks will be late."""
    longest: dict[str, LimitedBacklog] = {}
    for backlog in limited_backlogs(found):
        if backlog.pause_reason == QUOTA and (backlog.seconds or 0.0) > LONG_DRAIN:
            longest.setdefault(backlog.limit, backlog)
    return list(longest.values())


def _describe_quota(backlog: LimitedBacklog) -> Finding:
    seconds = backlog.seconds or 0.0
    needed = at_least(seconds) if backlog.is_lower_bound else f"about {span(seconds)}"
    tasks = listing(backlog.tasks)
    fix = "wait, or raise the quota if the service allows more"
    if backlog.part:
        tasks += " with one key"
        fix += f"; {BY_KEY}"
    limit = f"{backlog.limit} ({'; '.join(backlog.terms)})"
    text = f"{backlog.waiting:,} task(s) of {tasks} wait for the {limit}, and need {needed}. {backlog.note}"
    return Finding(WARNING, "backlog", text, fix, "behind", backlog.limit)


def _check_backlog(found: Deployment, queue: Queue, reported: Set[str]) -> Iterator[Finding]:
    held = found.held_in_workers(queue.name)
    backlog = queue.depth + held.total()
    if not backlog:
        return
    sample = found.samples.get(queue.name)
    tasks = Counter(sample or held)
    history = _history(found, queue)
    drain = _lasting_drain_time(found, queue.name, history, backlog)
    growth = _growth(history, backlog)
    age = age_of(found, queue)
    if growth and (drain is None or drain > MIN_PERIOD):
        kind, state = "growing", f"grows by {growth:,.0f} a minute"
    elif tasks and tasks.keys() <= reported:
        return
    elif drain and drain > LONG_DRAIN and backlog >= MIN_BACKLOG and _lasted(history) >= MIN_PERIOD:
        kind, state = "behind", f"needs {span(drain)} to drain"
    elif _is_late(found, queue.name, tasks, age, backlog):
        kind, state = "late", "is late"
    else:
        return
    text = f"{queue.name} {state}; {backlog + _moved_for_rates(found, queue.name):,} task(s) wait"
    if age >= MIN_PERIOD:
        text += f", the oldest for {at_least(age)}"
    if tasks:
        shares = ", ".join(f"{count / tasks.total():.0%} {name}" for name, count in tasks.most_common(MAX_NAMES))
        is_only_a_part = queue.depth and not sample
        text += f". Workers hold {shares}" if is_only_a_part else f": {shares}"
    cause, fix = _describe_bottleneck(found, queue.name, tasks)
    yield Finding(WARNING, "backlog", text + cause, fix, kind, queue.name)


def _moved_for_rates(found: Deployment, queue: str) -> int:
    """Count the tasks that have left a queue to wait for a rate. The few that workers hold are only the first."""
    in_side_queues = sum(count for limit, count in found.limited.get(queue, {}).items() if limit.endswith(AT_ITS_RATE))
    waits = (wait for node in found.consumers(queue) for wait in node.limits or () if wait.queue == queue)
    return in_side_queues + sum(wait.parked for wait in waits)


def _lasted(history: Sequence[Point]) -> float:
    """Return the seconds for which a backlog has been notable."""
    notable = takewhile(lambda point: point.backlog >= MIN_BACKLOG, history)
    return max((point.ago for point in notable), default=0.0)


def _lasting_drain_time(found: Deployment, queue: str, history: Sequence[Point], backlog: int) -> float | None:
    """Return the seconds that a backlog needs at the rate since it began, or None if there is no rate."""
    period = min(max(_lasted(history), MIN_PERIOD), LONG_WAIT)
    taken = _taken(found, queue, period)
    return backlog / taken * period if taken else None


def _is_late(found: Deployment, queue: str, tasks: Mapping[str, int], age: float, backlog: int) -> bool:
    """Return whether the oldest task has waited too long, given its ``age`` and how long the queue's tasks run.

    A small backlog does not count if more tasks than that have started during this wait, because it will soon be gone.
    """
    run_times = [found.usual(name) or task.age for name in tasks for task in found.task_vitals(name)]
    if age <= max(LONG_WAIT, PATIENT_RUNS * max(run_times, default=0.0)):
        return False
    is_nearly_done = backlog < min(MIN_BACKLOG, _taken(found, queue, age) or 0.0)
    return not is_nearly_done


def _check_parked(found: Deployment, queue: str, reported: Set[str]) -> Iterator[Finding]:
    """Check the tasks that have left ``queue`` to wait for a limit or for their key's turn."""
    by_name: dict[str, Counter[str]] = defaultdict(Counter)  # a task name or a pattern -> its limits -> parked tasks
    for limit, count in found.limited.get(queue, {}).items():
        name = LIMIT_SUFFIX.sub("", limit)
        if count and name not in reported:
            by_name[name][limit] = count
    # The names that only wait for their turns are judged together. Alone, one may happen to have no task running.
    in_turns: Counter[str] = Counter()
    for name, limits in by_name.items():
        count = limits.total()
        delay = max(found.rate_delays.get(queue, {}).get(limit, 0.0) for limit in limits)
        if delay <= LONG_DRAIN and all(IN_TURNS in limit for limit in limits):
            in_turns[name] = count
            continue
        drain = max(delay, _parked_drain_time(found, queue, {name: count}))
        if count >= MIN_BACKLOG and drain > LONG_DRAIN:
            cause, fix = _describe_parked_bottleneck(found, queue, name, limits, delay=delay, drain=drain)
            text = f"{count:,} task(s) of {name} need about {span(drain)}{cause}"
            yield Finding(WARNING, "backlog", text, f"{fix}; {BY_KEY}", "behind", f"{name} in {queue}")
    drain = _parked_drain_time(found, queue, in_turns)
    if in_turns.total() >= MIN_BACKLOG and drain > LONG_DRAIN:
        cause, fix = _describe_bottleneck(found, queue, in_turns)
        text = f"{in_turns.total():,} task(s) of {listing(in_turns)} take turns, and need up to {span(drain)}{cause}"
        yield Finding(WARNING, "backlog", text, f"{fix}; {BY_KEY}", "behind", f"turns in {queue}")


def _describe_parked_bottleneck(
    found: Deployment, queue: str, name: str, limits: Counter[str], *, delay: float, drain: float
) -> tuple[str, str]:
    """Like ``_describe_bottleneck``. The tasks need ``drain`` seconds, and a rate per key accounts for ``delay``.

    Tasks also stay in the side queue of a limit while it has room, if no worker has a slot for them.
    """
    rates = {
        node_name: [wait]
        for node_name, node in found.vitals.items()
        for wait in node.limits or ()
        if wait.is_task_rate and name in wait.tasks and queue in node.queues
    }
    if rates:
        delay = max(delay, seconds_at_limit(limits.total(), rates))
    fix = f"raise max_running or the rate of {name}"
    if delay >= BINDING_SHARE * drain or not found.lacks_slots(queue):
        return ". The bottleneck is their limit", fix
    if rates and all(limit.endswith(AT_ITS_RATE) for limit in limits):
        return _describe_bottleneck(found, queue, {name: limits.total()})
    return ". They have a limit, and all slots are busy", f"raise concurrency (-c) or add workers, or else {fix}"


def _parked_drain_time(found: Deployment, queue: str, parked: Mapping[str, int]) -> float:
    """Estimate the seconds until a queue's parked tasks have all run. Return 0 if it is unknown.

    ``parked`` maps a task name or a pattern to its number of parked tasks. ``work`` is the seconds that they would take
    one after another. Each node's ``usual`` is its longest recent success, so the smallest overstates a run least.
    """
    reported = [item for node in found.vitals.values() for item in node.tasks.items()]
    work = 0.0
    running = 0
    is_rate_limited = False
    for pattern, count in parked.items():
        tasks = [task for name, task in reported if matches(name, pattern)]
        work += count * min((task.usual for task in tasks if task.usual), default=0.0)
        running += sum(task.running for task in tasks)
        is_rate_limited |= any(task.held_by == "rate" for task in tasks)
    # The runs in progress show how many the limit allows at once. With a rate limit, or with nothing running, go by how
    # many tasks the whole queue has started in the last minute.
    if running and not is_rate_limited:
        return work / running
    taken = _taken(found, queue, MIN_PERIOD)
    return sum(parked.values()) / taken * MIN_PERIOD if taken else 0.0


def age_of(found: Deployment, queue: Queue) -> float:
    """Return the seconds for which a queue's oldest task has waited at least, or 0 if that is not known.

    Celery's messages have no timestamp, so the queue's history has to tell. If 500 tasks waited ten minutes ago, and
    only 300 have started since, the oldest has waited for at least ten minutes.
    """
    ages = [queue.oldest_age]
    if queue.depth or found.held_in_workers(queue.name):
        for point in _history(found, queue):
            taken = _taken(found, queue.name, point.ago)
            if taken is not None and point.backlog > taken:
                ages.append(point.ago)
    return max(ages)


def _history(found: Deployment, queue: Queue) -> Sequence[Point]:
    """Return the longest history of a queue since it was last empty.

    The supervisor's is used only if no node has one, because the nodes measure at more regular times.
    """
    records = [node.queues[queue.name] for node in found.consumers(queue.name)] or [queue.history]
    return max((list(takewhile(lambda point: point.backlog, points)) for points in records), key=len)


def _taken(found: Deployment, queue: str, period: float) -> float | None:
    """Return how many of a queue's tasks have started in ``period`` seconds, or None if a node does not say."""
    reporting = found.consumers(queue)
    consumers = sum(queue in queues for queues in found.nodes.values())
    if not found.nodes or consumers > len(reporting):
        return None
    total = 0.0
    for node in reporting:
        points = node.queues[queue]
        if not points or points[-1].ago < MIN_PERIOD / 2:
            return None
        start = next((point for point in points if point.ago >= period), None)
        if start is None:  # The node is younger than the period. Assume that its predecessor worked as fast.
            total += points[-1].taken * period / points[-1].ago
        else:
            total += start.taken
    return total


def _growth(history: Sequence[Point], backlog: int) -> float:
    """Return by how many tasks a backlog grows each minute. Return 0 unless it has grown steadily, and still does."""
    points = [point for point in reversed(history) if point.ago <= GROWTH_PERIOD]  # oldest first
    if len(points) < 4 or points[0].ago - points[-1].ago < 0.9 * MIN_PERIOD:
        return 0.0
    first, last = points[0], points[-1]
    thirds = [first, points[len(points) // 3], points[len(points) * 2 // 3], last]
    is_steady = all(earlier.backlog < later.backlog for earlier, later in pairwise(thirds))
    goes_on = backlog > thirds[2].backlog
    is_notable = last.backlog >= MIN_GROWTH * first.backlog + MIN_BACKLOG
    if not (is_steady and goes_on and is_notable):
        return 0.0
    return (last.backlog - first.backlog) / (first.ago - last.ago) * MINUTE


def _describe_bottleneck(found: Deployment, queue: str, tasks: Mapping[str, int]) -> tuple[str, str]:
    """Return a sentence about what most nodes say keeps the queue's tasks from starting, and the fix."""
    votes = Counter(filter(None, (_bottleneck(found, node, queue, tasks) for node in found.consumers(queue))))
    if not votes:
        return "", "add workers; greenworker inspect stacks shows what the running tasks wait for"
    key, task, line = max(votes, key=lambda each: votes[each])
    cause, fix = (text.format(task=task, quoted=shlex.quote(task)) for text in BOTTLENECKS[key])
    if line and key in {"pool", "database", "both"}:
        cause += f", in {task} at {line}"
    return f". The bottleneck is {cause}", fix


def _bottleneck(found: Deployment, node: NodeVitals, queue: str, sample: Mapping[str, int]) -> Bottleneck | None:
    tasks = node.tasks
    if not tasks:
        return None
    name = max(tasks, key=lambda name: (tasks[name].waiting.get(queue, 0), sample.get(name, 0)))
    for wait in node.limits or ():
        if wait.holds and wait.pause and wait.queue == queue and name in wait.tasks:  # then a free slot would not help
            return Bottleneck("rate" if wait.is_task_rate else "host", name, None)
    if node.is_full:  # the tasks in the slots matter, whatever waits
        name = max(tasks, key=lambda name: tasks[name].running)
    key = _bottleneck_key(node, tasks[name], found.usual(name))
    return None if key is None else Bottleneck(key, name, tasks[name].line)


def _bottleneck_key(node: NodeVitals, task: TaskVitals, usual: float | None) -> str | None:
    """Return the first key of BOTTLENECKS that applies. A cause comes before its effects, such as full slots."""
    signs = {task.held_by, task.waits_for}
    is_loop_busy = node.cpu >= CPU_BOUND and not task.in_children
    applies = {
        "rate": "rate" in signs,
        "host": "host" in signs,
        "starved": node.is_starved,
        "stuck": level_of(task, task.typical, usual) == PROBLEM,
        "loop": is_loop_busy and node.spare_cpus > 0,
        "cpu": is_loop_busy or "cpu" in signs,
        "both": signs == {"pool", "database"},
        "pool": "pool" in signs,
        "database": "database" in signs,
        "slots": node.is_full or "slots" in signs,  # one may just have become free
        "children": task.in_children and node.waiting_for_child > 0,
        **{key: key in signs for key in ("quarantine", "limit_store")},
    }
    return next((key for key in applies if applies[key]), None)
