"""Finds periodic tasks that are overdue, and schedules that no beat sends.

Celery's beat leaves no trace on the broker. So where greenworker's does not send a task, its runs in workers count.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from greenworker.base.units import DAY, MINUTE
from greenworker.control.diagnosis.backlogs import age_of
from greenworker.control.diagnosis.model import UNKNOWN, WARNING, Deployment, Finding, ScheduleEntry, listing, span

GRACE = MINUTE  # a takeover takes 20 s, and clocks may differ
CLOCK_TOLERANCE = GRACE / 2  # by which a run may seem to be earlier than it was due
STALE_AFTER = 7 * DAY  # older progress says nothing about the present: the project may use Celery's beat again
START_BEAT = "run greenworker beat, or add -B to a worker"


def timetable(found: Deployment) -> list[ScheduleEntry]:
    """Return the periodic tasks, with when a worker has last ``seen`` each, and whether it is ``overdue``."""
    entries = [replace(entry, seen=_last_seen(found, entry.task)) for entry in found.schedule.entries]
    return [replace(entry, overdue=_is_overdue(found, entry)) for entry in entries]


def _last_seen(found: Deployment, name: str) -> float | None:
    tasks = found.task_vitals(name)
    if any(task.running or task.waiting for task in tasks):
        return found.schedule.time
    return max((found.schedule.time - task.ended_ago for task in tasks if task.ended_ago is not None), default=None)


def _is_overdue(found: Deployment, entry: ScheduleEntry) -> bool:
    """Go by the record of greenworker's beat if that sends the task, and otherwise by the runs that workers saw."""
    now = found.schedule.time
    if _is_sent_by_our_beat(found, entry):
        return entry.due is not None and now - entry.due > GRACE
    if entry.expected_since is None:
        return False
    latest_start = now - min((node.uptime for node in found.vitals.values()), default=0.0)
    if latest_start >= entry.expected_since:  # The task may have run in a worker that has been restarted since.
        return False
    return entry.seen is None or entry.seen + CLOCK_TOLERANCE < entry.expected_since


def _is_sent_by_our_beat(found: Deployment, entry: ScheduleEntry) -> bool:
    """A running beat of greenworker is the leader, and lists its tasks on the broker."""
    return found.schedule.has_leader and entry.listed


def check_fault(found: Deployment) -> Iterator[Finding]:
    if found.schedule.fault:
        yield Finding(UNKNOWN, "schedule", f"The periodic tasks were not checked: {found.schedule.fault}")


def check_schedule(found: Deployment) -> Iterator[Finding]:
    entries = timetable(found)
    is_our_beat_running = found.schedule.has_leader
    if is_our_beat_running:
        ours = [entry for entry in entries if _is_sent_by_our_beat(found, entry)]
        others = [entry for entry in entries if not _is_sent_by_our_beat(found, entry)]
        yield from _check_our_beat(ours, found.schedule.time)
        yield from _check_other_beat(found, others)
    elif _has_our_beat_stopped(entries, found.schedule.time):
        text = f"Beat has stopped, so nothing sends {_names(entries)}"
        yield Finding(WARNING, "schedule", text, START_BEAT, "no_beat")
    else:
        yield from _check_other_beat(found, entries)


def _check_our_beat(entries: Sequence[ScheduleEntry], now: float) -> Iterator[Finding]:
    if late := [entry for entry in entries if entry.overdue]:
        earliest = min(entry.due or now for entry in late)
        text = f"Overdue for {span(now - earliest)}, although beat runs: {_names(late)}"
        yield Finding(WARNING, "schedule", text, "see beat's log for what it cannot send", "overdue", late[0].name)


def _has_our_beat_stopped(entries: Sequence[ScheduleEntry], now: float) -> bool:
    """Return whether it has sent these tasks lately, and no other beat has taken over.

    Call this only if no beat of greenworker is the leader. A run seen well after its task was due then has another
    sender.
    """
    ours = [entry for entry in entries if entry.listed and now - (entry.due or now) < STALE_AFTER]
    is_taken_over = any(entry.seen > entry.due + GRACE for entry in ours if entry.seen and entry.due)
    return bool(ours) and not is_taken_over


def _check_other_beat(found: Deployment, entries: Sequence[ScheduleEntry]) -> Iterator[Finding]:
    """Check the periodic tasks that greenworker's beat does not send.

    Another beat, such as Celery's, may send them. The only evidence of that is the runs that workers have seen.
    """
    missed = [entry for entry in entries if entry.overdue]
    # If even one task is on time, some beat is running. A task that seems missed may then have run on a node that has
    # since stopped, so the finding is only UNKNOWN.
    is_any_sent = any(entry.seen and not entry.overdue for entry in entries)
    has_no_sign_of_beat = bool(entries) and not is_any_sent
    if missed and has_no_sign_of_beat and _sees_every_run(found):
        text = f"No beat sends these periodic tasks, which were due and have not run: {_names(missed)}"
        yield Finding(WARNING, "schedule", text, START_BEAT, "no_beat")
    elif missed or has_no_sign_of_beat:
        text = f"No greenworker beat sends these, and no worker remembers a recent run: {_names(missed or entries)}"
        yield Finding(UNKNOWN, "schedule", text, f"unless celery beat sends them, {START_BEAT}")


def _sees_every_run(found: Deployment) -> bool:
    """Return whether a task that was sent would have reached a worker that reports it."""
    if not found.nodes.keys() <= found.vitals.keys():
        return False
    filled = [queue for queue in found.queues if queue.depth]
    if any(queue.paused or not queue.consumers for queue in filled):
        return False
    return all(age_of(found, queue) < GRACE / 2 for queue in filled)


def _names(entries: Sequence[ScheduleEntry]) -> str:
    return listing(each.name if each.name == each.task else f"{each.name} ({each.task})" for each in entries)
