"""The facts about a worker that ``greenworker doctor`` judges."""

from __future__ import annotations

import os
import re
import resource
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from greenworker.adaptive.fixed_limits import FIXED_SHARE, LOCK
from greenworker.app.limits import limits_of
from greenworker.app.send.routes import find_pattern
from greenworker.base.resources import cpu_count
from greenworker.catalog import guard
from greenworker.catalog.integrations import INTEGRATIONS
from greenworker.control.node import Node
from greenworker.green.patching import GREEN_POOLS, blocking_drivers
from greenworker.green.stacks import IMPORTING
from greenworker.integrations.django.release import uses_django
from greenworker.integrations.registry import registry
from greenworker.isolation.placement.blocks import HEAVY, LONG_BLOCK, blocks_heavily
from greenworker.isolation.placement.modes import has_own_isolation, isolation_modes
from greenworker.isolation.placement.task_code import process_use
from greenworker.isolation.placement.verdicts import Cause
from greenworker.scheduling.stats import TaskStats
from greenworker.settings.baseline import baseline_of, has_fixed_concurrency, has_one_slot
from greenworker.settings.ini import CONFIG_VARIABLE
from greenworker.settings.named import AUTO, GREEN, PROCESS
from greenworker.settings.printing import shown_values
from greenworker.settings.secrets import MASK, has_password, mask_url
from greenworker.settings.table import ROWS
from greenworker.settings.worker import WorkerSettings

MAX_TASKS = 500
TAKING_TURNS = 2  # runs at once: one has the lock, and the next gets ready
SECRET_FLAG = re.compile(r"--[\w-]*(password|secret|token|api-key|dsn)")  # a project may add flags of its own


def facts(node: Node) -> dict[str, Any]:
    """Return the facts as JSON-compatible data. Times are in seconds."""
    timeouts = [spec.arguments.get("x-consumer-timeout") for spec in node.consumer.queues.specs]
    return {
        "slots": node.settings.worker.slots.maximum,
        "max_tasks_per_child": node.settings.worker.max_tasks_per_child,
        "file_limit": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        "open_files": len(list(Path("/proc/self/fd").iterdir())),
        "database_connections": _database_connections(node),
        "unshared_databases": _unshared_databases(),
        "blocking_drivers": _blocking_drivers(node.settings.worker.pool),
        "settings_warnings": [list(warning) for warning in node.settings.warnings],
        "integrations": dict(registry.states),
        "version_warnings": list(guard.logged_warnings),
        "consumer_timeout": min((each / 1000 for each in timeouts if isinstance(each, int)), default=None),
        "setup": _setup(node),
        "tasks": _tasks(node),
        "costs": node.costs.report(recent=False)["tasks"],
        "failures": [{**group, "traceback": None} for group in node.history.failures()[:MAX_TASKS]],
    }


def _setup(node: Node) -> dict[str, Any]:
    """Describe how the worker was started. It ``may_grow`` unless its flags ask for what green threads cannot give."""
    worker, baseline = node.settings.worker, baseline_of(node.settings)
    needs_process = has_one_slot(node.settings) or worker.max_tasks_per_child == 1
    is_below_auto = baseline.concurrency * (worker.processes or 1) < WorkerSettings().concurrency
    given = shown_values(node.settings, with_defaults=False)
    default_file = os.environ.get(CONFIG_VARIABLE) or node.app.config_file
    return {
        "arguments": list(mask_arguments(sys.argv[1:])),
        "variables": [row.variable for row in ROWS if row.variable in os.environ],
        "default_files": [str(default_file)] if default_file else [],
        "task_settings": {key: value for key, value in given.items() if key.startswith(("task ", "limit "))},
        "name": node.settings.worker_name,
        "baseline": baseline.concurrency,
        "is_prefork": baseline.is_prefork,
        "is_fixed": has_fixed_concurrency(node.settings) and worker.autoscale is None and is_below_auto,
        "is_thread_safe": node.settings.task.begins_green,
        "may_grow": worker.pool in GREEN_POOLS and not needs_process,
        "processes": worker.processes,
        "cores": cpu_count(),
        "has_limit_store": node.vitals.has_limit_store,
        "prefork_children": baseline.processes,
        "fitting_children": node.worker.info()["pool"]["isolation"]["fitting_children"],
    }


def mask_arguments(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the words of a command line without its secrets."""
    secret_flags = {flag for row in ROWS if row.secret and not row.key.endswith("url") for flag in row.flags}
    for last, word in pairwise(["", *arguments]):
        flag, equals, value = word.partition("=") if word.startswith("--") and "=" in word else (last, "", word)
        if flag in secret_flags or SECRET_FLAG.fullmatch(flag):
            value = MASK
        elif has_password(value):
            value = mask_url(value)
        yield f"{flag}={value}" if equals else value


def _limits(node: Node, name: str) -> dict[str, Any]:
    """Describe the limits that a name has and has met, and how its runs have gone."""
    settings, stats = node.settings, node.scheduler.statistics.by_name.get(name)
    own = limits_of(node.app.tasks[name]).max_running if stats else None
    return {
        "sections": {"task": find_pattern(settings.tasks, name), "limit": find_pattern(settings.limits, name)},
        "max_running": own and {"count": own.count, "has_key": own.key.kind != "task"},
        "met_limit": stats and _met_limit(node, stats),
        "login_limit": stats and _login_limit(node, stats),
        "locks": stats and sorted(stats.task.locks),
        # Both times are 0 if every run has given up.
        "is_mostly_locked": stats and stats.task.fixed_seconds >= FIXED_SHARE * stats.task.seconds,
        "skips_at_lock": stats and stats.task.skips_at_lock,
        "tally": stats and stats.tally.describe(),
    }


def _login_limit(node: Node, stats: TaskStats) -> dict[str, Any] | None:
    """Describe the limit that a mail or SSH server gives a name."""
    server = stats.task.fixed_service
    if server is None or server.fixed_limit is LOCK:
        return None
    return {"cause": server.fixed_limit.cause, "host": server.host, "limit": baseline_of(node.settings).concurrency}


def _met_limit(node: Node, stats: TaskStats) -> dict[str, Any] | None:
    task = stats.task
    if task.limit is None or task.fixed_service is not None:  # max_running would lift the limit for mail and SSH
        return None
    for each in task.services:
        if each.ceiling.learned and not each.refused_account:
            return {"limit": int(each.ceiling.learned / len(each.users)), "reason": f"{each.host} has refused calls"}
    limit, cause, reason = node.scheduler.statistics.policy.explain(task, time.monotonic())
    if task.limit.takes_turns:  # then the baseline is too many as well
        limit = min(limit, TAKING_TURNS)
    # Without failures, "slower" may be a passing state. Refusals do not count, because they have set no ceiling.
    tally = stats.tally.describe()
    has_failed = tally["bad"]["above"] > 0 and tally["bad"]["all"] > tally["refused"]
    return {"limit": limit, "reason": reason} if cause == "slower" and has_failed else None


def _blocking_drivers(pool: str) -> list[str]:
    found = [str(finding) for finding in blocking_drivers(pool)]
    for row in INTEGRATIONS["psycopg2"], INTEGRATIONS["mysql"]:
        if pool in GREEN_POOLS and row.module in sys.modules and registry.is_off(row.name):
            found.append(f"{row.module}: its integration is off, so queries block; give slow ones isolation = process")
    return found


def _unshared_databases() -> dict[str, str]:
    if not uses_django():
        return {}
    from greenworker.integrations.django.touches import session_touchers  # lazy: only Django projects need it

    return session_touchers()


def _database_connections(node: Node) -> int | None:
    """Return how many connections the tasks may open to one of Django's database servers, or None if there is none."""
    worker = node.settings.worker
    databases = sys.modules["django.conf"].settings.DATABASES.values() if uses_django() else ()
    servers = [each for each in databases if not each.get("ENGINE", "dummy").endswith(("sqlite3", "dummy"))]
    if not servers:
        return None
    from greenworker.integrations.django.database_limits import database_limits  # lazy: only Django projects need it

    size = max(1, worker.database_connections // (worker.processes or 1))
    is_explicit = not node.settings.origin("worker", "database_connections").is_default
    limit = database_limits(size, baseline_of(node.settings), is_explicit=is_explicit).usual(size)
    return min(limit, worker.slots.maximum)


def _tasks(node: Node) -> dict[str, dict[str, Any]]:
    """Describe the tasks, starting with those that ran most often."""
    modes, runs, hub = isolation_modes(node.app), node.dispatcher.started, node.loop_watch.snapshot()
    blocks = {block["task"]: block for block in hub["blocks"]}
    children = node.worker.info()["pool"]["isolation"]
    runtimes = node.history.mean_runtimes()
    own = [task for task in node.app.tasks.values() if not task.name.startswith("celery.")]
    may_be_watched = node.settings.celery_pool is not None and set(modes.values()) != {GREEN}
    tasks: dict[str, dict[str, Any]] = {
        task.name: {
            **_limits(node, task.name),
            "acks_late": bool(task.acks_late),
            "time_limit": task.time_limit,
            "isolation": modes[task.name],
            "has_own_isolation": has_own_isolation(node.app, task.name),
            "in_children": task.name in children["tasks"],
            **{key: children["verdicts"].get(task.name, {}).get(key) for key in ("place", "cause", "retry_at")},
            "place_reason": children["verdicts"].get(task.name, {}).get("reason"),
            "reason": children["tasks"].get(task.name),  # to an older doctor, any reason means children
            "uses": process_use(task) if task.name in children["tasks"] else "",
            "hangs_at": children["hangs"].get(task.name),
            "uses_gevent": task.name in children["use_gevent"],
            "cpu_seconds": children["cpu_seconds"].get(task.name),
            "wait_seconds": children["wait_seconds"].get(task.name),
            "typical_run": children["typical_runs"].get(task.name),
            "refreshes": children["refreshes"].get(task.name),
            "child_runs": children["child_runs"].get(task.name),
            "runs": runs.get(task.name, 0),
            "watched_runs": children["watched_runs"].get(task.name, 0) if may_be_watched else None,
            "shares": {
                row["expression"]: row["is_firm"] for row in children["shared_state"] if row["task"] == task.name
            },
            "runtime": runtimes.get(task.name),
            "longest_block": None if hub["lag"] is None else blocks.get(task.name, {}).get("seconds", 0.0),
            "blocked": node.loop_watch.blocks.totals.get(task.name, 0.0),
            "is_async": task.is_coroutine,
            "blocks_at": blocks.get(task.name, {}).get("place"),
        }
        for task in sorted(own, key=lambda task: -runs.get(task.name, 0))[:MAX_TASKS]
    }
    for name, row in tasks.items():
        row["has_long_block"] = (row["longest_block"] or 0) >= LONG_BLOCK
        row["is_short"] = _is_short(row)
        row["outlook"] = children["outlook"].get(name) if row["isolation"] == PROCESS else _green_outlook(row)
    return tasks


def _is_short(task: Mapping[str, Any]) -> bool | None:
    """Return whether a typical run is too short to block heavily, whatever it does, or None if none has succeeded."""
    if task["runtime"] is None:
        return None
    seconds: float = task["runtime"]
    if task["isolation"] == PROCESS and task["cpu_seconds"] is not None:
        seconds = task["cpu_seconds"] + task["wait_seconds"]  # their sum has no wait for a core
    return seconds < HEAVY


def _green_outlook(task: Mapping[str, Any]) -> str | None:
    """Return what ``auto`` would make of a task's blocks, or None if it judges them itself, or they are not known."""
    is_judged_by_auto = task["isolation"] == AUTO and not task["is_async"]
    if is_judged_by_auto or task["longest_block"] is None:
        return None
    may_recur = IMPORTING not in (task["blocks_at"] or "")
    if may_recur and task["has_long_block"]:
        return Cause.BLOCKS.value
    if blocks_heavily(task["blocked"] - task["longest_block"], task["runs"]):
        return Cause.BLOCKS.value
    return Cause.MAY_GAIN.value
