"""Finds queues that nobody consumes or that fall behind, with the tasks that fill them and the bottleneck."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, takewhile

from greenworker.base.patterns import matches
from greenworker.base.units import MINUTE
from greenworker.diagnosis.model import MAX_NAMES, PROBLEM, WARNING, Deployment, Finding, Row, listing, span
from greenworker.diagnosis.stuck import level_of

MIN_BACKLOG = 100  # tasks; fewer are no finding unless they are late
MIN_PERIOD, GROWTH_PERIOD = MINUTE, 2 * MINUTE  # for which a backlog must have lasted, and in which to look for growth
MIN_GROWTH = 1.05
LONG_WAIT, LONG_DRAIN = 5 * MINUTE, 10 * MINUTE
PATIENT_RUNS = 5  # a task is not late before this many of its queue's could have run in a row
CPU_BOUND = 0.8  # of one CPU
NO_CONSUMER = "no_consumer"  # a kind of finding

# What the side queues of timed limits and of ``fair`` add to a task's name
IN_TURNS = " in turns"
LIMIT_SUFFIX = re.compile(rf"({IN_TURNS})? per (task|(header|argument) \S+)$")
BY_KEY = "greenworker queues --by-key shows whose they are"

History = Sequence[Sequence[float]]  # seconds ago and a depth, latest first

# The bottleneck and its fix, by what a node says that the tasks wait for
BOTTLENECKS = {
    "stuck": ("that {task} does not finish", "give it a timeout; greenworker inspect stacks shows where it waits"),
    "rate": ("the rate_limit of {task}", "set a higher RATE with: greenworker control rate_limit {quoted} RATE"),
    "limit": ("the concurrency limit of {task}", "greenworker inspect concurrency says what has set it"),
    "memory": (
        "the memory budget, which has no room for more of {task}",
        "raise [worker] memory_budget, or add workers",
    ),
    "quarantine": (
        "that runs of {task} take turns, because a worker crashed while they ran",
        "the workers' logs name the cause once it is found",
    ),
    "limit_store": ("the limit store, which does not answer", "restore it; the workers' logs have the error"),
    "pool": (
        "the database pool",
        "shorten the transactions, or raise [worker] database_connections or the pool's size. "
        "If the tasks run raw SQL, see [worker] share_database_connections",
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


def check_queues(found: Deployment) -> Iterator[Finding]:
    for queue in found.queues:
        name, waiting = queue["name"], f"; {queue['depth']:,} task(s) wait" if queue["depth"] else ""
        if queue["paused"]:
            text, fix = f"{name} is paused{waiting}", f"greenworker control resume {name}"
            yield Finding(WARNING, "queues", text, fix, "paused", name, ("resume", name))
        elif queue["consumers"] == 0 and waiting:
            fix = f"start a worker with -Q {name}, or correct the route"
            yield Finding(PROBLEM, "queues", f"No worker consumes {name}{waiting}", fix, NO_CONSUMER, name)
        else:
            yield from _check_backlog(found, queue)
            yield from _check_limits(found, name)
        if queue["dead"]:
            text, fix = f"{name} has {queue['dead']:,} dead letter(s)", f"greenworker dead list -Q {name}"
            yield Finding(WARNING, "queues", text, fix, "dead", name, ("dead", name))
    known = {queue["name"] for queue in found.queues}  # which may be more recent
    yield from check_other_queues([name for name in found.other_queues if name not in known])


def check_other_queues(names: Sequence[str]) -> Iterator[Finding]:
    if names:
        text = f"Tasks wait in {listing(names)}, which the app does not declare and no known worker consumes"
        fix = "unless they are another project's, start a worker for them with -Q, or correct the sender's queue"
        yield Finding(WARNING, "queues", text, fix, "unknown_queue")


def _check_backlog(found: Deployment, queue: Row) -> Iterator[Finding]:
    name, held = queue["name"], _held(found, queue["name"])
    backlog, history = (queue["depth"] or 0) + held.total(), _history(found, queue)
    if not backlog:
        return
    lasted = max((ago for ago, _ in takewhile(lambda point: point[1] >= MIN_BACKLOG, history)), default=0.0)
    period = min(max(lasted, MIN_PERIOD), LONG_WAIT)
    taken, growth, age = _taken(found, name, period), _growth(history, backlog), age_of(found, queue) or 0.0
    drain = backlog / taken * period if taken else None
    tasks = Counter(found.samples.get(name) or held)
    longest = max((found.usual(key) or task["age"] for key in tasks for task in found.task(key)), default=0.0)
    is_nearly_done = backlog < min(MIN_BACKLOG, _taken(found, name, age) or 0.0)
    if growth and (drain is None or drain > MIN_PERIOD):
        kind, state = "growing", f"grows by {growth:,.0f} a minute"
    elif drain and lasted >= MIN_PERIOD and backlog >= MIN_BACKLOG and drain > LONG_DRAIN:
        kind, state = "behind", f"needs {span(drain)} to drain"
    elif age > max(LONG_WAIT, PATIENT_RUNS * longest) and not is_nearly_done:
        kind, state = "late", "is late"
    else:
        return
    text = f"{name} {state}; {backlog:,} task(s) wait" + (f", the oldest for {span(age)}" if age >= MIN_PERIOD else "")
    if tasks:
        text += ": " if found.samples.get(name) or not queue["depth"] else ". Workers hold "
        text += ", ".join(f"{count / tasks.total():.0%} {key}" for key, count in tasks.most_common(MAX_NAMES))
    cause, fix = _bottleneck(found, name, tasks)
    yield Finding(WARNING, "backlog", text + cause, fix, kind, name)


def _check_limits(found: Deployment, queue: str) -> Iterator[Finding]:
    """Check the tasks that have left ``queue`` to wait for a limit or for their key's turn."""
    by_name: dict[str, Counter[str]] = {}  # a task name or a shared pattern -> its limits -> parked tasks
    for limit, count in found.limited.get(queue, {}).items():
        if count:
            by_name.setdefault(LIMIT_SUFFIX.sub("", limit), Counter())[limit] = count
    in_turns: Counter[str] = Counter()
    for name, limits in by_name.items():
        count = limits.total()
        delay = max(found.rate_delays.get(queue, {}).get(limit, 0.0) for limit in limits)
        if delay <= LONG_DRAIN and all(IN_TURNS in limit for limit in limits):
            in_turns[name] = count
            continue
        drain = max(delay, _drain_time(found, queue, {name: count}))
        if count >= MIN_BACKLOG and drain > LONG_DRAIN:
            text = f"{count:,} task(s) of {name} need about {span(drain)}. The bottleneck is their limit"
            fix = f"raise max_running or the rate of {name}; {BY_KEY}"
            yield Finding(WARNING, "backlog", text, fix, "behind", f"{name} in {queue}")
    yield from _check_turns(found, queue, in_turns)


def _check_turns(found: Deployment, queue: str, parked: Counter[str]) -> Iterator[Finding]:
    """Check the task names that take turns together, since at any moment some of them have no run."""
    drain = _drain_time(found, queue, parked)
    if parked.total() >= MIN_BACKLOG and drain > LONG_DRAIN:
        cause, fix = _bottleneck(found, queue, parked)
        text = f"{parked.total():,} task(s) of {listing(parked)} take turns, and need up to {span(drain)}{cause}"
        yield Finding(WARNING, "backlog", text, f"{fix}; {BY_KEY}", "behind", f"turns in {queue}")


def _drain_time(found: Deployment, queue: str, parked: Mapping[str, int]) -> float:
    """Estimate the seconds that these tasks need, which are counted by name or pattern. Return 0 if it is unknown."""
    reported = [item for node in found.vitals.values() for item in node["tasks"].items()]
    work = 0.0
    running = 0
    is_rate_limited = False
    for pattern, count in parked.items():
        tasks = [task for name, task in reported if matches(name, pattern)]
        work += count * min((task["usual"] for task in tasks if task["usual"]), default=0.0)
        running += sum(task["running"] for task in tasks)
        is_rate_limited |= any(task["held_by"] == "rate" for task in tasks)
    if running and not is_rate_limited:
        return work / running
    taken = _taken(found, queue, MIN_PERIOD)
    return sum(parked.values()) / taken * MIN_PERIOD if taken else 0.0


def age_of(found: Deployment, queue: Row) -> float | None:
    """Return the seconds for which a queue's oldest task has waited, at least.

    Celery's messages have no timestamp. But if more waited at some time than have started since, one still does.
    """
    name, ages = queue["name"], [queue["oldest_age"] or 0.0]
    if queue["depth"] or _held(found, name):
        for ago, depth in _history(found, queue):
            if (taken := _taken(found, name, ago)) is not None and depth > taken:
                ages.append(ago)
    return max(ages) or None


def _consumers(found: Deployment, queue: str) -> list[Row]:
    return [node for node in found.vitals.values() if queue in node["queues"]]


def _held(found: Deployment, queue: str) -> Counter[str]:
    """Count by name the queue's tasks that wait in workers."""
    held: Counter[str] = Counter()
    for node in _consumers(found, queue):
        held.update({name: task["waiting"][queue] for name, task in node["tasks"].items() if queue in task["waiting"]})
    return held


def _history(found: Deployment, queue: Row) -> History:
    """Return the longest record of a queue's present backlog. The nodes' are taken at more regular times."""
    records = [[point[:2] for point in node["queues"][queue["name"]]] for node in _consumers(found, queue["name"])]
    unbroken = [list(takewhile(lambda point: point[1], each)) for each in records or [queue.get("history", ())]]
    return max(unbroken, key=len)


def _taken(found: Deployment, queue: str, period: float) -> float | None:
    """Return how many of a queue's tasks have started in ``period`` seconds, or None if a node does not say."""
    if not found.nodes or sum(queue in queues for queues in found.nodes.values()) > len(_consumers(found, queue)):
        return None
    total = 0.0
    for node in _consumers(found, queue):
        points = node["queues"][queue]
        if not points or points[-1][0] < MIN_PERIOD / 2:
            return None
        # Before its start, the node that it has replaced probably worked as fast.
        ago, _, taken = next((point for point in points if point[0] >= period), points[-1])
        total += taken if ago >= period else taken * period / ago
    return total


def _growth(history: History, backlog: int) -> float:
    """Return the growth a minute, or 0 unless it has been steady and goes on."""
    points = [point for point in history if point[0] <= GROWTH_PERIOD]
    if len(points) < 4 or points[-1][0] - points[0][0] < 0.9 * MIN_PERIOD:
        return 0.0
    last, *_, first = steps = [points[(len(points) - 1) * step // 3] for step in range(4)]
    is_steady = all(later[1] > earlier[1] for later, earlier in pairwise(steps)) and backlog > steps[1][1]
    if not is_steady or last[1] < MIN_GROWTH * first[1] + MIN_BACKLOG:
        return 0.0
    return (last[1] - first[1]) / (first[0] - last[0]) * MINUTE


def _bottleneck(found: Deployment, queue: str, tasks: Mapping[str, int]) -> tuple[str, str]:
    """Return a sentence about what most nodes say keeps the queue's tasks from starting, and the fix."""
    causes = Counter(filter(None, (_cause(found, node, queue, tasks) for node in _consumers(found, queue))))
    if not causes:
        return "", "add workers; greenworker inspect stacks shows what the running tasks wait for"
    key, task, line = causes.most_common(1)[0][0]
    cause, fix = (text.format(task=task, quoted=shlex.quote(task)) for text in BOTTLENECKS[key])
    return f". The bottleneck is {cause}" + (
        f", in {task} at {line}" if line and key in {"pool", "database", "both"} else ""
    ), fix


def _cause(found: Deployment, node: Row, queue: str, sample: Mapping[str, int]) -> tuple[str, str, str] | None:
    tasks, is_full = node["tasks"], node["busy"] >= node["slots"]
    if not tasks:
        return None
    if is_full:  # the tasks in the slots matter, whatever waits
        name = max(tasks, key=lambda key: tasks[key]["running"])
    else:
        name = max(tasks, key=lambda key: (tasks[key]["waiting"].get(queue, 0), sample.get(key, 0)))
    task = tasks[name]
    signs = {task["held_by"], task["waits_for"]}
    is_loop_busy = node["cpu"] >= CPU_BOUND and not task["in_children"]
    holds = {
        "rate": "rate" in signs,
        "stuck": level_of(task, found.usual(name)) == PROBLEM,
        "loop": is_loop_busy and node.get("spare_cpus"),  # older nodes do not say
        "cpu": "cpu" in signs or is_loop_busy,
        "both": signs == {"pool", "database"},
        "pool": "pool" in signs,
        "database": "database" in signs,
        "slots": is_full or "slots" in signs,  # one may just have become free
        "children": task["in_children"] and node["waiting_for_child"],
        "limit": "limit" in signs,
        "memory": "memory" in signs,
        "quarantine": "quarantine" in signs,
        "limit_store": "limit_store" in signs,
    }
    return next(((key, name, task["line"]) for key, applies in holds.items() if applies), None)
