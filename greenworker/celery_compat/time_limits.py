"""The time limits that Celery's pool ignores, or that its tasks can catch.

Rule: they stay off unless the operator turns them on. A task may have been exceeding such a limit for years.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

from greenworker.app.app import App
from greenworker.app.limits import BUILTIN_PREFIX
from greenworker.app.task_sections import TIME_LIMITS, fixed_time_limits
from greenworker.celery_compat.requests import CeleryTask
from greenworker.execution.isolation.modes import Modes
from greenworker.green.backends import get_backend
from greenworker.settings.baseline import PATCHED_POOLS

IGNORED_BY_POOL = {"gevent": ("soft_time_limit",), **dict.fromkeys(("eventlet", "threads", "solo"), TIME_LIMITS)}
MAX_NAMES = 5


def ignore_time_limits(app: App) -> None:
    """Set ``ignored_limits`` and ``hard_limit_error`` in each of the app's tasks."""
    settings = app.settings
    is_enforced = settings.task.enforce_time_limits and settings.celery_pool in PATCHED_POOLS
    ignored = IGNORED_BY_POOL.get(str(settings.celery_pool), ())
    if is_enforced or not ignored:
        return
    in_children = Modes(app)
    in_sections = dict(fixed_time_limits(app)) if settings.celery_pool in PATCHED_POOLS else {}
    for task in app.tasks.values():
        if task.name in in_children:
            continue
        fixed = in_sections.get(task.name, ())
        task.ignored_limits = frozenset(ignored).difference(fixed)
        if not fixed:
            cast(CeleryTask, task).hard_limit_error = get_backend(settings.worker.pool).timeout_error


def describe_ignored(app: App) -> Iterator[str]:
    """Yield a warning that names the limits that are set and ignored, unless the operator has decided."""
    settings = app.settings
    if settings.task.enforce_time_limits is False:
        return
    limits = [f"{limit} of {_shorten(names)}" for limit in TIME_LIMITS if (names := _tasks_that_ignore(app, limit))]
    if not limits:
        return
    cure = "set [task] enforce_time_limits = yes"
    if settings.celery_pool not in PATCHED_POOLS:
        cure = "give these tasks isolation = process"
    yield (
        f"As in Celery's {settings.celery_pool} pool, these limits have no effect: {'; '.join(limits)}. To apply them, "
        f"{cure}. To hide this line, set [task] enforce_time_limits = no"
    )


def _tasks_that_ignore(app: App, limit: str) -> list[str]:
    tasks = (task for task in app.tasks.values() if not task.name.startswith(BUILTIN_PREFIX))
    return sorted(task.name for task in tasks if limit in task.ignored_limits and getattr(task, limit))


def _shorten(names: list[str]) -> str:
    more = len(names) - MAX_NAMES
    return ", ".join(names[:MAX_NAMES]) + (f" and {more:,} more" if more > 0 else "")
