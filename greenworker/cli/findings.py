"""The checks of a deployment's configuration, which ``greenworker doctor`` adds to ``diagnosis``. They do no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from greenworker.app.remote.survey import Survey
from greenworker.base.units import MINUTE, format_duration
from greenworker.broker.health import ServerHealth, StrayQueue
from greenworker.broker.postgresql import schema
from greenworker.catalog.integrations import INTEGRATIONS
from greenworker.diagnosis.errors import NO_EVICTION
from greenworker.diagnosis.model import MAX_NAMES, OK, PROBLEM, UNKNOWN, WARNING, Finding, listing, section_for
from greenworker.diagnosis.queues import NO_CONSUMER
from greenworker.green.stacks import IMPORT_ADVICE, IMPORTING
from greenworker.integrations.django.touches import advice_for
from greenworker.integrations.registry import ACTIVE, DECLINED, DISABLED
from greenworker.isolation.placement.verdicts import UNDECIDED, Cause
from greenworker.settings.named import AUTO, GREEN, PROCESS

Facts = Mapping[str, Mapping[str, Any]]  # node -> its reply to ``checkup``

MAX_SKEW = 2.0  # seconds
CONSUMER_TIMEOUT = 30 * MINUTE  # RabbitMQ's default; it does not tell clients its own
MAX_CONNECTIONS = 100  # PostgreSQL's default; MySQL's is 151
FILES_PER_SLOT = 2
NOTABLE_BLOCK = 0.1  # seconds; it only chooses a word in the table

# Part of an error message -> the fix
_EXHAUSTED = {
    "queuepool limit": "raise SQLAlchemy's pool_size or pool_timeout",
    "couldn't get a connection": "raise the pool's max_size or timeout",
    "connection pool exhausted": "enlarge the pool",
    "too many clients": "lower [worker] database_connections or the pool's size",
    "too many connections": "lower [worker] database_connections, or use a pool that waits for a free connection",
    "too many open files": "raise the open file limit",
}
# The cause of a verdict -> the behavior that it shows, and the isolation that suits that
_BEHAVIORS: dict[str, tuple[str, str]] = {
    **dict.fromkeys((Cause.COMPUTES, Cause.SATURATES), ("computes", AUTO)),
    **dict.fromkeys((Cause.BLOCKS, Cause.WAITS_IN_C), ("blocks", AUTO)),
    **dict.fromkeys((Cause.FORK, Cause.TERMINAL), ("starts processes", PROCESS)),
    Cause.FAILS: ("fails when green", AUTO),
    Cause.SHARING_ERROR: ("fails when green", PROCESS),
    Cause.NEEDS_PROCESS: ("cannot run green", PROCESS),
    Cause.SHARES: ("shares state", AUTO),  # unless the finding is firm
    Cause.LEAKS: ("keeps memory", PROCESS),
}


def check_server(role: str, url: str, health: ServerHealth) -> Iterator[Finding]:
    """Check the broker or the result backend, as ``role`` says."""
    yield Finding(OK, role, f"{health.product} {health.version or '(version unknown)'} at {url}")
    if health.product == "PostgreSQL":  # which has no alarms
        yield _check_schema(health.schema_revision or 0)
        if health.old_snapshot is None:
            yield Finding(OK, "vacuum", f"No old transaction keeps dead rows in the {role}")
    elif health.alarms is None:
        yield Finding(UNKNOWN, "alarms", f"The {role} does not tell whether it is short of memory or disk space")
    elif not health.alarms:
        yield Finding(OK, "alarms", f"The {role} has no memory or disk alarm")
    if health.product in {"Redis", "Valkey"}:
        yield from _check_eviction(role, health)


def _check_schema(revision: int) -> Finding:
    if not revision:
        return Finding(UNKNOWN, "schema", "There is no schema yet. The first worker or sender creates it")
    if revision < schema.REVISION:
        text = f"The schema has revision {revision} of {schema.REVISION}, and lacks the latest fixes"
        return Finding(WARNING, "schema", text, schema.upgrade_advice(revision))
    return Finding(OK, "schema", f"The schema has revision {revision}")


def _check_eviction(role: str, health: ServerHealth) -> Iterator[Finding]:
    policy = health.eviction_policy
    if policy is None:
        yield Finding(UNKNOWN, "eviction", f"The {role} does not tell its maxmemory-policy; it should be noeviction")
    elif policy == "noeviction" or health.memory_limit_bytes == 0:
        yield Finding(OK, "eviction", f"The {role} does not evict keys")
    else:
        loses_tasks = role == "broker" and policy.startswith("allkeys")
        text = f"When its memory is full, the {role} deletes {'whole queues' if loses_tasks else 'results and locks'}"
        yield Finding(PROBLEM if loses_tasks else WARNING, "eviction", f"{text} ({policy})", NO_EVICTION)


def check_consumers(found: Survey) -> Iterator[Finding]:
    """Check who consumes the queues. This replaces the findings of kind NO_CONSUMER, one for each queue."""
    yield from _check_unconsumed(found)
    for queue in found.queues:
        if queue.depth and not found.broker.has_broadcasts:
            text = f"{queue.depth:,} task(s) wait in {queue.name}, and this broker does not tell who consumes it"
            yield Finding(UNKNOWN, "queues", text, "if that number does not fall, ask the workers' /readyz")
    if consumed := [queue.name for queue in found.queues if queue.consumers]:
        yield Finding(OK, "queues", f"Workers consume {listing(consumed)}")


def _check_unconsumed(found: Survey) -> Iterator[Finding]:
    waiting = [queue.name for queue in found.queues if queue.unconsumed]
    empty = [queue.name for queue in found.queues if queue.consumers == 0 and not (queue.depth or queue.paused)]
    count = sum(queue.depth or 0 for queue in found.queues if queue.unconsumed)
    # The workers may only be too busy to reply. During an alarm, a count of consumers is the broker's own.
    if not found.nodes and not found.broker.alarms:
        if waiting:
            yield Finding(UNKNOWN, "queues", f"{count:,} task(s) wait in {listing(waiting)}, with no known consumer")
        return
    if waiting:
        text = f"No worker consumes {listing(waiting)}; {count:,} task(s) wait"
        yield Finding(PROBLEM, "queues", text, _consume_advice(waiting), NO_CONSUMER, ",".join(waiting))
    if empty:
        advice = f"if anything is sent there, {_consume_advice(empty)}"
        yield Finding(WARNING, "queues", f"No worker consumes {listing(empty)}", advice)


def _consume_advice(queues: Sequence[str]) -> str:
    if len(queues) > MAX_NAMES:
        return "start workers for them with -Q, or correct the routes; greenworker queues lists them"
    return f"start a worker with -Q {','.join(queues)}, or correct the route"


def check_strays(strays: Iterable[StrayQueue]) -> Iterator[Finding]:
    for each in strays:
        where = f"database {each.database} of this Redis" + (
            f", under the key prefix {each.prefix!r}" if each.prefix else ""
        )
        text = f"{each.depth:,} task(s) wait in a queue {each.name} in {where}, where no worker is"
        fix = "give producers and workers the same broker URL and global_keyprefix; a worker started there runs these"
        yield Finding(WARNING, "queues", text, fix, "stray", each.name)


def check_clocks(found: Survey) -> Iterator[Finding]:
    offsets = {"the broker": found.broker.clock_offset} | {name: n.clock_offset for name, n in found.nodes.items()}
    known = {name: offset for name, offset in offsets.items() if offset is not None}
    skewed = [f"{name} ({offset:+.0f}s)" for name, offset in known.items() if abs(offset) > MAX_SKEW]
    if skewed:
        text = f"Clocks differ from this machine's, so ETAs and expiry times are off: {listing(skewed)}"
        yield Finding(WARNING, "clocks", text, "synchronize the machines with NTP")
    elif known:
        yield Finding(OK, "clocks", f"The clocks agree within {format_duration(MAX_SKEW)}")


def check_workers(facts: Facts, broker: ServerHealth) -> Iterator[Finding]:
    """Check the facts that greenworker's nodes have reported."""
    checks = {
        "files": (_check_files, "The open file limits suit the concurrency"),
        "connections": (_check_connections, "No task has run out of connections lately"),
        "drivers": (_check_drivers, "No driver that is known to block is loaded"),
        "integrations": (_check_integrations, "No worker reports an active integration"),
        "acks": (_check_acks, "All tasks are acknowledged after they have run"),
        "blocking": (_check_blocking, "No task with isolation = green has blocked the others"),
        "isolation": (_check_isolation, "No task with isolation = auto has proved unsuitable for green threads"),
    }
    if broker.product == "RabbitMQ":
        checks["time limits"] = (
            _check_time_limits,
            "No time limit exceeds consumer_timeout (30m unless a queue sets it)",
        )
    for name, (check, all_clear) in checks.items() if facts else ():
        yield from [Finding(level, name, text, fix) for level, text, fix in check(facts)] or [
            Finding(OK, name, all_clear)
        ]


Issues = Iterator[tuple[str, str, str]]  # level, text, fix


def _tasks(facts: Facts) -> Iterator[tuple[str, Mapping[str, Any]]]:
    return (pair for node in facts.values() for pair in node["tasks"].items())


def _check_files(facts: Facts) -> Issues:
    low = [
        f"{name} ({node['file_limit']:,} for {node['slots']:,} slots, {node['open_files']:,} in use)"
        for name, node in facts.items()
        if node["file_limit"] < max(FILES_PER_SLOT * node["slots"], 1.25 * node["open_files"])
    ]
    if low:
        yield WARNING, f"The open file limit is low on {listing(low)}", "raise LimitNOFILE, or ulimit -Hn"


def _check_connections(facts: Facts) -> Issues:
    total = sum(node["database_connections"] or 0 for node in facts.values())
    if total >= MAX_CONNECTIONS:
        text = f"The workers may open {total:,} connections to Django's database; PostgreSQL's default limit is 100"
        yield WARNING, text, "lower concurrency or [worker] database_connections, use a pool, or raise max_connections"
    unshared = {pair for node in facts.values() for pair in node.get("unshared_databases", {}).items()}
    for alias, cause in sorted(unshared):
        text = f"Each task keeps its connection to database {alias!r}, which caps the concurrency, because of {cause}"
        yield WARNING, text, advice_for(cause)
    failures = [group for node in facts.values() for group in node["failures"]]
    for sign, fix in _EXHAUSTED.items():
        if groups := [group for group in failures if sign in (group["error"] or "").lower()]:
            error = groups[0]["error"].partition("\n")[0]
            text = f"{listing(group['name'] for group in groups)} failed with: {error}"
            yield PROBLEM, text, f"{fix}, or limit the task with max_running"


def _check_drivers(facts: Facts) -> Issues:
    for driver in sorted({driver for node in facts.values() for driver in node["blocking_drivers"]}):
        text, _, fix = driver.partition("; ")
        yield WARNING, text, fix


def _check_integrations(facts: Facts) -> Issues:
    states = sorted({pair for node in facts.values() for pair in node.get("integrations", {}).items()})
    for wanted in ACTIVE, DISABLED:
        if names := [name for name, state in states if state == wanted]:
            yield OK, f"{wanted.capitalize()}: {', '.join(names)}", ""
    for name, state in states:
        if state == DECLINED and name in INTEGRATIONS:  # a newer worker may have others
            loss, _, fix = INTEGRATIONS[name].loss.partition(": ")
            text = f"The {name} integration does not fit the installed library. {loss}"
            yield WARNING, text, fix or f"install {INTEGRATIONS[name].tested}"
    for text in sorted({text for node in facts.values() for text in node.get("version_warnings", ())}):
        yield WARNING, text, "upgrade greenworker, or install an earlier version"


def _check_acks(facts: Facts) -> Issues:
    if early := [name for name, task in _tasks(facts) if not task["acks_late"]]:
        text = f"These tasks are acknowledged when they start, and lost if their worker dies: {listing(early)}"
        yield WARNING, text, "set acks_late on those that are safe to run twice, or [task] acks_late = yes"


def _check_blocking(facts: Facts) -> Issues:
    for name, task in task_profiles(facts).items():
        if task["behavior"] == "blocks" and task["isolation"] == GREEN:
            text = f"{name} kept other tasks from running for {task['longest_block']:.1f}s, at {task['blocks_at']}"
            isolation = AUTO if task["suits"] == UNKNOWN else task["suits"]
            fix = f"set isolation = {isolation} in its options or in [{section_for('task', name)}]"
            fix += (
                ", unless it fills a cache in memory for other tasks. A child takes about as much memory as the worker"
            )
            if task.get("refreshes"):
                fix = f"{task['refreshes']}, so keep it in the worker, and split its work into shorter steps"
            yield WARNING, text, fix
        elif IMPORTING in (task.get("blocks_at") or "") and task.get("has_long_block"):
            text = f"{name} blocked once for {task['longest_block']:.1f}s, at {task['blocks_at']}"
            yield WARNING, text, IMPORT_ADVICE


def _check_isolation(facts: Facts) -> Issues:
    yield from _check_hangs(facts)
    yield from _check_moved(facts)
    for name, node in facts.items():
        setup = node.get("setup", {})  # 0.8.0 has none
        if (fitting := setup.get("fitting_children")) and fitting < setup["prefork_children"]:
            text = (
                f"The memory budget of {name} allows {fitting} of the {setup['prefork_children']} children of prefork"
            )
            yield (
                WARNING,
                text,
                "if tasks wait for a child and the machine has the memory, raise [worker] memory_budget",
            )
    if any(node.get("max_tasks_per_child") == 1 for node in facts.values()):
        text = "With max_tasks_per_child = 1, each run has to import and connect again, so tasks may look CPU-bound"
        yield UNKNOWN, text, "if your tasks can share a child, raise --max-tasks-per-child and ask again"


def _check_hangs(facts: Facts) -> Issues:
    for name, task in task_profiles(facts).items():
        if task.get("hangs_at") and not task.get("uses_gevent"):
            text = f"A run of {name} has hung in the worker, at {task['hangs_at']}"
            section = section_for("task", name)
            fix = f"add a time_limit; if its runs share a client, set isolation = process in [{section}]"
            yield WARNING, text, fix


def _check_moved(facts: Facts) -> Issues:
    by_cause: dict[str | None, dict[str, str]] = defaultdict(dict)
    moved = {name: task for name, task in _tasks(facts) if _has_moved(task)}
    for name, task in moved.items():
        by_cause[task.get("cause")][name] = task.get("reason", "")
    for reasons in by_cause.values():
        if len(reasons) > MAX_NAMES:
            yield OK, f"{listing(reasons)} run in child processes; greenworker inspect isolation says why", ""
        else:
            yield from ((OK, f"{name} runs in child processes: {reasons[name]}", "") for name in sorted(reasons))


def _has_moved(task: Mapping[str, Any]) -> bool:
    """A new or rare name is in children without having moved. Up to 0.8.0 there are no such names, and no causes."""
    return bool(task["isolation"] == AUTO and task["in_children"] and task.get("cause") not in UNDECIDED)


def _check_time_limits(facts: Facts) -> Issues:
    long = [
        f"{name} ({format_duration(task['time_limit'])})"
        for node in facts.values()
        for name, task in node["tasks"].items()
        if task["acks_late"] and (task["time_limit"] or 0) >= (node["consumer_timeout"] or CONSUMER_TIMEOUT)
    ]
    if long:
        text = f"RabbitMQ redelivers tasks after consumer_timeout (default: 30m); these may run longer: {listing(long)}"
        yield WARNING, text, "raise consumer_timeout in rabbitmq.conf, or x-consumer-timeout in the queue's arguments"


def task_profiles(facts: Facts) -> dict[str, dict[str, Any]]:
    """Return how each task that has run behaves, and the isolation that suits it."""
    by_name = defaultdict(list)
    for name, task in _tasks(facts):
        if task["runs"]:
            by_name[name].append(task)
    profiles = {name: _profile(on_nodes) for name, on_nodes in by_name.items()}
    return dict(sorted(profiles.items(), key=lambda pair: -pair[1]["runs"]))


def not_run(facts: Facts) -> list[str]:
    """Return the task names that would be watched for shared state, but have run on no node."""
    names = {name for name, task in _tasks(facts) if task.get("watched_runs") is not None}
    return sorted(names - {name for name, task in _tasks(facts) if task["runs"]})


def known_to_share(facts: Facts) -> dict[str, str]:
    """Return the evidence on each task that needs ``isolation = process``. It may be from before the workers' start."""
    found = {}
    for name, task in _tasks(facts):
        if task["isolation"] == PROCESS and task["has_own_isolation"]:
            continue
        if any(task["shares"].values()) or (task["shares"] and task["isolation"] == PROCESS):
            found[name] = listing(task["shares"])
        elif task["cause"] in {Cause.SHARES, Cause.SHARING_ERROR}:
            found[name] = listing(task["shares"]) or task["place_reason"]
    return found


def may_run_green(task: Mapping[str, Any]) -> bool:
    """Return whether neither the worker's evidence nor the task's own setting keeps it in children."""
    if task["suits"] == PROCESS or task["shares"] or task["behavior"] == "blocks":
        return False
    if task.get("cause") == Cause.LARGE:
        return False
    return not (task.get("has_own_isolation") if task["isolation"] == PROCESS else _has_moved(task))


def _profile(on_nodes: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    worst = max(on_nodes, key=lambda task: _severity(task, on_nodes))
    watched = [each["watched_runs"] for each in on_nodes if each.get("watched_runs") is not None]
    task = {
        **worst,
        **(_process_behavior(worst) or _behavior(worst)),
        "runs": sum(each["runs"] for each in on_nodes),
        "watched_runs": sum(watched) if watched else None,
        "shares": dict(sorted(pair for each in on_nodes for pair in each.get("shares", {}).items())),
    }
    return {**task, "suits": _safe_isolation(task)}


def _safe_isolation(task: Mapping[str, Any]) -> str:
    """Correct the isolation that suits a task's behavior by what is known about its shared state."""
    if task["suits"] == PROCESS or any(task["shares"].values()):
        return PROCESS
    if task["isolation"] == AUTO:  # with green, the worker could no longer move it
        return AUTO
    if task["shares"] or task.get(
        "refreshes"
    ):  # it may refresh a value for the other tasks, and then has to stay with them
        return PROCESS if task["isolation"] == PROCESS else UNKNOWN
    is_unwatched = task["isolation"] == PROCESS and task["watched_runs"] == 0
    return UNKNOWN if is_unwatched else str(task["suits"])


def _severity(task: Mapping[str, Any], on_nodes: Sequence[Mapping[str, Any]]) -> tuple[float, ...]:
    """Rank a node's report by the harm that it has seen, and then by how many runs have had its isolation."""
    longest = task["longest_block"] or 0
    is_harmful = bool(task.get("uses")) or task.get("outlook") == Cause.BLOCKS
    runs_alike = sum(each["runs"] for each in on_nodes if each["isolation"] == task["isolation"])
    return bool(task.get("hangs_at")), _has_moved(task), is_harmful, runs_alike, longest, task["runs"]


def _process_behavior(task: Mapping[str, Any]) -> dict[str, str]:
    if task.get("uses_gevent"):
        return {"behavior": "uses gevent", "suits": GREEN}
    if task.get("cause") in _BEHAVIORS:
        behavior, suits = _BEHAVIORS[task["cause"]]
        return {"behavior": behavior, "suits": suits}
    if task.get("hangs_at"):
        return {"behavior": "has hung", "suits": PROCESS}
    return {"behavior": "starts processes", "suits": PROCESS} if task.get("uses") else {}


def _behavior(task: Mapping[str, Any]) -> dict[str, str]:
    if task["isolation"] == AUTO and task["in_children"]:  # a few first runs, which also import, would mislead
        return {"behavior": "runs in children", "suits": AUTO}
    if not _is_measured(task):
        return {"behavior": "not measured", "suits": task["isolation"]}
    if task["isolation"] == PROCESS:
        return _behavior_in_child(task)
    return _behavior_in_worker(task)


def _is_measured(task: Mapping[str, Any]) -> bool:
    """Up to 0.9.0, workers report no ``outlook``, which is what ``auto`` would make of a name that it cannot move."""
    has_outlook = task.get("outlook") is not None
    if task["isolation"] == PROCESS:
        return has_outlook and task["runtime"] is not None
    if task["longest_block"] is None:  # blocks are measured on the event loop
        return False
    is_judged_by_auto = task["isolation"] == AUTO and not task.get("is_async")
    return bool(has_outlook or is_judged_by_auto or not task["longest_block"])


def _behavior_in_worker(task: Mapping[str, Any]) -> dict[str, str]:
    if task.get("outlook") == Cause.BLOCKS:
        return {"behavior": "blocks", "suits": PROCESS if task.get("is_async") else AUTO}
    if task["longest_block"] >= NOTABLE_BLOCK:
        return {"behavior": "rarely blocks", "suits": GREEN}
    if task.get("is_short") is None:
        return {"behavior": "has not blocked", "suits": GREEN}
    return {"behavior": "short" if task["is_short"] else "mostly waits", "suits": GREEN}


def _behavior_in_child(task: Mapping[str, Any]) -> dict[str, str]:
    """A wait in C code looks like any other here, and shows as a block once the task is green."""
    if task["outlook"] == Cause.NEW:
        return {"behavior": "too few runs", "suits": UNKNOWN}
    if task["outlook"] == Cause.COMPUTES:
        return {"behavior": "CPU-bound", "suits": PROCESS}
    return {"behavior": "short" if task["is_short"] else "mostly waits", "suits": AUTO}
