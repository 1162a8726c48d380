"""Finds late-acked tasks that run for longer than a shutdown waits."""

from __future__ import annotations

from collections.abc import Iterator

from greenworker.diagnosis.model import WARNING, Deployment, Finding, Row, span


def check_shutdown(found: Deployment) -> Iterator[Finding]:
    runs = [run for node in found.vitals.values() for run in node.get("long_runs", ())]  # an older node has none
    longest = {run["name"]: run for run in sorted(runs, key=lambda run: run["seconds"])}
    return map(describe_long_run, longest.values())


def describe_long_run(run: Row) -> Finding:
    """Return the warning about a run, which has a ``name``, its ``seconds`` and the shutdown's ``timeout``."""
    text = (
        f"{run['name']} has run for {span(run['seconds'])}, but a shutdown waits only {span(run['timeout'])} for "
        "late-acked tasks, and then requeues them to start over"
    )
    fix = "raise [worker] shutdown_timeout above the longest task, and keep the service's stop timeout 30 s above that"
    return Finding(WARNING, "shutdown", text, fix)
