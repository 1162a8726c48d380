"""Reads an app's schedule and beat's progress, as plain data for ``control/diagnosis/schedule``."""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any

from greenworker.app.app import App
from greenworker.app.periodic import PeriodicTask
from greenworker.broker.beat import Progress
from greenworker.broker.drivers import driver_class_for
from greenworker.control.diagnosis.schedule import GRACE
from greenworker.schedules import PolledSchedule, latest, time_zone
from greenworker.worker.beat.scheduler import beat_store, leases
from greenworker.worker.beat.timetable import periodic_tasks

IMPLICIT = "celery.backend_cleanup"  # Celery schedules it even in projects that never meant to run beat
MAX_ENTRIES = 200
LOOK_BACK = timedelta(days=32)


def schedule_report(app: App) -> dict[str, Any]:
    """Return the ``entries`` at ``time``, and whether beat ``has_leader``; or else the ``fault`` that prevents it."""
    now, zone = datetime.now(UTC), time_zone(app.settings.beat.timezone)
    try:
        tasks = [task for task in periodic_tasks(app, now)[0] if task.name != IMPLICIT][:MAX_ENTRIES]
        if not tasks:
            return {}
        if not driver_class_for(app.settings.broker.url[0]).stores_beat_lease:
            return {"fault": "this broker does not record whether beat is running"}
        with closing(leases(app, beat_store(app), tasks)) as stored:
            progress = stored.progress()
            has_leader = bool(progress) and stored.has_leader()
        entries = [_entry(task, progress.get(task.name), now, zone) for task in tasks]
    except Exception as exc:  # the broker is down, or the project's schedule raises; all else can still be checked
        return {"fault": str(exc)}
    return {"time": now.timestamp(), "has_leader": has_leader, "entries": entries}


def _entry(task: PeriodicTask, progress: Progress | None, now: datetime, zone: tzinfo) -> dict[str, Any]:
    """Describe a periodic task. Times are Unix times, or None if unknown.

    If it is ``listed`` on the broker, our beat has last ``sent`` it, and must do so again when it is ``due``. Any beat,
    even Celery's, should have sent it after ``expected_since``.
    """
    schedule, times = task.schedule, dict[str, datetime | None].fromkeys(("next", "due", "expected_since"))
    if not isinstance(schedule, PolledSchedule):  # only beat may ask those
        times["next"] = coming = schedule.after(now, zone)
        if progress is not None and progress.schedule.startswith(f"{schedule} "):
            times["due"] = schedule.after(datetime.fromtimestamp(progress.done, UTC), zone)
        until = now - timedelta(seconds=GRACE)
        if coming and str(schedule).startswith("every "):  # Celery's beat counts an interval from its own start
            times["expected_since"] = until - ((schedule.after(coming, zone) or coming) - coming)
        elif coming:
            times["expected_since"] = latest(schedule, now - LOOK_BACK, until, zone)
    return {
        "name": task.name,
        "task": task.call.task,
        "schedule": schedule.words,
        "listed": progress is not None,
        "sent": (progress and progress.sent) or None,
        **{key: moment and moment.timestamp() for key, moment in times.items()},
    }
