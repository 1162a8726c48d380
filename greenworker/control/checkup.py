"""The facts about a worker that ``greenworker doctor`` judges."""

from __future__ import annotations

import argparse
import os
import re
import resource
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from greenworker.base.catalog import guard
from greenworker.base.catalog.integrations import INTEGRATIONS
from greenworker.base.resources import cpu_count
from greenworker.control.diagnosis.behavior import COMPUTES, SHORT_RUN, WAITS, behavior_of
from greenworker.control.diagnosis.costs import CostSummary, summarize_costs
from greenworker.control.diagnosis.facts import ErrorGroup, NodeFacts, Setup, Tally, TaskFacts
from greenworker.control.diagnosis.wire import read
from greenworker.control.node import Node
from greenworker.execution.run_times import RunTimes, TypicalRun
from greenworker.green.patching import GREEN_POOLS, blocking_drivers
from greenworker.integrations.django.release import uses_django
from greenworker.integrations.registry import registry
from greenworker.settings.baseline import (
    baseline_of,
    has_django_concurrency,
    has_native_pool,
    may_run_green,
)
from greenworker.settings.ini import CONFIG_FLAGS, CONFIG_VARIABLE
from greenworker.settings.printing import shown_values
from greenworker.settings.secrets import MASK, has_password, mask_url
from greenworker.settings.table import ROW_BY_NAME, ROWS

MAX_TASKS = 500
NOTABLE_WAIT = 0.2  # of a run, for one call under [host PATTERN]
# Times a run's own wait for a core, for which an overloaded machine also keeps it waiting for a local server. With
# results of 10 MB and Redis, that was measured as 1.3 to 2.2.
LOAD_WAITS = 2.5
MAX_LOAD_WAIT = 1.0  # seconds; a run that waits longer is taken to wait for something else
LONG_BLOCK = 2.0  # seconds; one such block is enough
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
    given = shown_values(node.settings, with_defaults=False)
    default_file = os.environ.get(CONFIG_VARIABLE) or node.app.config_file
    return Setup(
        arguments=list(mask_arguments(sys.argv[1:])),
        variables=[row.variable for row in ROWS if row.variable in os.environ],
        default_files=[str(default_file)] if default_file else [],
        task_settings={key: value for key, value in given.items() if key.startswith(("task ", "host "))},
        name=node.settings.worker_name,
        baseline=worker.slots.maximum,
        is_prefork=baseline.is_prefork,
        has_django_concurrency=has_django_concurrency(node.settings),
        has_unshared_sessions=_has_unshared_sessions(node),
        has_been_full=node.vitals.holds.has_been_full,
        has_autoscale=worker.autoscale is not None,
        children_follow_slots=node.vitals.isolation.children_follow_slots,
        recycles_children=bool(worker.max_tasks_per_child or worker.max_memory_per_child),
        may_grow=may_run_green(node.settings),
        has_threads_pool=has_native_pool(node.settings) and worker.pool == "threads",
        processes=worker.processes,
        cores=cpu_count(),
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


def _has_unshared_sessions(node: Node) -> bool:
    """Return whether nobody has decided if tasks may share the connections to one of Django's database servers."""
    is_undecided = node.settings.origin("worker", "share_database_connections").is_default
    return is_undecided and _database_connections(node) > 0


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

    Each begins with what ``measured_tasks`` knows. This adds its settings, its runs, and its longest block.
    """
    runs = node.dispatcher.started
    busiest = sorted(names, key=lambda name: -runs.get(name, 0))[:MAX_TASKS]
    measured = measured_tasks(node, busiest)
    runtimes = node.history.mean_runtimes()
    hub = node.loop_watch.snapshot()  # each task's longest block; "lag" is None if the pool has no event loop
    blocks = {block["task"]: block for block in hub["blocks"]}
    tasks = {}
    for name in busiest:
        task = node.app.tasks[name]
        block = blocks.get(name, {})
        longest_block = block.get("seconds", 0.0)
        stats = node.scheduler.statistics.by_name.get(name)
        tasks[name] = replace(
            measured[name],
            acks_late=bool(task.acks_late),
            time_limit=task.time_limit,
            runs=runs.get(name, 0),
            runtime=runtimes.get(name),
            tally=None if stats is None else read(Tally, stats.tally.describe(stats.ended)),
            longest_block=None if hub["lag"] is None else longest_block,
            has_long_block=longest_block >= LONG_BLOCK,
            blocks_at=block.get("place"),
        )
    return tasks


def measured_tasks(node: Node, names: Sequence[str]) -> dict[str, TaskFacts]:
    """Return where these task names run, each with its typical run, and with the limit that holds its calls back."""
    tasks: dict[str, TaskFacts] = node.vitals.isolation.tasks(names)
    all_costs = summarize_costs([node.costs.totals()])
    allowed = node.vitals.limit_waits.allowed_at_once(
        {each.name: each.seconds / (each.runs or 1) for each in all_costs}
    )
    for costs in all_costs:
        facts = tasks.get(costs.name)
        if facts is None:
            continue
        if not facts.in_children:  # a child measures its own runs
            blocks = node.loop_watch.blocks.own_times.get(costs.name) or RunTimes()
            facts = replace(facts, typical_run=typical_green_run(costs, blocks))
        if seems_to_wait(facts.typical_run, costs):
            facts = replace(facts, typical_run=None)
        slowest_host = next(iter(costs.hosts), "")
        notable = NOTABLE_WAIT * costs.seconds / max(1, costs.runs)
        section = node.scheduler.statistics.host_waits.limiting_section(slowest_host, notable)
        tasks[costs.name] = replace(facts, limiting_section=section, allowed_at_once=allowed.get(costs.name))
    return tasks


def seems_to_wait(run: TypicalRun | None, costs: CostSummary) -> bool:
    """Return whether it may be only the machine's load that makes a run which computes a good deal mostly wait."""
    if run is None or run.busy < SHORT_RUN or behavior_of(run) != WAITS:
        return False
    core_wait = costs.part("core") / max(1, costs.runs)
    return costs.has_inflated_waits and run.waited < min(LOAD_WAITS * core_wait, MAX_LOAD_WAIT)


def typical_green_run(costs: CostSummary, blocks: RunTimes) -> TypicalRun | None:
    """Return the typical run of a task in the worker's own process, given all its ``blocks`` of the event loop.

    A block counts even without CPU time, as in a C library that waits. CPU time counts even if it is spread too thinly
    to block. A warm-up that matters is the longest block.
    """
    cpu = costs.parts.get("cpu")
    busy = max(cpu or 0.0, blocks.busy)
    waited = max(0.0, costs.unhindered_seconds - busy)
    typical = RunTimes(costs.runs, busy, waited, blocks.longest).typical()
    if typical is None or cpu is not None or behavior_of(typical) == COMPUTES:
        return typical
    # Without its CPU time, as for a coroutine, only blocks are known. They do not say how many runs fill a core.
    return typical._replace(busy=0.0)
