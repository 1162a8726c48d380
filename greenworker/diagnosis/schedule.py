"""Finds periodic tasks that are overdue, and schedules that no beat sends.

Celery's beat leaves no trace on the broker. So where greenworker's does not send a task, its runs in workers count.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from greenworker.base.units import DAY, MINUTE
from greenworker.diagnosis.model import UNKNOWN, WARNING, Deployment, Finding, listing, span
from greenworker.diagnosis.queues import age_of

GRACE = MINUTE  # a takeover takes 20 s, and clocks may differ
STALE_AFTER = (
    7 * DAY
)  # progress this far behind says nothing about the present: the project may use Celery's beat again
START_BEAT = "run greenworker beat, or add -B to a worker"


def timetable(found: Deployment) -> list[dict[str, Any]]:
    """Return the periodic tasks, with when a worker has last ``seen`` each, and whether it is ``overdue``."""
    now = found.schedule.get("time", 0.0)  # that of the vitals too
    watched_since = now - min((node["uptime"] for node in found.vitals.values()), default=0.0)
    rows = []
    for entry in found.schedule.get("entries", ()):
        agos = [0.0 if task["running"] or task["waiting"] else task["ended_ago"] for task in found.task(entry["task"])]
        seen = max((now - ago for ago in agos if ago is not None), default=None)
        if found.schedule["has_leader"] and entry["listed"]:
            overdue = entry["due"] is not None and now - entry["due"] > GRACE
        else:
            expected = entry["expected_since"]
            overdue = expected is not None and max(watched_since, (seen or 0.0) + GRACE / 2) < expected
        rows.append({**entry, "seen": seen, "overdue": overdue})
    return rows


def check_schedule(found: Deployment) -> Iterator[Finding]:
    now = found.schedule.get("time", 0.0)
    rows = timetable(found)
    listed = [row for row in rows if row["listed"] and now - (row["due"] or now) < STALE_AFTER]
    if found.schedule.get("has_leader"):
        if late := [row for row in rows if row["listed"] and row["overdue"]]:
            text = f"Overdue for {span(now - min(row['due'] for row in late))}, although beat runs: {_names(late)}"
            yield Finding(
                WARNING, "schedule", text, "see beat's log for what it cannot send", "overdue", late[0]["name"]
            )
        rows = [row for row in rows if not row["listed"]]
    elif listed and not any(row["seen"] and row["due"] and row["seen"] > row["due"] + GRACE for row in listed):
        yield Finding(WARNING, "schedule", f"Beat has stopped, so nothing sends {_names(rows)}", START_BEAT, "no_beat")
        return
    missed = [row for row in rows if row["overdue"]]
    is_sent = any(row["seen"] and not row["overdue"] for row in rows)  # a node that ran the others may have left since
    if missed and not is_sent and _sees_every_run(found):
        text = f"No beat sends these periodic tasks, which were due and have not run: {_names(missed)}"
        yield Finding(WARNING, "schedule", text, START_BEAT, "no_beat")
    elif unseen := missed or ([] if is_sent else rows):
        text = f"No greenworker beat sends these, and no worker remembers a recent run: {_names(unseen)}"
        yield Finding(UNKNOWN, "schedule", text, f"unless celery beat sends them, {START_BEAT}")


def _sees_every_run(found: Deployment) -> bool:
    """Return whether a task that was sent would have reached a worker that reports it."""
    return set(found.nodes) <= set(found.vitals) and all(
        queue["consumers"] and not queue["paused"] and (age_of(found, queue) or 0.0) < GRACE / 2
        for queue in found.queues
        if queue["depth"]
    )


def _names(rows: list[dict[str, Any]]) -> str:
    return listing(row["name"] if row["name"] == row["task"] else f"{row['name']} ({row['task']})" for row in rows)
