"""Finds the task names whose runs have gone wrong since the workers started, and what those runs have in common.

Rule: a retry and a caught error count like a failure, because the project may drop the one and ignore the other.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from greenworker.base.patterns import matching, pattern_for
from greenworker.control.diagnosis.costs import BUSY_RUNS
from greenworker.control.diagnosis.model import (
    MAX_NAMES,
    MIN_BURSTS,
    OK,
    ONE_BURST,
    WARNING,
    Deployment,
    Finding,
    Sections,
    format_sections,
    listing,
    max_running,
    section_for,
)
from greenworker.control.diagnosis.refusals import MIN_FAILURES, tasks_with_host_cure

NOTABLE_SHARE = 0.01  # of a name's runs; fewer bad ones appear only in the doctor's table
MORE_OFTEN = 2  # times
ONE_LOCK = "If each customer has a lock of its own, write max_running = 1 per argument NAME, which names the customer"
RETRY_AT_LOCK = "if the task does not retry such runs, add retries or give the lock a longer timeout"
LOCK_ERROR = re.compile(r"Lock(?![a-z])")  # as in LockError and LockTimeout, but not in AccountLocked
CONDITIONS = {
    "all": "since the start",
    "above": "at raised concurrency",
    "within": "at the baseline concurrency",
}


class Losses:
    """The sum of one name's tallies (``scheduling/tally``) on all nodes. The counts are by the keys of CONDITIONS."""

    def __init__(self, name: str, found: Deployment) -> None:
        self.name = name
        nodes = [node for node in found.facts.values() if name in node.tasks and node.tasks[name].tally]
        tasks = [node.tasks[name] for node in nodes]
        tallies = [task.tally for task in tasks if task.tally]
        self.runs = _total(tally.runs for tally in tallies)
        self.bad = _total(tally.bad for tally in tallies)
        self.errors = _total(tally.errors for tally in tallies)
        self.bursts: Counter[str] = Counter()  # on the node with the most, because one outage hits them all
        for tally in tallies:
            self.bursts |= Counter(tally.bursts)
        self.caught = sum(tally.caught for tally in tallies)
        self.for_customer = sum(tally.for_customer for tally in tallies)
        self.sign = next((tally.sign for tally in tallies if tally.sign), "")
        self.baseline = sum(node.setup.baseline for node in nodes if node.setup)
        self.met_limits = [task.met_limit for task in tasks if task.met_limit]
        self.has_met_limit_everywhere = bool(tasks) and all(task.met_limit for task in tasks)
        self.locks = {lock for task in tasks for lock in task.locks}
        self.is_mostly_locked = any(task.is_mostly_locked for task in tasks)
        self.is_green = not all(task.in_children for task in tasks)
        self.skips_at_lock = any(task.skips_at_lock for task in tasks)

    @property
    def met_limit(self) -> int:
        """The runs at once above which the workers have seen slower runs that fail, or 0."""
        return sum(each.limit for each in self.met_limits)

    def share(self, condition: str) -> float:
        """Return the share of the runs under a condition that have gone wrong."""
        return self.bad[condition] / max(1, self.runs[condition])

    def is_worse(self, condition: str, other: str) -> bool:
        return self.share(condition) > MORE_OFTEN * self.share(other)

    @property
    def fails_under_load(self) -> bool:
        """Whether more runs go wrong above the baseline, by more than chance explains.

        If the concurrency did not matter, the runs within the baseline would have had ``expected`` bursts of errors.
        """
        expected = self.bursts["above"] * self.runs["within"] / max(1, self.runs["above"])
        return self.is_worse("above", "within") and min(expected, self.bursts["above"]) >= MIN_BURSTS

    @property
    def has_failed_repeatedly(self) -> bool:
        return self.bursts["all"] >= MIN_BURSTS

    @property
    def gives_up_at_lock(self) -> bool:
        """Whether it fails with redis-py's LockError, or another library's LockTimeout or the like."""
        failures = sum(count for kind, count in self.errors.items() if LOCK_ERROR.search(kind))
        return failures > NOTABLE_SHARE * self.runs["all"]

    @property
    def lock(self) -> str | None:
        """The task's Redis lock, if it uses only one and does most of its work under it. Otherwise None.

        The runs of such a task already take turns, so a limit of one at a time costs no throughput.
        """
        return min(self.locks) if self.is_mostly_locked and len(self.locks) == 1 else None

    def describe(self, *conditions: str) -> str:
        counts = " and ".join(
            f"{self.bad[each]:,} of {self.runs[each]:,} runs {CONDITIONS[each]}"
            for each in conditions
            if self.runs[each]
        )
        return f"{self.name} has failed, retried or caught an error in {counts} ({self.errors.most_common(1)[0][0]})"


def check_losses(found: Deployment) -> Iterator[Finding]:
    # Other rules report some of the same runs, so avoid a second piece of advice. ``check_refusals`` proposes a section
    # for the hosts of ``limited``, ``check_failing_hosts`` reports the hosts, and ``check_locks`` the lock errors.
    limited = tasks_with_host_cure(found)
    host_failures = (host for node in found.vitals.values() for host in node.failing_hosts.worst.values())
    with_failing_hosts = {task for host in host_failures if host.calls >= MIN_FAILURES for task in host.tasks}
    for task in _all_losses(found):
        in_children = {section_for("task", task.name): {"isolation": "process"}}
        has_other_cure = task.name in limited or (task.lock and task.gives_up_at_lock)
        if task.sign and task.is_green:
            text = f'{task.describe("all")}. "{task.sign}" is a sign that its runs share a client'
            yield _with_sections(text, "give each run its own client, or set", in_children)
        elif not has_other_cure:
            yield from _compare(task)
        if task.for_customer > NOTABLE_SHARE * task.runs["all"] and task.name not in with_failing_hosts:
            runs = f"{task.for_customer:,} of {task.runs['all']:,} runs of {task.name}"
            text = f"{runs} got an error that concerns their own account or host"
            fix = "look in the log for revoked keys or broken addresses. If all hosts fail, check the worker's network"
            yield Finding(WARNING, "losses", text, fix)


def check_receivers(found: Deployment) -> Iterator[Finding]:
    """Find the receivers of signals that fail. A run goes on without them, and only the log shows it."""
    tallies = [task.tally for _, task in found.task_facts() if task.tally]
    for error, count in _total(tally.receiver_errors for tally in tallies).most_common(MAX_NAMES):
        runs = sum(tally.runs["all"] for tally in tallies if error in tally.receiver_errors)
        text = f"A signal's receiver has failed {count:,} time(s) in {runs:,} runs, which went on without it: {error}"
        yield Finding(WARNING, "receivers", text, "correct the receiver; the log has its traceback")


def _all_losses(found: Deployment) -> list[Losses]:
    return [Losses(name, found) for name in sorted({name for name, task in found.task_facts() if task.tally})]


def _compare(task: Losses) -> list[Finding]:
    """Look for a condition under which more runs go wrong. Only such a comparison may write a limit."""
    is_notable = task.share("all") >= NOTABLE_SHARE
    if is_notable and task.met_limit and task.has_failed_repeatedly:
        advice = "set the limit that the worker has found, to stay below it"
        return [_with_sections(task.describe("all"), advice, _limit(task, task.met_limit))]
    if task.fails_under_load and not task.lock:
        advice = f"{RETRY_AT_LOCK}. Or run fewer at once" if task.gives_up_at_lock else "run fewer at once"
        return [_with_sections(task.describe("above", "within"), advice, _limit(task, task.baseline))]
    return [_without_evidence(task)] if is_notable else []


def _without_evidence(task: Losses) -> Finding:
    """Report bad runs whose cause no comparison has shown."""
    if task.gives_up_at_lock:
        fix = f"{RETRY_AT_LOCK}. Or run fewer at once, with max_running"
        return Finding(WARNING, "losses", task.describe("all"), fix)
    check = "check whether their work was done"
    # Do not suspect the concurrency if the runs already take turns at a lock, or do not go wrong clearly more often
    # "above" the baseline concurrency than "within" it.
    if task.lock or not task.is_worse("above", "within"):
        return Finding(WARNING, "losses", task.describe("all"), f"fix the cause, and {check}")
    # They do go wrong more often above it, but ``fails_under_load`` could not rule out chance. So at most suggest a
    # limit in the text. Without ``sections``, ``doctor --write`` does not write it.
    fix = f"{check}. {ONE_BURST}"
    if task.bursts["above"] >= MIN_BURSTS:
        fix = (
            f"{check}. Too few runs were at the baseline to tell if the concurrency is to blame. If no outage "
            f"explains the errors, try:\n{format_sections(_limit(task, task.baseline))}"
        )
    return Finding(WARNING, "losses", task.describe("above", "within"), fix)


def _limit(task: Losses, count: int) -> Sections:
    return {section_for("limit", task.name): max_running(count)}


def check_locks(found: Deployment) -> Iterator[Finding]:
    """Find the names that were measured to spend most of their time under the same lock."""
    by_lock = defaultdict(list)
    for task in _all_losses(found):
        is_meant_to_skip = task.skips_at_lock and not task.gives_up_at_lock
        if task.lock and not is_meant_to_skip:
            by_lock[task.lock].append(task)
    for group in by_lock.values():
        names = [task.name for task in group]
        sections = _one_at_a_time(names, sorted({name for name, _ in found.task_facts()}))
        runs = sum(task.runs["all"] for task in group)
        if failures := [task.describe("all") for task in group if task.gives_up_at_lock]:
            fix = "run them one at a time, so that they never wait for the lock. Replace their [limit] sections with"
            yield _with_sections(". ".join([*failures, ONE_LOCK]), fix, sections)
        elif runs >= BUSY_RUNS:
            text = f"{runs:,} runs of {listing(names)} have worked under one Redis lock, so more at once would queue"
            yield Finding(OK, "locks", f"{text}. {ONE_LOCK}", sections=sections)


def _one_at_a_time(group: Sequence[str], names: Sequence[str]) -> Sections:
    """Give the group one shared limit if a pattern matches only its names, and otherwise a limit for each."""
    # The common suffix is the common prefix of the reversed names. The pattern is PREFIX*SUFFIX.
    suffix = _common_prefix([name[::-1] for name in group])[::-1]
    pattern = f"{pattern_for(_common_prefix(group))}*{pattern_for(suffix)}"
    if matching(names, pattern) == group:
        return {f"limit {pattern}": {"shared": "yes", **max_running(1)}}
    return {section_for("limit", name): max_running(1) for name in group}


def _with_sections(text: str, fix: str, sections: Sections) -> Finding:
    return Finding(WARNING, "losses", text, f"{fix}:\n{format_sections(sections)}", sections=sections)


def _total(counts: Iterable[Mapping[str, int]]) -> Counter[str]:
    return sum(map(Counter, counts), Counter())


def _common_prefix(names: Sequence[str]) -> str:
    prefix = names[0]
    while not all(name.startswith(prefix) for name in names):
        prefix = prefix[:-1]
    return prefix
