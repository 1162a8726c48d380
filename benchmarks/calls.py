"""The speed guard that counts the Python calls per task in the Django project's worker on Redis.

Rule: the count must hardly depend on the machine's speed or load.

* It covers one whole backlog, which reaches a warm, idle worker at once.
* Only the calls that every task makes are judged. Those of timers and batches made an empty task's total vary from 300
  to 516 with the load, so they are left to the time ratio in guard.py.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rich.console import Console

from benchmarks.brokers import Brokers
from benchmarks.cells import DJANGO
from benchmarks.contenders import find
from benchmarks.django_tasks import create_webhooks
from benchmarks.filling import open_feed
from benchmarks.servers import slow_server
from benchmarks.stand import Stand
from benchmarks.trial import Trial

PYTHON = "3.15"  # the records hold for it, with the versions in constraints.txt
TOLERANCE = 0.05
TRIES = 2
WARMUP_TASKS = 50
WARMUPS = 2
SKIPPING_SHARE = 0.1  # of the tasks may skip a call within a task that still counts, such as a wait for a socket
COUNTER_TASKS = 2  # start_counting and stop_counting, which are partly counted too
SHOWN_MODULES = 15
# Prefixes of the only variables that the worker gets: in older commits, a webhook reads the whole environment.
VARIABLES = ("BENCH_", "PATH", "PYTHONPATH", "STATE_DIRECTORY", "LD_LIBRARY_PATH")


@dataclass(frozen=True, slots=True)
class Workload:
    """``recorded`` is its calls per task. With ``only_in_task``, those of the consumer and scheduler do not count."""

    title: str
    task: str
    recorded: int
    backlog: int
    only_in_task: bool = False


WORKLOADS = (
    Workload("an empty task", "empty", recorded=218, backlog=1_000),
    # Webhooks end one by one, so the consumer wakes once or twice for each, depending on the load.
    Workload("a Django webhook", "deliver", recorded=2_160, backlog=150, only_in_task=True),
)


class CallSite(NamedTuple):
    """The calls from one place to one function of ``module``, during the whole backlog."""

    module: str
    is_in_task: bool
    calls: int


class CountError(Exception):
    """The count is too far from the record."""


def check(brokers: Brokers, console: Console, commits: Sequence[str] = ()) -> bool:
    """Return whether all counts match their records. Show those of ``commits`` too."""
    results = [_check_workload(workload, brokers, console, commits) for workload in WORKLOADS]
    return all(results)


def _check_workload(workload: Workload, brokers: Brokers, console: Console, commits: Sequence[str]) -> bool:
    for _ in range(TRIES):
        try:
            modules = _measure(workload, DJANGO, brokers, console)
            for commit in commits:
                older = _measure(workload, f"{DJANGO}@{commit}", brokers, console)
                console.out(f"  added since: {_top(modules - older)}", highlight=False)
                console.out(f"  removed since: {_top(older - modules)}", highlight=False)
            if sys.version.startswith(f"{PYTHON}."):
                judge(workload, modules)
            else:
                console.out(f"  not judged: the record holds only for Python {PYTHON}", highlight=False)
        except CountError as error:  # a stall of the machine can spoil one try
            console.out(str(error), highlight=False)
        else:
            return True
    return False


def judge(workload: Workload, modules: Counter[str]) -> None:
    """Raise CountError unless the calls per task are within TOLERANCE of the record."""
    count = modules.total()
    change = (count - workload.recorded) / workload.recorded
    if abs(change) < TOLERANCE:
        return
    update = f"set recorded={count} in benchmarks/calls.py"
    if change > 0:
        advice = (
            "Find the new calls with `scripts/bench --calls --against COMMIT`, and remove them. "
            f"If they are needed, or come from newly locked versions, {update} and say why in the commit."
        )
    else:
        advice = f"To keep this gain, {update}."
    raise CountError(
        f"Expected {workload.recorded} calls for {workload.title}, within {TOLERANCE:.0%}, got {count} ({change:+.1%})."
        f"\n{advice}\nMost calls are in: {_top(modules)}"
    )


def calls_per_task(workload: Workload, sites: Sequence[CallSite]) -> Counter[str]:
    """Return the calls that every task makes, by module."""
    modules: Counter[str] = Counter()
    for site in sites:
        if site.is_in_task:
            modules[site.module] += int(site.calls / workload.backlog + SKIPPING_SHARE)
        elif not workload.only_in_task:
            # Rounding down is not enough here: on a busy machine, batches shrink to a few tasks.
            per_task, remainder = divmod(site.calls, workload.backlog)
            if remainder <= COUNTER_TASKS * per_task:
                modules[site.module] += per_task
    return modules


def _top(modules: Counter[str]) -> str:
    return ", ".join(f"{module} {count}" for module, count in modules.most_common(SHOWN_MODULES)) or "none"


def _measure(workload: Workload, who: str, brokers: Brokers, console: Console) -> Counter[str]:
    with Trial(find(who), brokers).stand("redis", results=True) as stand, slow_server() as url:
        create_webhooks(brokers.postgres, url)
        stand.environ = {name: value for name, value in stand.environ.items() if name.startswith(VARIABLES)}
        stand.environ.setdefault("LD_LIBRARY_PATH", "")  # so that every machine has as many variables
        stand.environ["BENCH_DATABASE_PORT"] = str(brokers.postgres.port)
        sites = _run_backlog(workload, stand)
    modules = calls_per_task(workload, sites)
    total = sum(site.calls for site in sites) / workload.backlog
    found = f"{modules.total()} calls (recorded: {workload.recorded}; with all other work: {total:.0f})"
    console.out(f"{who}: {workload.title} takes {found}", highlight=False)
    return modules


def _run_backlog(workload: Workload, stand: Stand) -> list[CallSite]:
    report = stand.folder / "calls.json"
    tally = stand.tally
    with open_feed(stand.broker) as feed:
        # Different rows, or the webhooks would wait for each other's locks
        templates = [feed.template(workload.task, (1 + row,)) for row in range(WARMUP_TASKS)]
        steps = {
            "start_counting": [feed.template("start_counting", ()).message],
            "the backlog": [templates[number % WARMUP_TASKS].copies([number])[0] for number in range(workload.backlog)],
            "stop_counting": [feed.template("stop_counting", (str(report),)).message],
        }
        with stand.worker("--include", "benchmarks.apps.call_counter") as worker:

            def run(name: str, messages: list[Any]) -> None:
                goal = tally.ended + len(messages)
                feed.send(messages)
                worker.expect(f"{name} to end", lambda: tally.ended >= goal)

            for warmup in range(WARMUPS):
                run("the warm-up", [template.copies([workload.backlog + warmup])[0] for template in templates])
            for name, messages in steps.items():
                run(name, messages)
    return [CallSite(*row) for row in json.loads(report.read_text())]
