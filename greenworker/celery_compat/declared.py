"""Where a Celery project's tasks will run, as far as that is known before its startup signals are sent.

A worker that has the wrong pool starts again. If it found that out after the signals, their receivers would run twice.
"""

from __future__ import annotations

from typing import Any

from greenworker.celery_compat.config.settings import apply_overrides, with_pool_of_project
from greenworker.execution.isolation.modes import Declared
from greenworker.settings.model import Settings
from greenworker.settings.named import ISOLATIONS


def declared_by(celery: Any, settings: Settings) -> Declared:
    """Return what the import has declared. Like Celery's worker before ``celeryd_init``, this finalizes the app."""
    apply_overrides(settings, celery)  # first, because finalizing copies settings into the tasks
    isolations = {name: _isolation_of(task) for name, task in celery.tasks.items()}
    return Declared(with_pool_of_project(settings, celery), isolations)


def _isolation_of(task: Any) -> str | None:
    isolation = getattr(task, "isolation", None)
    is_ours = isinstance(isolation, str) and isolation in ISOLATIONS  # it may be the project's own attribute
    return isolation if is_ours else None
