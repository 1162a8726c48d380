"""Finds sections about tasks that are valid, but probably not what was meant."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping
from typing import Any

from greenworker.app.app import App
from greenworker.base import patterns
from greenworker.base.introspection import signature_of
from greenworker.cli.django_project import uses_django_tasks
from greenworker.cli.project import find_app_name
from greenworker.worker.beat.timetable import TYPO_SIMILARITY


def section_warnings(app: App) -> Iterator[str]:
    """Yield a warning for each section that matches no task, or that does not fit its task."""
    yield from unmatched_sections(app)
    for name, entry in app.settings.periodic.items():
        if entry.task is not None and entry.task not in app.tasks:
            yield f"{app.settings.origin(f'beat {name}', 'task')}: [beat {name}] task: {app.tasks.unknown(entry.task)}"
        elif entry.task is not None:
            yield from _wrong_arguments(app, name, app.tasks[entry.task])
        elif name not in app.tasks and (similar := difflib.get_close_matches(name, app.tasks, 1, TYPO_SIMILARITY)):
            yield f"[beat {name}] turns off no task's schedule; did you mean {similar[0]}?"
    if uses_django_tasks(find_app_name(app.settings)) and app.settings.origin("worker", "queues").is_default:
        for pattern, route in app.settings.routes.items():
            if route.queue not in (None, *app.settings.worker.queues):
                yield f"{_located(app, f'route {pattern}')} queue: {route.queue} is not in the QUEUES of TASKS"


def unmatched_sections(app: App) -> Iterator[str]:
    """Yield a warning for each section that matches no task. A misspelled one may have been meant to protect a task."""
    for kind, sections in _by_kind(app):
        yield from _unmatched(app, kind, sections)


def _by_kind(app: App) -> tuple[tuple[str, Mapping[str, Any]], ...]:
    return ("task", app.settings.tasks), ("limit", app.settings.limits)


def _wrong_arguments(app: App, name: str, task: Any) -> Iterator[str]:
    entry = app.settings.periodic[name]
    definition = getattr(task, "definition", None)  # of one of Django's tasks
    context = [None] if definition and definition.takes_context else []
    try:
        if definition or task.typing:
            signature_of(definition.func if definition else task.run).bind(*context, *entry.args, **entry.kwargs)
    except TypeError as exc:
        yield f"{_located(app, f'beat {name}')} args and kwargs do not suit {entry.task}: {exc}"


def _unmatched(app: App, kind: str, sections: Mapping[str, Any]) -> Iterator[str]:
    names = list(app.tasks)
    for pattern in sections:
        if pattern in names or patterns.matching(names, pattern):
            continue
        similar = difflib.get_close_matches(pattern, names, n=1)
        advice = f"did you mean {similar[0]}?" if similar else "`greenworker inspect registered` lists the names"
        yield f"{_located(app, f'{kind} {pattern}')} matches no task, so it has no effect; {advice}"


def _located(app: App, name: str) -> str:
    """Return a section's heading, after the file and line of one of its keys."""
    origins = (origin for (section, _), origin in app.settings.origins.items() if section == name)
    origin = next(origins, None)
    return f"[{name}]" if origin is None else f"{origin}: [{name}]"
