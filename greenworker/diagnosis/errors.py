"""Finds tasks that fail or keep retrying, open circuit breakers, and a server that is short of room."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import replace

from greenworker.base.units import MINUTE
from greenworker.diagnosis.model import PROBLEM, RECENT, WARNING, Deployment, Finding, Row
from greenworker.protocol.results import FAILURE, RETRY

MIN_FAILURES = 5  # a task with this many failures is a problem if most of its runs fail
MIN_RETRIES, RETRY_STORM = 20, 50  # without a success, for a warning and for a problem
MAX_BREAKERS = 10

_ALARM_FIXES = {
    ("RabbitMQ", "memory"): "consume or purge the longest queues, or raise vm_memory_high_watermark",
    ("Redis", "memory"): "consume or purge the longest queues, let results expire sooner, or raise maxmemory",
    ("Redis", "disk"): "free disk space on its machine; its log says why it cannot save",
}
NO_EVICTION = "set maxmemory-policy to noeviction, and keep caches on another server"


def check_room(role: str, health: Row, now: float) -> Iterator[Finding]:
    """Check the broker or the result backend, as ``role`` says."""
    product = "Redis" if health.get("product") == "Valkey" else health.get("product", "")
    for alarm in health.get("alarms") or ():
        fix = _ALARM_FIXES.get((product, alarm), f"free {alarm} space on its machine")
        text = f"The {role} has a {alarm} alarm, and may accept nothing new"
        yield Finding(PROBLEM, "alarms", text, fix, "alarm", alarm)
    if holder := health.get("old_snapshot"):
        text = f"An old snapshot keeps dead rows in the {role}, which slows the workers. It belongs to {holder}"
        fix = "end that transaction, or drop that slot; idle_in_transaction_session_timeout ends forgotten ones"
        yield Finding(WARNING, "vacuum", text, fix, "old_snapshot")
    is_recent = now - (health.get("evicted_at") or -RECENT) < RECENT
    if health.get("evicted_keys") and (is_recent or health.get("eviction_policy") != "noeviction"):
        text = f"The {role} has evicted {health['evicted_keys']:,} key(s) since it started, so data may have been lost"
        yield Finding(PROBLEM if is_recent else WARNING, "eviction", text, NO_EVICTION, "evictions")


def check_breakers(found: Deployment) -> Iterator[Finding]:
    for each in found.breakers[:MAX_BREAKERS]:
        name, key, limit = each["name"], each["key"], each["limit"]
        title, words = (f"{name} for {key}", [name, f"key={key}"]) if key else (name, [name])
        state = "is open" if limit == 1 else f"is recovering, with {limit} tasks at a time"
        text = f"The circuit breaker of {title} {state}; {each['waiting']:,} task(s) wait"
        text += f". Last error: {each['error']}" if each["error"] else ""
        fix = f"repair the service; to resume now: greenworker control close_breaker {shlex.join(words)}"
        level = PROBLEM if each["waiting"] and limit == 1 else WARNING
        yield Finding(level, "breakers", text, fix, "breaker", title, ("close_breaker", name, key))
    if more := found.breakers[MAX_BREAKERS:]:
        waiting = sum(each["waiting"] for each in more)
        text = f"{len(more):,} more are open or recovering; {waiting:,} task(s) wait for them"
        yield Finding(WARNING, "breakers", text, "repair the services", "breaker")


def check_retries(found: Deployment) -> Iterator[Finding]:
    for name, streak, last, runs in _errors(found, RETRY, RECENT):
        if streak >= MIN_RETRIES or runs["retried"] >= max(MIN_RETRIES, runs["ended"] / 2):
            when = f"{streak:,} times in a row" if streak >= MIN_RETRIES else _share(runs, "retried")
            level = PROBLEM if streak >= RETRY_STORM else WARNING
            yield _with_error(Finding(level, "retries", f"{name} was retried {when}", "", "retry_storm", name), last)


def check_failures(found: Deployment) -> Iterator[Finding]:
    for name, streak, last, runs in _errors(found, FAILURE, MINUTE):
        if runs["failed"] or last:
            when = f"{streak:,} times in a row" if streak >= MIN_FAILURES else _share(runs, "failed")
            is_bad = streak >= MIN_FAILURES or runs["failed"] >= max(MIN_FAILURES, runs["ended"] / 2)
            level = PROBLEM if is_bad else WARNING
            yield _with_error(Finding(level, "failures", f"{name} failed {when}", "", "failing", name), last)


def _errors(found: Deployment, state: str, period: float) -> Iterator[tuple[str, int, Row, Row]]:
    """Yield each task with its errors since its last success, its latest group of them if any, and its runs."""
    groups: dict[str, list[Row]] = {name: [] for name in found.runs}
    for group in found.errors:
        if group["state"] == state and found.time - group["at"] < period:
            groups.setdefault(group["name"], []).append(group)
    for name, own in groups.items():
        runs = found.runs.get(name, {"ended": 0, "failed": 0, "retried": 0})
        yield name, sum(each.get("streak", 0) for each in own), max(own, key=lambda each: each["at"], default={}), runs


def _share(runs: Row, outcome: str) -> str:
    share = f"in {runs[outcome]:,} of {runs['ended']:,} run(s) on this worker " if runs[outcome] else ""
    return f"{share}in the last minute"


def _with_error(finding: Finding, last: Row) -> Finding:
    return replace(
        finding,
        text=": ".join(filter(None, (finding.text, last.get("exception"), last.get("error")))),
        fix="remove the cause" + (f"; greenworker task {last['ids'][0]} has the details" if last.get("ids") else ""),
        action=("error", last["name"], last["state"], last["exception"]) if last else (),
    )
