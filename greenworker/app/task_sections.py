"""Applies ``[task PATTERN]`` to an App's tasks, and checks that their limits can work.

Rule: a starting worker, the check before a reload and ``check-config --import`` all call ``prepare_tasks``, so that
they accept the same files.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from greenworker.app.app import App
from greenworker.app.limits import (
    BUILTIN_PREFIX,
    exception_classes_named,
    fair_pattern,
    limit_section,
    limits_of,
    setting_name,
)
from greenworker.app.send.routes import find_pattern
from greenworker.app.services import limit_store, no_limit_store
from greenworker.app.task import Task
from greenworker.base.units import format_duration
from greenworker.broker.limits.notation import parse_fair
from greenworker.errors import SettingsError
from greenworker.settings.model import Settings
from greenworker.settings.named import TaskPatternSettings

TIME_LIMITS = ("time_limit", "soft_time_limit")
EXCEPTION_LISTS = ("autoretry_for", "dont_autoretry_for")
RETRY_POLICY = (
    *(*EXCEPTION_LISTS, "max_retries", "default_retry_delay"),
    *("retry_backoff", "retry_backoff_max", "retry_jitter"),
)
MAX_PROBLEMS = 20  # one wrong line may match thousands of tasks


def prepare_tasks(app: App) -> None:
    """Apply and check the sections that match each task. Idempotent.

    Raise SettingsError for sections that do not fit, and AppError for a limit in the code that needs a missing store.
    """
    problems: list[str] = []
    for task in app.tasks.values():
        for step in (_apply_section, _check_limits):
            try:
                step(app, task)
            except SettingsError as exc:
                problems += exc.problems
    problems += _unknown_fair_keys(app)
    problems += _hosts_without_store(app.settings)
    if problems:
        raise SettingsError(problems[:MAX_PROBLEMS])


def fixed_time_limits(app: App) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each task whose section sets time limits, with the names of those."""
    for task in app.tasks.values():
        if given := _given(_task_section(app, task.name)[1], TIME_LIMITS):
            yield task.name, tuple(given)


def keep_failed_for(app: App, task: Task) -> float:
    """Return the seconds for which a failure of ``task`` is kept, or 0."""
    own = getattr(_task_section(app, task.name)[1], "keep_failed", None)
    return app.settings.task.keep_failed if own is None else float(own)


def is_keep_failed_set(app: App, task: Task) -> bool:
    """Return whether the operator has said for how long a failure of ``task`` is kept."""
    own = getattr(_task_section(app, task.name)[1], "keep_failed", None)
    return own is not None or app.settings.origin("task", "keep_failed").is_set_by_operator


def history_for(app: App, name: str) -> float:
    """Return the seconds for which a run of the task ``name`` is kept in the history, or 0."""
    own = getattr(_task_section(app, name)[1], "history", None)
    return app.settings.task.history if own is None else float(own)


def has_history(settings: Settings) -> bool:
    """Return whether the history is on for any task."""
    return bool(settings.task.history or any(section.history for section in settings.tasks.values()))


def _task_section(app: App, task_name: str) -> tuple[str, TaskPatternSettings | None]:
    """Return the task's section and its name. Celery's own tasks keep their policy: chords depend on it."""
    pattern = find_pattern(app.settings.tasks, task_name)
    if pattern is None or (task_name.startswith(BUILTIN_PREFIX) and not pattern.startswith(BUILTIN_PREFIX)):
        return "", None
    return f"task {pattern}", app.settings.tasks[pattern]


def _given(section: TaskPatternSettings | None, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: value for name in names if (value := getattr(section, name, None)) is not None}


def _apply_section(app: App, task: Task) -> None:
    name, section = _task_section(app, task.name)
    limits, policy = _given(section, TIME_LIMITS), _given(section, RETRY_POLICY)
    hard, soft = (limits.get(key, getattr(task, key)) for key in TIME_LIMITS)
    if limits and hard and soft and soft > hard:
        where = setting_name(app.settings, name, next(iter(limits)), task.name)
        problem = f"its soft limit of {format_duration(soft)} would exceed its hard limit of {format_duration(hard)}"
        raise SettingsError([f"{where}: {problem}; set both limits in this section"])
    for key, value in limits.items():
        setattr(task, key, value)
    if section is not None and section.acks_late is not None:
        task.acks_late = section.acks_late
        if (celery_task := getattr(task, "celery", None)) is not None:  # Celery's Request reads it there
            celery_task.acks_late = section.acks_late
    for key in EXCEPTION_LISTS:
        if key in policy:
            policy[key] = exception_classes_named(setting_name(app.settings, name, key, task.name), policy[key])
    if policy:
        try:
            task.use_retry_policy(policy)
        except ValueError as exc:
            where = setting_name(app.settings, name, next(iter(policy)), task.name)
            raise SettingsError([f"{where}: {exc}"]) from None


def _unknown_fair_keys(app: App) -> list[str]:
    """Return a problem for each section whose ``fair`` names an argument that none of its tasks has."""
    problems: dict[str, str] = {}
    fitting = set()
    for task in app.tasks.values():
        pattern = fair_pattern(task)
        if pattern is None:
            continue
        where = f"{app.settings.origin(f'limit {pattern}', 'fair')}: [limit {pattern}] of task {task.name}"
        try:
            parse_fair(where, str(app.settings.limits[pattern].fair), task.declared_function)
            fitting.add(pattern)
        except ValueError as exc:
            problems.setdefault(pattern, str(exc))
    return [problem for pattern, problem in problems.items() if pattern not in fitting]


def _hosts_without_store(settings: Settings) -> list[str]:
    """Return a problem for each ``[host PATTERN]`` whose ``max_running`` several processes cannot count together."""
    has_processes = (settings.worker.processes or 1) > 1
    needing = [
        f"host {pattern}"
        for pattern, section in settings.hosts.items()
        if section.max_running and (has_processes or section.running_scope == "cluster")
    ]
    if needing and (store := limit_store(settings)) is not None:
        store.close()
        return []
    return [f"{settings.origin(name, 'max_running')}: [{name}] {no_limit_store(settings)}" for name in needing]


def _check_limits(app: App, task: Task) -> None:
    limits = limits_of(task)
    if limits.debounce is not None:
        app.debounced |= {task.name}
    needing = limits.needing_store
    if not needing:
        return
    store = limit_store(app.settings)
    if store is not None:
        store.close()
        return
    error, (name, section) = no_limit_store(app.settings), limit_section(task)
    if "fair" in needing and (pattern := fair_pattern(task)) is not None:
        raise SettingsError([f"{setting_name(app.settings, f'limit {pattern}', 'fair', task.name)}: {error}"])
    for key in needing:
        if getattr(section, key, None) is not None:
            raise SettingsError([f"{setting_name(app.settings, name, key, task.name)}: {error}"])
    raise type(error)(f"task {task.name}, {needing[0]}: {error}")
