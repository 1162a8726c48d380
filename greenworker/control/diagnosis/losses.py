"""Finds the task names whose runs have gone wrong since the workers started.

Rule: a retry and a caught error count like a failure, because the project may drop the one and ignore the other.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from greenworker.control.diagnosis.model import MAX_NAMES, WARNING, Deployment, Finding, format_sections, section_for
from greenworker.control.diagnosis.refusals import LIMIT_THE_TASKS, MIN_FAILURES, tasks_with_host_cure

NOTABLE_SHARE = 0.01  # of a name's runs; fewer bad ones appear only in the doctor's table
LOCK_ERROR = re.compile(r"Lock(?![a-z])")  # as in LockError and LockTimeout, but not in AccountLocked
RETRY_AT_LOCK = (
    "if the task does not retry such runs, add retries or give the lock a longer timeout. Or run fewer at once, with "
    "max_running"
)


class Losses:
    """The sum of one name's tallies (``scheduling/tally``) on all nodes."""

    def __init__(self, name: str, found: Deployment) -> None:
        self.name = name
        tasks = [node.tasks[name] for node in found.facts.values() if name in node.tasks]
        tallies = [task.tally for task in tasks if task.tally]
        self.runs = sum(tally.ended for tally in tallies)
        self.bad = sum(tally.bad_runs for tally in tallies)
        self.errors = _total(tally.errors for tally in tallies if tally.bad_runs)
        self.caught = sum(tally.caught for tally in tallies)
        self.for_customer = sum(tally.for_customer for tally in tallies if tally.ended)
        self.sign = next((tally.sign for tally in tallies if tally.sign), "")
        self.is_green = any(task.tally and not task.in_children for task in tasks)
        self.waits_for_host = any(task.limiting_section for task in tasks)

    @property
    def share(self) -> float:
        """The share of the runs that have gone wrong."""
        return self.bad / max(1, self.runs)

    @property
    def gives_up_at_lock(self) -> bool:
        """Whether it fails with redis-py's LockError, or another library's LockTimeout or the like."""
        failures = sum(count for kind, count in self.errors.items() if LOCK_ERROR.search(kind))
        return failures > NOTABLE_SHARE * self.runs

    def describe(self) -> str:
        counts = f"{self.bad:,} of {self.runs:,} runs since the start"
        commonest = max(self.errors, key=self.errors.__getitem__)
        return f"{self.name} has failed, retried or caught an error in {counts} ({commonest})"


def check_losses(found: Deployment) -> Iterator[Finding]:
    # Other rules report some of the same runs, so avoid a second piece of advice. ``check_refusals`` proposes a section
    # for the hosts of ``limited``, and ``check_failing_hosts`` reports the hosts.
    limited = tasks_with_host_cure(found)
    host_failures = (host for node in found.vitals.values() for host in node.failing_hosts.worst.values())
    with_failing_hosts = {task for host in host_failures if host.calls >= MIN_FAILURES for task in host.tasks}
    for name in sorted({name for name, task in found.task_facts() if task.tally}):
        task = Losses(name, found)
        if task.bad and task.sign and task.is_green:
            yield _sharing(task)
        elif task.share >= NOTABLE_SHARE and name not in limited:
            yield Finding(WARNING, "losses", task.describe(), _fix_for(task))
        if task.for_customer > NOTABLE_SHARE * task.runs and name not in with_failing_hosts:
            runs = f"{task.for_customer:,} of {task.runs:,} runs of {name}"
            text = f"{runs} got an error that concerns their own account or host"
            fix = "look in the log for revoked keys or broken addresses. If all hosts fail, check the worker's network"
            yield Finding(WARNING, "losses", text, fix)


def _fix_for(task: Losses) -> str:
    if task.gives_up_at_lock:
        return RETRY_AT_LOCK
    if task.waits_for_host and any("TimeLimit" in kind for kind in task.errors):
        return LIMIT_THE_TASKS
    return "fix the cause, and check whether their work was done"


def _sharing(task: Losses) -> Finding:
    text = f'{task.describe()}. "{task.sign}" is a sign that its runs share a client'
    sections = {section_for("task", task.name): {"isolation": "process"}}
    fix = f"give each run its own client, or set:\n{format_sections(sections)}"
    return Finding(WARNING, "losses", text, fix, sections=sections)


def check_receivers(found: Deployment) -> Iterator[Finding]:
    """Find the receivers of signals that fail. A run goes on without them, and only the log shows it."""
    tallies = [task.tally for _, task in found.task_facts() if task.tally]
    for error, count in _total(tally.receiver_errors for tally in tallies).most_common(MAX_NAMES):
        runs = sum(tally.ended for tally in tallies if error in tally.receiver_errors)
        text = f"A signal's receiver has failed {count:,} time(s) in {runs:,} runs, which went on without it: {error}"
        yield Finding(WARNING, "receivers", text, "correct the receiver; the log has its traceback")


def _total(counts: Iterable[Mapping[str, int]]) -> Counter[str]:
    return sum(map(Counter, counts), Counter())
