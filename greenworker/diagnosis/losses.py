"""Finds the task names whose runs have gone wrong since the workers started, and what those runs have in common.

Rule: a retry and a caught error count like a failure, because the project may drop the one and ignore the other.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from greenworker.base.patterns import matching, pattern_for
from greenworker.diagnosis.costs import BUSY_RUNS
from greenworker.diagnosis.model import (
    MIN_BURSTS,
    OK,
    ONE_BURST,
    WARNING,
    Finding,
    Row,
    Sections,
    format_sections,
    listing,
    max_running,
    section_for,
)

NOTABLE_SHARE = 0.01  # of a name's runs; fewer bad ones appear only in the doctor's table
MORE_OFTEN = 2  # times
MIN_EXPECTED = 2  # the bad runs that the other side would have had at the same rate, for a comparison to count
ONE_LOCK = "If each customer has a lock of its own, write max_running = 1 per argument NAME, which names the customer"
CONDITIONS = {
    "all": "since the start",
    "above": "at raised concurrency",
    "within": "at the baseline concurrency",
    "green": "in green threads",
    "children": "in children",
}


class Losses:
    """The sum of one name's tallies (``scheduling/tally``) on all nodes."""

    def __init__(self, name: str, facts: Mapping[str, Row]) -> None:
        self.name = name
        self.runs: Counter[str] = Counter()
        self.bad: Counter[str] = Counter()
        self.bursts: Counter[str] = Counter()  # on the node with the most, because one outage hits them all
        self.errors: Counter[str] = Counter()
        self.refused = 0
        self.caught = self.for_customer = self.baseline = self.met_limit = 0
        self.sign = ""
        self.locks: set[str] = set()
        self.is_mostly_locked = False
        self.skips_at_lock = False
        self.needs_process = False  # the worker has found the cause, and has barred it
        for node in facts.values():
            if tally := node["tasks"].get(name, {}).get("tally"):  # 0.8.0 has none
                self.runs.update(tally["runs"])
                self.bad.update(tally["bad"])
                self.bursts |= Counter(tally.get("bursts", tally["bad"]))  # 0.9.0 does not count them
                self.errors.update(tally["errors"])
                self.refused += tally.get("refused", 0)
                self.caught += tally["caught"]
                self.for_customer += tally["for_customer"]
                if met := node["tasks"][name].get("met_limit"):
                    self.met_limit += met["limit"]
                self.baseline += node["setup"]["baseline"]
                self.locks.update(node["tasks"][name]["locks"])
                self.is_mostly_locked |= node["tasks"][name]["is_mostly_locked"]
                self.skips_at_lock |= node["tasks"][name].get("skips_at_lock", False)
                self.needs_process |= node["tasks"][name].get("cause") == "needs_process"
                self.sign = self.sign or tally["sign"]

    def share(self, condition: str) -> float:
        return self.bad[condition] / max(1, self.runs[condition])

    def is_worse(self, condition: str, other: str) -> bool:
        return self.share(condition) > MORE_OFTEN * self.share(other)

    def is_clearly_worse(self, condition: str, other: str) -> bool:
        expected = self.share(condition) * self.runs[other]
        return self.is_worse(condition, other) and min(expected, self.bad[condition]) >= MIN_EXPECTED

    @property
    def fails_under_load(self) -> bool:
        """Whether the runs at the baseline would have had some bursts too, if the concurrency did not matter."""
        expected = self.bursts["above"] * self.runs["within"] / max(1, self.runs["above"])
        return self.is_worse("above", "within") and min(expected, self.bursts["above"]) >= MIN_BURSTS

    @property
    def has_failed_repeatedly(self) -> bool:
        return self.bursts["all"] >= MIN_BURSTS

    @property
    def is_mostly_refused(self) -> bool:
        return 2 * self.refused > self.errors.total()

    @property
    def gives_up_at_lock(self) -> bool:
        """Whether it fails with redis-py's LockError, or another library's LockTimeout or the like."""
        return sum(count for kind, count in self.errors.items() if "Lock" in kind) > NOTABLE_SHARE * self.runs["all"]

    @property
    def lock(self) -> str | None:
        """The one Redis lock under which its runs do most of their work, if any. Only then is one at a time no loss."""
        return min(self.locks) if self.is_mostly_locked and len(self.locks) == 1 else None

    def describe(self, *conditions: str) -> str:
        counts = " and ".join(
            f"{self.bad[each]:,} of {self.runs[each]:,} runs {CONDITIONS[each]}"
            for each in conditions
            if self.runs[each]
        )
        return f"{self.name} has failed, retried or caught an error in {counts} ({self.errors.most_common(1)[0][0]})"


def check_losses(facts: Mapping[str, Row], limited: Collection[str]) -> Iterator[Finding]:
    """``facts`` are the replies of ``control/checkup``. Other findings already advise the sections ``limited``."""
    names = sorted({name for node in facts.values() for name in node["tasks"]})
    locked = defaultdict(list)
    for name in names:
        task = Losses(name, facts)
        in_children = {section_for("task", name): {"isolation": "process"}}
        if task.needs_process and task.bad["green"]:
            text = f"{task.describe('green', 'children')}. It now stays in child processes"
            yield _finding(text, "to keep it there for good, set", in_children)
        elif task.sign:
            text = f'{task.describe("green")}. "{task.sign}" is a sign that its runs share a client'
            yield _finding(text, "give each run its own client, or set", in_children)
        elif section_for("limit", name) not in limited and not (task.lock and task.gives_up_at_lock):
            yield from _compare(task)
        if task.for_customer > NOTABLE_SHARE * task.runs["all"]:
            text = f"{task.for_customer:,} of {task.runs['all']:,} runs of {name} got an error for one account or host"
            yield Finding(WARNING, "losses", text, "look in the log for a revoked key or a customer's broken address")
        is_meant_to_skip = task.skips_at_lock and not task.gives_up_at_lock
        if task.lock and not is_meant_to_skip:
            locked[task.lock].append(task)
    for group in locked.values():
        members = [task.name for task in group]
        sections = _one_at_a_time(members, names)
        if text := ". ".join(task.describe("all") for task in group if task.gives_up_at_lock):
            fix = "run them one at a time, so that they never wait for the lock. Replace their [limit] sections with"
            yield _finding(f"{text}. {ONE_LOCK}", fix, sections)
        elif (runs := sum(task.runs["all"] for task in group)) >= BUSY_RUNS:
            text = f"{runs:,} runs of {listing(members)} have worked under one Redis lock, so more at once would queue"
            yield Finding(OK, "locks", f"{text}. {ONE_LOCK}", sections=sections)


def _compare(task: Losses) -> list[Finding]:
    found = []
    limit = {section_for("limit", task.name): max_running(task.baseline)}
    if task.gives_up_at_lock:
        fix = "if the task does not retry such runs, add retries or give the lock a longer timeout"
        if task.bad["above"]:
            return [_finding(task.describe("above", "within"), f"{fix}. Or run fewer at once", limit)]
        return [Finding(WARNING, "losses", task.describe("all"), f"{fix}. Or run fewer at once, with max_running")]
    if task.met_limit and task.has_failed_repeatedly and task.share("all") >= NOTABLE_SHARE:
        met = {section_for("limit", task.name): max_running(task.met_limit)}
        return [_finding(task.describe("all"), "set the limit that the worker has found, to stay below it", met)]
    if task.fails_under_load and not task.lock:
        found.append(_finding(task.describe("above", "within"), "run fewer at once", limit))
    may_be_the_place = not task.is_mostly_refused  # a service does not care where a task runs
    if may_be_the_place and task.is_clearly_worse("green", "children"):
        fix = (
            f"unless an outage or the load explains that, set isolation = process in [{section_for('task', task.name)}]"
        )
        found.append(Finding(WARNING, "losses", task.describe("green", "children"), fix))
    if may_be_the_place and task.is_clearly_worse("children", "green"):
        fix = "unless an outage explains that, look for a cache or connection that only the worker's own process has"
        found.append(Finding(WARNING, "losses", task.describe("children", "green"), fix))
    if found or task.share("all") < NOTABLE_SHARE:
        return found
    if task.is_worse("above", "within") and not task.lock:
        fix = f"check whether their work was done. {ONE_BURST}"
        if task.has_failed_repeatedly:
            fix = "check whether their work was done. Too few runs were at the baseline to tell if the concurrency "
            fix += f"is to blame. If no outage explains the errors, try:\n{format_sections(limit)}"
        return [Finding(WARNING, "losses", task.describe("above", "within"), fix)]
    return [Finding(WARNING, "losses", task.describe("all"), "fix the cause, and check whether their work was done")]


def _one_at_a_time(group: Sequence[str], names: Sequence[str]) -> Sections:
    """The names share a limit if a pattern matches only them."""
    suffix = _common_prefix([name[::-1] for name in group])[::-1]
    pattern = f"{pattern_for(_common_prefix(group))}*{pattern_for(suffix)}"
    if matching(names, pattern) == group:
        return {f"limit {pattern}": {"shared": "yes", **max_running(1)}}
    return {section_for("limit", name): max_running(1) for name in group}


def _finding(text: str, fix: str, sections: Sections) -> Finding:
    return Finding(WARNING, "losses", text, f"{fix}:\n{format_sections(sections)}", sections=sections)


def _common_prefix(names: Sequence[str]) -> str:
    prefix = names[0]
    while not all(name.startswith(prefix) for name in names):
        prefix = prefix[:-1]
    return prefix
