"""Reads from the schedule file of ``celery beat`` when it has last sent the entries that have an interval.

Celery counts an interval from the last run, and greenworker's beat aligns it to the clock. Without these times, up to
two intervals would pass at the switch, and a task that handles "the last hour" would miss some of its work.
"""

from __future__ import annotations

import glob
import logging
import shelve
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from celery.schedules import schedule

logger = logging.getLogger(__name__)

MAX_INTERVALS = 2  # an older run is from a file that was left behind, which must not make an entry due again


def last_runs(path: Path) -> dict[str, datetime]:
    """Return the time of each entry's last run, by name."""
    try:
        if not any(path.parent.glob(f"{glob.escape(path.name)}*")):  # some kinds of dbm add a suffix
            return {}
        with shelve.open(str(path), "r") as saved:
            entries = saved.get("entries", {})
        recent = filter(_is_recent_interval, entries.values())
        return {entry.name: entry.last_run_at.astimezone(UTC) for entry in recent}
    except Exception as exc:  # dbm and pickle raise errors of many kinds
        logger.warning(
            "Cannot read Celery's schedule file %s, so new entries count their first interval from now: %r. Delete the "
            "file if celery beat no longer runs",
            path,
            exc,
        )
        return {}


def _is_recent_interval(entry: Any) -> bool:
    if type(entry.schedule) is not schedule:
        return False
    age = datetime.now(UTC) - entry.last_run_at.astimezone(UTC)
    return bool(age < MAX_INTERVALS * entry.schedule.run_every)
