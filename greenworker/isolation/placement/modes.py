"""The ``isolation`` of each task name, and the verdict that its settings and its code give it before any run."""

from __future__ import annotations

from greenworker.app.app import App
from greenworker.app.send.routes import find_section
from greenworker.isolation.placement.task_code import gevent_use, process_use
from greenworker.isolation.placement.verdicts import Cause, Verdict
from greenworker.settings.baseline import PREFORK
from greenworker.settings.named import AUTO, GREEN, PROCESS

MAP_TASKS = ("celery.map", "celery.starmap")  # ``chunks`` sends these too


def isolation_modes(app: App) -> dict[str, str]:
    """Return the isolation of each task, by name. Celery's built-in tasks follow the project's."""
    modes = {}
    for task in app.tasks.values():
        modes[task.name] = _isolation_in_section(app, task.name) or task.isolation
    own = {mode for name, mode in modes.items() if not name.startswith("celery.")}
    if AUTO in own and app.settings.celery_pool == PREFORK:
        return modes
    built_in = [name for name in modes if name.startswith("celery.")]
    return modes | dict.fromkeys(built_in, PROCESS if own == {PROCESS} else GREEN)


def _isolation_in_section(app: App, name: str) -> str | None:
    section = find_section(app.settings.tasks, name)
    return None if section is None else section.isolation


def has_own_isolation(app: App, name: str) -> bool:
    """Return whether a section or a Celery task's option sets the task's isolation, or it differs from the default."""
    task = app.tasks[name]
    if _isolation_in_section(app, name):
        return True
    if hasattr(getattr(task, "celery", None), "isolation"):
        return True
    return bool(task.isolation != app.settings.task.isolation)


def first_verdict(app: App, name: str, mode: str) -> Verdict:
    """Return where a name runs while nothing has been learned about it. ``mode`` is ``auto`` or ``process``."""
    if mode == PROCESS:
        return Verdict(Cause.SETTING)
    if starter := process_use(app.tasks[name]):
        return Verdict(Cause.STARTS_PROCESSES, starter)
    if app.settings.celery_pool != PREFORK:
        return Verdict(Cause.BEGINS_GREEN, "the project is not one for prefork")
    begins_green = getattr(find_section(app.settings.tasks, name), "begins_green", None)
    if begins_green is None:
        begins_green = app.settings.task.begins_green
    if begins_green:
        return Verdict(Cause.BEGINS_GREEN, "--thread-safe or begins_green is set")
    if name in MAP_TASKS:
        return Verdict(Cause.RUNS_OTHER_TASKS)
    return Verdict(Cause.USES_GEVENT if gevent_use(app.tasks[name]) else Cause.NEW)
