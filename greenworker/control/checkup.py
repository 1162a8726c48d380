"""The facts about a worker that ``greenworker doctor`` judges."""

from __future__ import annotations

import argparse
import os
import re
import resource
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from greenworker.app.limits import limits_of
from greenworker.app.send.routes import find_pattern
from greenworker.base.catalog import guard
from greenworker.base.catalog.integrations import INTEGRATIONS
from greenworker.base.resources import cpu_count
from greenworker.control.diagnosis.facts import ErrorGroup, Limit, MaxRunning, NodeFacts, Setup, Tally, TaskFacts
from greenworker.control.diagnosis.wire import read
from greenworker.control.node import Node
from greenworker.execution.auto_concurrency.fixed_limits import FIXED_SHARE
from greenworker.execution.auto_concurrency.task_state import TaskState
from greenworker.green.patching import GREEN_POOLS, blocking_drivers
from greenworker.green.stacks import IMPORTING
from greenworker.integrations.django.release import uses_django
from greenworker.integrations.registry import registry
from greenworker.settings.baseline import (
    baseline_of,
    has_default_concurrency,
    has_fixed_concurrency,
    has_native_pool,
    may_run_green,
)
from greenworker.settings.ini import CONFIG_FLAGS, CONFIG_VARIABLE
from greenworker.settings.printing import shown_values
from greenworker.settings.secrets import MASK, has_password, mask_url
from greenworker.settings.table import ROW_BY_NAME, ROWS
from greenworker.settings.worker import WorkerSettings

MAX_TASKS = 500
HEAVY = 0.01  # seconds for which an average run blocks the event loop
LONG_BLOCK = 2.0  # seconds; one such block is enough
MIN_RUNS = 10  # a new name counts as having run this often, because a first run also connects and fills caches
TAKING_TURNS = 2  # runs at once: one has the lock, and the next gets ready
SECRET_FLAG = re.compile(r"--[\w-]*(password|secret|token|api-key|dsn)")  # a project may add flags of its own


def facts(node: Node) -> NodeFacts:
    own = [name for name in node.app.tasks if not name.startswith("celery.")]
    timeouts = [spec.arguments.get("x-consumer-timeout") for spec in node.consumer.queues.specs]
    return NodeFacts(
        slots=node.settings.worker.slots.maximum,
        max_tasks_per_child=node.settings.worker.max_tasks_per_child,
        file_limit=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        open_files=len(list(Path("/proc/self/fd").iterdir())),
        database_connections=_database_connections(node),
        unshared_databases=_unshared_databases(),
        blocking_drivers=_blocking_drivers(node.settings.worker.pool),
        held_back_drivers=[name for name in registry.held_back() if name != "sqlite3"],  # its queries always block
        settings_warnings=[list(warning) for warning in node.settings.warnings],
        integrations=dict(registry.states),
        version_warnings=list(guard.logged_warnings),
        consumer_timeout=min((each / 1000 for each in timeouts if isinstance(each, int)), default=None),
        setup=_setup(node),
        task_count=len(own),
        tasks=_tasks(node, own),
        costs=node.costs.report(recent=False)["tasks"],
        failures=[read(ErrorGroup, group) for group in node.history.failures()[:MAX_TASKS]],
    )


def _setup(node: Node) -> Setup:
    """Describe how the worker was started."""
    worker = node.settings.worker
    baseline = baseline_of(node.settings)
    auto_maximum = WorkerSettings().concurrency
    is_below_auto = baseline.concurrency * (worker.processes or 1) < auto_maximum
    given = shown_values(node.settings, with_defaults=False)
    default_file = os.environ.get(CONFIG_VARIABLE) or node.app.config_file
    return Setup(
        arguments=list(mask_arguments(sys.argv[1:])),
        variables=[row.variable for row in ROWS if row.variable in os.environ],
        default_files=[str(default_file)] if default_file else [],
        task_settings={key: value for key, value in given.items() if key.startswith(("task ", "limit ", "host "))},
        name=node.settings.worker_name,
        baseline=baseline.concurrency,
        is_prefork=baseline.is_prefork,
        is_fixed=has_fixed_concurrency(node.settings) and is_below_auto,
        has_autoscale=worker.autoscale is not None,
        is_upper_limit=node.settings.task.begins_green and not has_default_concurrency(node.settings),
        children=worker.children,
        recycles_children=bool(worker.max_tasks_per_child or worker.max_memory_per_child),
        may_grow=may_run_green(node.settings),
        has_threads_pool=has_native_pool(node.settings) and worker.pool == "threads",
        processes=worker.processes,
        cores=cpu_count(),
        has_limit_store=node.vitals.has_limit_store,
        prefork_children=baseline.processes,
        fitting_children=node.vitals.isolation.children().fitting,
    )


def deployment_flags(arguments: Sequence[str]) -> list[str]:
    """Return those of a worker's flags with which another command reaches it, without their secrets."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for flags in ROW_BY_NAME["worker", "app"].flags, ROW_BY_NAME["broker", "url"].flags, CONFIG_FLAGS, ["--workdir"]:
        parser.add_argument(*flags, dest=flags[0], action="append", default=[])
    given = vars(parser.parse_known_args(arguments)[0])
    return list(mask_arguments([word for flag, values in given.items() for value in values for word in (flag, value)]))


def mask_arguments(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the words of a command line without its secrets."""
    # URL flags are left out here, because ``mask_url`` below hides only their secret parts.
    secret_flags = {flag for row in ROWS if row.secret and not row.key.endswith("url") for flag in row.flags}
    for previous, word in pairwise(["", *arguments]):
        if word.startswith("--") and "=" in word:
            flag, equals, value = word.partition("=")
        else:  # The word may be the value of the previous one.
            flag, equals, value = previous, "", word
        if flag in secret_flags or SECRET_FLAG.fullmatch(flag):
            value = MASK
        elif has_password(value):
            value = mask_url(value)
        yield f"{flag}={value}" if equals else value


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


def _database_connections(node: Node) -> int:
    """Return how many connections the tasks may open to one of Django's database servers, or 0 if there is none."""
    worker = node.settings.worker
    databases = sys.modules["django.conf"].settings.DATABASES.values() if uses_django() else ()
    servers = [each for each in databases if not each.get("ENGINE", "dummy").endswith(("sqlite3", "dummy"))]
    if not servers:
        return 0
    from greenworker.integrations.django.database_limits import database_limits  # lazy: only Django projects need it

    size = max(1, worker.database_connections // (worker.processes or 1))
    is_explicit = not node.settings.origin("worker", "database_connections").is_default
    limit = database_limits(size, baseline_of(node.settings), is_explicit=is_explicit).usual(size)
    return min(limit, worker.slots.maximum)


def _tasks(node: Node, names: Sequence[str]) -> dict[str, TaskFacts]:
    """Return the facts of the task names that have run most often, at most MAX_TASKS of them.

    Each begins with what ``Isolation.tasks`` (``worker/isolation``) knows: where the name runs, and what its
    examination has found. This adds its settings, its runs, how it has blocked the event loop, and its limits.
    """
    runs = node.dispatcher.started
    busiest = sorted(names, key=lambda name: -runs.get(name, 0))[:MAX_TASKS]
    placed: Mapping[str, TaskFacts] = node.vitals.isolation.tasks(busiest)
    runtimes = node.history.mean_runtimes()
    hub = node.loop_watch.snapshot()  # each task's longest block; "lag" is None if the pool has no event loop
    blocks = {block["task"]: block for block in hub["blocks"]}
    tasks = {}
    for name in busiest:
        task = node.app.tasks[name]
        block = blocks.get(name, {})
        longest_block = block.get("seconds", 0.0)
        facts = replace(
            placed[name],
            acks_late=bool(task.acks_late),
            time_limit=task.time_limit,
            sections={
                "task": find_pattern(node.settings.tasks, name),
                "limit": find_pattern(node.settings.limits, name),
            },
            runs=runs.get(name, 0),
            runtime=runtimes.get(name),
            longest_block=None if hub["lag"] is None else longest_block,
            has_long_block=longest_block >= LONG_BLOCK,
            blocks_at=block.get("place"),
        )
        blocks_heavily = _blocks_heavily(facts, node.loop_watch.blocks.totals.get(name, 0.0))
        tasks[name] = _with_limits(node, name, replace(facts, is_short=_is_short(facts), blocks_heavily=blocks_heavily))
    return tasks


def _is_short(task: TaskFacts) -> bool | None:
    """Return whether a typical run is too short to block heavily, whatever it does, or None if none has succeeded.

    A task blocks heavily if its average run blocks the event loop for HEAVY seconds or more. A shorter run cannot.
    """
    if task.runtime is None:
        return None
    if task.typical_run is not None:
        # Unlike ``runtime``, this sum leaves out the time for which a child has waited for a core.
        return sum(task.typical_run) < HEAVY
    return task.runtime < HEAVY


def _blocks_heavily(task: TaskFacts, blocked: float) -> bool:
    """Return whether a task belongs in children, given the seconds for which all its runs have ``blocked`` the loop."""
    if not task.longest_block:
        return False
    may_recur = IMPORTING not in (task.blocks_at or "")  # a block during an import happens only once
    if may_recur and task.has_long_block:
        return True
    # The longest block is left out, because that run may only have loaded a library.
    return blocked - task.longest_block >= HEAVY * max(task.runs, MIN_RUNS)


def _with_limits(node: Node, name: str, facts: TaskFacts) -> TaskFacts:
    """Add the limits that a name has and has met, and how its runs have gone."""
    stats = node.scheduler.statistics.by_name.get(name)
    if stats is None:
        return facts
    own = limits_of(node.app.tasks[name]).max_running
    tally = read(Tally, stats.tally.describe())
    # If all runs have given up at the lock, both numbers are 0, and this is true as well.
    is_mostly_locked = stats.task.lock_seconds >= FIXED_SHARE * stats.task.seconds
    return replace(
        facts,
        # A key of the kind "task" means that the limit is for the whole task name, and is not divided by a key.
        max_running=None if own is None else MaxRunning(own.count, has_key=own.key.kind != "task"),
        met_limit=_met_limit(node, stats.task, tally),
        login_limit=_login_limit(node, stats.task),
        locks=sorted(stats.task.locks),
        is_mostly_locked=is_mostly_locked,
        skips_at_lock=stats.task.skips_at_lock,
        tally=tally,
    )


def _login_limit(node: Node, task: TaskState) -> Limit | None:
    """Describe the limit that a mail or SSH server gives a name, or would give it with concurrency = auto."""
    server = task.login_server
    if server is None:
        return None
    return Limit(baseline_of(node.settings).concurrency, cause=server.fixed_limit.cause, host=server.host)


def _met_limit(node: Node, task: TaskState, tally: Tally) -> Limit | None:
    """Return the runs at once above which a name's runs have slowed and failed. Refusals need ``[host PATTERN]``."""
    if task.limit is None:
        return None
    if task.fixed_service is not None:  # For mail and SSH, a max_running would lift the worker's own, lower limit.
        return None
    limit, cause, reason = node.scheduler.statistics.policy.explain(task, time.monotonic())
    if task.limit.takes_turns:  # Its runs end one at a time, so even the baseline concurrency is too many.
        limit = min(limit, TAKING_TURNS)
    # A limit that was lowered only because runs got slower may rise again. So it counts only if runs above the baseline
    # have also failed, and not just by refusals.
    has_failed = tally.bad["above"] > 0 and tally.bad["all"] > tally.refused
    return Limit(limit, reason) if cause == "slower" and has_failed else None
