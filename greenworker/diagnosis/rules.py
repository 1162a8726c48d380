"""The list of rules about a deployment, and those about the processes of one supervisor, which only it can see."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from greenworker.diagnosis.errors import check_breakers, check_failures, check_retries, check_room
from greenworker.diagnosis.holds import check_holds
from greenworker.diagnosis.memory import check_memory
from greenworker.diagnosis.model import LEVELS, PROBLEM, RECENT, WARNING, Deployment, Finding, Row, span
from greenworker.diagnosis.queues import check_queues
from greenworker.diagnosis.refusals import check_failing_hosts, check_outages, check_refusals
from greenworker.diagnosis.schedule import check_schedule
from greenworker.diagnosis.shared_state import check_shared_state
from greenworker.diagnosis.shutdown import check_shutdown
from greenworker.diagnosis.stuck import check_stuck
from greenworker.diagnosis.task_controls import check_task_controls

RULES = (
    check_stuck,
    check_holds,
    check_queues,
    check_breakers,
    check_retries,
    check_failures,
    check_outages,
    check_failing_hosts,
    check_refusals,
    check_schedule,
    check_shutdown,
    check_memory,
    check_shared_state,
    check_task_controls,
)
MAX_PENDING_RESULTS = 100
MAX_FINDINGS = 500


def check_deployment(found: Deployment) -> Iterator[Finding]:
    """Apply all rules."""
    yield from check_room("broker", found.broker, found.time)
    for rule in RULES:
        yield from rule(found)


def worst_first(status: Row, found: Deployment) -> list[dict[str, Any]]:
    """Return what the dashboard and the metrics show: the findings that have a ``kind``."""
    labelled = [each for each in (*check_processes(status), *check_deployment(found)) if each.kind]
    return [asdict(each) for each in sorted(labelled, key=lambda each: -LEVELS.index(each.level))[:MAX_FINDINGS]]


def check_processes(status: Row) -> Iterator[Finding]:
    """Check a supervisor's ``/status``."""
    processes = status["processes"]
    for each in processes:
        name, by = each["name"], each["blocked_by"] or {}
        if each["blocked_for"]:
            text = f"{by.get('name') or 'Code outside any task'} has blocked {name} for {span(each['blocked_for'])}"
            text += f", and {each['running'] - 1:,} other task(s) in it must wait" if each["running"] > 1 else ""
            fix, action = ("give it isolation = process", ("stack", by["id"])) if by.get("id") else ("", ())
            yield Finding(PROBLEM, "processes", text, fix, "blocked", name, action)
        elif each["idle_because"] and (status["why"] or each["state"] == "ready"):  # not the others in a reload
            yield Finding(PROBLEM, "processes", f"{name} is not consuming: {each['idle_because']}", "", "idle", name)
        if each["last_end"].startswith("by ") and status["time"] - each["started_at"] < RECENT:  # by a signal
            text = f"The previous process of {name} was killed {each['last_end']}"
            yield Finding(WARNING, "processes", text, "", "killed", name)
    if status["why"] and not any(each["blocked_for"] or each["idle_because"] for each in processes):
        level = PROBLEM if status["state"] == "ready" else WARNING
        yield Finding(level, "processes", f"No process is consuming: {status['why']}", "", "idle")
    if status["queues_fault"] and not all(each["blocked_for"] for each in processes):
        yield Finding(PROBLEM, "broker", f"Queue depths are unavailable: {status['queues_fault']}", "", "broker")
    waiting = status["totals"]["results_waiting"]
    if status["results_fault"]:
        text = f"Results cannot be stored: {status['results_fault']}" + (f"; {waiting:,} wait" if waiting else "")
        yield Finding(PROBLEM, "backend", text, "", "backend")
    elif waiting > MAX_PENDING_RESULTS:
        yield Finding(WARNING, "backend", f"{waiting:,} results are not stored yet", "", "backend")
