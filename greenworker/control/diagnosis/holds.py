"""Words a *hold*: a backlog of tasks that mostly wait, and that only a default keeps from running more at once.

The log, the doctor and the dashboard show this one finding. ``control/holds`` finds them.
"""

from __future__ import annotations

from collections.abc import Iterator

from greenworker.control.diagnosis.model import WARNING, Deployment, Finding, format_sections, section_for
from greenworker.control.diagnosis.vitals import Hold

HELD = "held"  # a kind of finding
DOCTOR = "greenworker doctor"
USUAL_CALLS = 100  # The advice cannot know what a service takes, so it makes that a condition.
CHILDREN_FACTOR = 4

IN_CHILDREN = "children"
CHILD_COUNT = "child count"
SLOTS = "slots"
ONE_AT_A_TIME = "one at a time"
REASONS = {
    IN_CHILDREN: "each has a child process to itself, as in Celery's prefork pool",
    CHILD_COUNT: "the number of child processes is the default, one for each core",
    SLOTS: "the concurrency is Celery's default, one task for each core",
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


def _fix(hold: Hold) -> str:
    if hold.default == IN_CHILDREN:
        return f"to run it in green threads, review the file that this command writes:\n{DOCTOR} --write next.ini"
    calls = min(USUAL_CALLS, hold.per_core)
    if hold.default == ONE_AT_A_TIME:
        lines = format_sections({section_for("limit", hold.task): {"max_running": calls}})
        store = "" if hold.has_limit_store else ", which also needs [cluster] store_url"
        return f"if its runs may overlap, add this to the worker's INI file{store}:\n{lines}"
    if hold.default == CHILD_COUNT:
        total = _more_children(hold) * hold.processes
        setting = f"children = {total} in [worker {hold.worker}]" if hold.worker else f"--children {total}"
        return f"if the machine has the memory for {total} child processes, restart the worker with {setting}"
    total = max(calls, 2 * hold.running) * hold.processes
    setting = f"concurrency = {total} in [worker {hold.worker}]" if hold.worker else f"-c {total}"
    return f"if your services take {total} calls at once, restart the worker with {setting}"


def _more_children(hold: Hold) -> int:
    return min(hold.per_core, CHILDREN_FACTOR * hold.running)
