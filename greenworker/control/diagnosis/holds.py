"""Words a *hold*: a backlog of tasks that mostly wait, and that only a default keeps from running more at once.

The log, the doctor and the dashboard show this one finding. ``control/holds`` finds them. Each fix says
what its owner vouches for, as the doctor's file does.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping

from greenworker.control.diagnosis import consent
from greenworker.control.diagnosis.model import WARNING, Deployment, Finding, format_sections, section_for
from greenworker.control.diagnosis.vitals import Hold

HELD = "held"  # a kind of finding
DOCTOR = "greenworker doctor"
NEXT_FILE = "next.ini"
CHILDREN_FACTOR = 4
FLAGS = {"concurrency": "-c", "children": "--children"}

IN_CHILDREN = "children"
CHILD_COUNT = "child count"
SLOTS = "slots"
DJANGO_SLOT = "django slot"
ONE_AT_A_TIME = "one at a time"
REASONS = {
    IN_CHILDREN: "each has a child process to itself, as in Celery's prefork pool",
    CHILD_COUNT: "the number of child processes is the default, one for each core",
    SLOTS: "the concurrency is Celery's default, one task for each core",
    DJANGO_SLOT: "Django's tasks run one at a time until the concurrency is set",
    ONE_AT_A_TIME: "the tasks of installed packages run one at a time",
}


def check_holds(found: Deployment) -> Iterator[Finding]:
    """Report each task name once, as the node with the longest backlog sees it."""
    holds = [hold for node in found.unstarved.values() for hold in node.holds if hold.default in REASONS]
    longest = {hold.task: hold for hold in sorted(holds, key=lambda hold: hold.backlog)}
    yield from map(describe_hold, longest.values())


def describe_hold(hold: Hold) -> Finding:
    gain = f"One core could run about {hold.per_core:,} at once, which"
    at_once = hold.per_core
    if hold.default == CHILD_COUNT:
        at_once = _more_children(hold)
        gain = f"{at_once:,} at once"
    text = (
        f"{hold.task} mostly waits, but a worker process runs only {hold.running:,} at once, because "
        f"{REASONS[hold.default]}. {hold.backlog:,} task(s) wait in the queue {hold.queue}. {gain} would be up to "
        f"{at_once / hold.running:,.0f} times as fast"
    )
    return Finding(WARNING, HELD, text, _fix(hold), HELD, hold.task)


def with_new_file(advice: str) -> str:
    """Make an advised ``--write`` name a file that the current directory lacks, because it overwrites none."""
    name = NEXT_FILE
    number = 1
    while os.path.lexists(name):
        number += 1
        name = f"next-{number}.ini"
    return advice.replace(f"--write {NEXT_FILE}", f"--write {name}")


def _fix(hold: Hold) -> str:
    if hold.default == IN_CHILDREN:
        return (
            "green threads can run more at once, if you vouch that its runs can overlap, and that your services take "
            f"the calls. This command writes the settings as comments, and says how to check both:\n{DOCTOR} --write "
            f"{NEXT_FILE}"
        )
    if hold.default == ONE_AT_A_TIME:
        return _fix_one_at_a_time(hold)
    if hold.default == CHILD_COUNT:
        total = _more_children(hold) * hold.processes
        condition = f"{consent.services_take(total)}, and the machine has the memory for {total:,} child processes"
        values = {"children": total}
    else:
        total = consent.proposed_concurrency(hold.running * hold.processes, hold.per_core * hold.processes)
        condition = consent.services_take(total)
        if hold.default == DJANGO_SLOT:
            condition = f"you vouch {consent.DJANGO_OVERLAP}, and if {condition}"
        values = {"concurrency": total}
        if hold.children is not None:  # or the other tasks would get as many children
            values["children"] = hold.children
    return f"if {condition}, restart the worker with {_as_setting(values, hold.worker)}. {consent.CHECK_SERVICES}"


def _fix_one_at_a_time(hold: Hold) -> str:
    calls = min(consent.USUAL_CALLS, hold.per_core)
    lines = format_sections({section_for("limit", hold.task): {"max_running": calls}})
    store = "" if hold.has_limit_store else ", which also needs [cluster] store_url"
    return (
        f"read the package's documentation. If the task's runs may overlap, and {consent.services_take(calls)}, add "
        f"this to the worker's INI file{store}:\n{lines}"
    )


def _as_setting(values: Mapping[str, int], worker: str) -> str:
    """Return the values as flags, or for a named ``worker`` as the keys of its section."""
    if worker:
        keys = " and ".join(f"{key} = {value}" for key, value in values.items())
        return f"{keys} in [worker {worker}]"
    return " ".join(f"{FLAGS[key]} {value}" for key, value in values.items())


def _more_children(hold: Hold) -> int:
    return min(hold.per_core, CHILDREN_FACTOR * hold.running)
