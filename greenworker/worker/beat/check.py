"""Warns, once after the start, if an App has periodic tasks that no node sends."""

from __future__ import annotations

import logging
import threading

from greenworker.app.app import App

logger = logging.getLogger(__name__)

CHECK_DELAY = 30.0  # seconds for a beat that starts with this worker, or takes over from a dead leader


def check_beat_later(app: App) -> None:
    """Schedule ``check_beat``, except for a Celery project: Celery's own beat leaves no trace on the broker."""
    if app.settings.beat.enabled or hasattr(app, "celery"):
        return
    if app.periodic_settings or app.periodic_tasks:
        timer = threading.Timer(CHECK_DELAY, check_beat, (app,))
        timer.daemon = True
        timer.start()


def check_beat(app: App) -> None:
    """Log a warning if the broker knows of no beat for the schedule of ``app``."""
    from greenworker.worker.beat.report import schedule_report  # lazy: few workers need it

    report = schedule_report(app)
    if "fault" in report:
        logger.info("Cannot check whether a beat sends the periodic tasks: %s", report["fault"])
    elif report and not report["has_leader"]:
        logger.warning(
            "No node sends this app's %d periodic task(s), such as %s: set [beat] enabled = yes (-B), or run "
            "greenworker beat",
            len(report["entries"]),
            report["entries"][0]["name"],
        )
