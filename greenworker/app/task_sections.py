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
    inheritance_advice,
    limit_sections,
    limits_of,
    setting_name,
)
from greenworker.app.ordering import check_order
from greenworker.app.services import limit_store, no_limit_store
from greenworker.app.task import Task
from greenworker.base.units import format_duration
from greenworker.broker.limits.notation import parse_fair
from greenworker.errors import SettingsError
from greenworker.settings.combining import MatchingSections, matching_sections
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
        if given := _given(task_sections(app.settings, task.name), TIME_LIMITS):
            yield task.name, tuple(given)


def keep_failed_for(app: App, task: Task) -> float:
    """Return the seconds for which a failure of ``task`` is kept, or 0."""
    own = task_sections(app.settings, task.name).get("keep_failed")
    return app.settings.task.keep_failed if own is None else float(own)


def is_keep_failed_set(app: App, task: Task) -> bool:
    """Return whether the operator has said for how long a failure of ``task`` is kept."""
    own = task_sections(app.settings, task.name).get("keep_failed")
    return own is not None or app.settings.origin("task", "keep_failed").is_set_by_operator


def history_for(app: App, name: str) -> float:
    """Return the seconds for which a run of the task ``name`` is kept in the history, or 0."""
    own = task_sections(app.settings, name).get("history")
    return app.settings.task.history if own is None else float(own)


def has_history(settings: Settings) -> bool:
    """Return whether the history is on for any task."""
    return bool(settings.task.history or any(section.history for section in settings.tasks.values()))


def task_sections(settings: Settings, name: str) -> MatchingSections[TaskPatternSettings]:
    """Return the sections that apply to a task.

    A wildcard such as ``*`` is meant for the project's tasks. Celery's own keep their policy: chords depend on it.
    """
    matching = matching_sections(settings.tasks, name)
    if name.startswith(BUILTIN_PREFIX):
        patterns = [each for each in matching.patterns if each.startswith(BUILTIN_PREFIX)]
        return MatchingSections(settings.tasks, patterns)
    return matching


def _given(matching: MatchingSections[TaskPatternSettings], keys: tuple[str, ...]) -> dict[str, Any]:
    return {key: value for key in keys if (value := matching.get(key)) is not None}


def _apply_section(app: App, task: Task) -> None:
    matching = task_sections(app.settings, task.name)

    def where(key: str) -> str:
        return setting_name(app.settings, f"task {matching.source(key)}", key, task.name)

    limits, policy = _given(matching, TIME_LIMITS), _given(matching, RETRY_POLICY)
    hard, soft = (limits.get(key, getattr(task, key)) for key in TIME_LIMITS)
    if limits and hard and soft and soft > hard:
        problem = f"its soft limit of {format_duration(soft)} would exceed its hard limit of {format_duration(hard)}"
        raise SettingsError(
            [f"{where(next(iter(limits)))}: {problem}; set both limits in [task {matching.patterns[0]}]"]
        )
    for key, value in limits.items():
        setattr(task, key, value)
    if (acks_late := matching.get("acks_late")) is not None:
        task.acks_late = acks_late
        if (celery_task := getattr(task, "celery", None)) is not None:  # Celery's Request reads it there
            celery_task.acks_late = acks_late
    for key in EXCEPTION_LISTS:
        if key in policy:
            policy[key] = exception_classes_named(where(key), policy[key])
    if isinstance(delays := policy.get("retry_backoff"), tuple):
        if getattr(task, "celery", None) is not None:
            problem = "expected one duration, got a list. Celery makes this task's retries, and can only double a delay"
            advice = inheritance_advice("task", matching, "retry_backoff")
            raise SettingsError([f"{where('retry_backoff')}: {problem}; write the first delay alone{advice}"])
        retries_for_ever = task.max_retries is None  # which no section could ask for again
        if not (retries_for_ever or _has_own_max_retries(matching)):
            policy["max_retries"] = len(delays)
    if policy:
        try:
            task.use_retry_policy(policy)
        except ValueError as exc:
            key = next(iter(policy))
            raise SettingsError([f"{where(key)}: {exc}{inheritance_advice('task', matching, key)}"]) from None


def _has_own_max_retries(matching: MatchingSections[TaskPatternSettings]) -> bool:
    """Return whether ``max_retries`` is in the section of ``retry_backoff``, or in a more specific one."""
    limit, delays = matching.source("max_retries"), matching.source("retry_backoff")
    if limit is None or delays is None:
        return False
    return matching.patterns.index(limit) <= matching.patterns.index(delays)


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
    check_order(task, acks_late=task.acks_late, priority=task.priority)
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
    error = no_limit_store(app.settings)
    matching = limit_sections(app.settings, task.name)
    for key in needing:
        if (pattern := matching.source(key)) is not None:
            raise SettingsError([f"{setting_name(app.settings, f'limit {pattern}', key, task.name)}: {error}"])
    raise type(error)(f"task {task.name}, {needing[0]}: {error}")
