"""Finds tasks that fail or keep retrying, and open circuit breakers."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from greenworker.base.units import MINUTE
from greenworker.control.diagnosis.facts import ErrorGroup
from greenworker.control.diagnosis.model import (
    PROBLEM,
    RECENT,
    WARNING,
    Deployment,
    Finding,
    OpenBreaker,
    RecentRuns,
    without_passwords,
)
from greenworker.protocol.results import FAILURE, RETRY

MIN_FAILURES = 5  # a task with this many failures is a problem if most of its runs fail
MIN_RETRIES = 20  # without a success, for a warning
RETRY_STORM = 50  # and for a problem
MAX_BREAKERS = 10


class RecentErrors(NamedTuple):
    """The failures or the retries of a task. ``streak`` counts those since its last success."""

    name: str
    streak: int
    latest: ErrorGroup | None
    runs: RecentRuns


def check_breakers(found: Deployment) -> Iterator[Finding]:
    yield from map(_describe_breaker, found.breakers[:MAX_BREAKERS])
    if more := found.breakers[MAX_BREAKERS:]:
        waiting = sum(each.waiting for each in more)
        text = f"{len(more):,} more are open or recovering; {waiting:,} task(s) wait for them"
        if given_up := sum(each.gave_up_at is not None for each in more):
            text += f". {given_up:,} of these breakers have given up"
        yield Finding(
            WARNING, "breakers", text, "repair the services; greenworker inspect breakers lists them", "breaker"
        )


def _describe_breaker(breaker: OpenBreaker) -> Finding:
    title = breaker.name
    arguments = [breaker.name]
    if breaker.key:
        title += f" for {breaker.key}"
        arguments.append(f"key={breaker.key}")
    is_open = breaker.limit == 1
    state = "is open" if is_open else f"is recovering, with {breaker.limit} tasks at a time"
    close = f"greenworker control close_breaker {shlex.join(arguments)}"
    fix = f"repair the service; to resume now: {close}"
    if breaker.gave_up_at is not None:
        state = "has given up, and sends no more probes"
        fix = f"once the service is back, run the tasks with: {close}"
        if breaker.key and breaker.key_name:
            selection = ["--task", breaker.name, "--key", f"{breaker.key_name}={breaker.key}"]
            fix += f"; to drop them instead: greenworker purge {shlex.join(selection)}"
    text = f"The circuit breaker of {title} {state}; {breaker.waiting:,} task(s) wait"
    if breaker.error:
        text += f". Last error: {without_passwords(breaker.error)}"
    level = PROBLEM if is_open and breaker.waiting else WARNING
    return Finding(level, "breakers", text, fix, "breaker", title, ("close_breaker", breaker.name, breaker.key))


def check_retries(found: Deployment) -> Iterator[Finding]:
    for name, streak, latest, runs in _recent_errors(found, RETRY, RECENT):
        if streak >= MIN_RETRIES:
            when = f"{streak:,} times in a row"
        elif runs.retried >= max(MIN_RETRIES, runs.ended / 2):
            when = _in_the_last_minute(runs.retried, runs)
        else:
            continue
        level = PROBLEM if streak >= RETRY_STORM else WARNING
        yield _with_error(Finding(level, "retries", f"{name} was retried {when}", "", "retry_storm", name), latest)


def check_failures(found: Deployment) -> Iterator[Finding]:
    for name, streak, latest, runs in _recent_errors(found, FAILURE, MINUTE):
        if not runs.failed and latest is None:
            continue
        fails_always = streak >= MIN_FAILURES
        fails_mostly = runs.failed >= max(MIN_FAILURES, runs.ended / 2)
        when = f"{streak:,} times in a row" if fails_always else _in_the_last_minute(runs.failed, runs)
        level = PROBLEM if fails_always or fails_mostly else WARNING
        yield _with_error(Finding(level, "failures", f"{name} failed {when}", "", "failing", name), latest)


def _recent_errors(found: Deployment, state: str, period: float) -> Iterator[RecentErrors]:
    groups: dict[str, list[ErrorGroup]] = {name: [] for name in found.runs}
    for group in found.errors:
        if group.state == state and found.time - group.at < period:
            groups.setdefault(group.name, []).append(group)
    for name, own in groups.items():
        latest = max(own, key=lambda group: group.at, default=None)
        yield RecentErrors(name, sum(group.streak for group in own), latest, found.runs.get(name, RecentRuns()))


def _in_the_last_minute(count: int, runs: RecentRuns) -> str:
    if not count:  # they were on another worker
        return "in the last minute"
    return f"in {count:,} of {runs.ended:,} run(s) on this worker in the last minute"


def _with_error(finding: Finding, latest: ErrorGroup | None) -> Finding:
    fix = "remove the cause"
    if latest is None:
        return replace(finding, fix=fix)
    if latest.ids:
        fix += f"; greenworker task {latest.ids[0]} has the details"
    text = ": ".join(filter(None, (finding.text, latest.exception, without_passwords(latest.error))))
    return replace(finding, text=text, fix=fix, action=("error", latest.name, latest.state, latest.exception))
