"""Refuses a concurrency of ``auto`` wherever Celery would not take it.

In Celery 5.7, it means one task per core. Whoever writes it beside greenworker's own settings expects far more, and
would become slow without noticing. The settings themselves refuse it in INI files and in variables.
"""

from __future__ import annotations

import os
import sys

from greenworker.app.app import App
from greenworker.errors import SettingsError
from greenworker.settings.celery_defaults import AUTO_FLAG, AUTO_ORIGINS
from greenworker.settings.kinds import CHOOSE_SLOTS
from greenworker.settings.model import Settings
from greenworker.settings.named import GREEN

FIRST_CELERY = (5, 7)  # that takes auto
VARIABLE = "CELERY_WORKER_CONCURRENCY"  # which stands for the flag


def check_auto_concurrency(settings: Settings, app: App | None) -> None:
    """Raise SettingsError unless the concurrency is a number, or Celery's ``auto``. ``app`` is None if not imported."""
    origin = settings.origin("worker", "concurrency")
    if origin not in AUTO_ORIGINS:
        return
    reason = _reason_to_refuse(settings, app)
    if not reason:
        return
    where = str(origin)
    if origin == AUTO_FLAG and os.environ.get(VARIABLE, "").lower() == "auto":
        where = f"{VARIABLE}=auto"
    raise SettingsError(
        [f"{where}: expected a number, because auto means only one task per core, {reason}. {CHOOSE_SLOTS}"]
    )


def _reason_to_refuse(settings: Settings, app: App | None) -> str:
    if settings.task.thread_safe or any(section.thread_safe for section in settings.tasks.values()):
        return "which would waste --thread-safe"
    isolations = [section.isolation for section in settings.tasks.values()]
    if settings.origin("task", "isolation").is_set_by_operator:
        isolations.append(settings.task.isolation)
    if app is not None:
        isolations += [task.given.get("isolation") for task in app.tasks.values()]
    if GREEN in isolations:
        return "which would waste isolation = green"
    if app is None:
        return ""
    if settings.celery_pool is None:
        return "and only in a Celery project"
    celery = sys.modules["celery"]
    if celery.VERSION[:2] < FIRST_CELERY:
        return f"and only from Celery 5.7 on, but this is Celery {celery.__version__}"
    return ""
