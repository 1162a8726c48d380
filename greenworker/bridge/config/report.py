"""Tells people what becomes of the settings of a Celery project: at the start of a worker, and in check-config."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from celery.app.defaults import DEFAULTS

from greenworker.bridge.config.conf import given, spellings
from greenworker.bridge.config.settings import (
    CELERYS_DEFAULT,
    COMBINED,
    TAKEN,
    USED,
    WITHOUT_EFFECT,
    from_project,
    pool_name,
)
from greenworker.settings.model import Settings
from greenworker.settings.printing import shown_values

FEW_SLOTS = 100  # fewer were most likely meant for processes
PROCESSES = frozenset({"prefork", "processes"})
# Settings of greenworker's that count for its own Apps alone
NOT_OURS = (
    ("task", "max_retries"),
    ("task", "default_retry_delay"),
    ("task", "always_eager"),
    ("task", "eager_propagates"),
)
ALIKE = 0.92  # above this, an unknown name is most likely one of Celery's, misspelt


def without_effect(name: str) -> str:
    """Why a setting of Celery's has no effect here; empty if it has one."""
    return next((reason for pattern, reason in WITHOUT_EFFECT.items() if fnmatchcase(name, pattern)), "")


def is_used(name: str) -> bool:
    """Whether Celery's own code goes on to use a setting."""
    return not without_effect(name) and any(fnmatchcase(name, pattern) for pattern in USED)


def start_notes(settings: Settings, celery: Any) -> Iterator[str]:
    """What an operator should know when a worker starts with these merged settings."""
    if settings.origin("task", "acks_late") == CELERYS_DEFAULT and _some_ack_early(celery):
        yield (
            "Tasks are acknowledged when they start, as is Celery's default: if this process dies, those that run are "
            "lost. task_acks_late = True in the project, or [task] acks_late = yes, has them run again"
        )
    if has_few_slots(settings):
        yield (
            f"worker_concurrency = {settings.worker.concurrency} of the project was probably meant for processes. "
            "Green threads are cheap: -c 1000 runs so many tasks at once, as without that setting"
        )
    project = given(celery)
    pool = pool_name(project.get("worker_pool") or settings.worker.pool)
    if pool not in PROCESSES | {settings.worker.pool}:
        yield (
            f"worker_pool = {pool} of the project has no effect, since the pool is chosen before the project is "
            f"imported: this one is {settings.worker.pool}, and -P {pool} chooses the other"
        )
    given_in_vain = [f"[{section}] {key}" for section, key in NOT_OURS if settings.origin(section, key).is_operators]
    if given_in_vain:
        yield f"No effect on a Celery project, whose tasks and settings say it: {', '.join(given_in_vain)}"
    idle = [name for name in set_names(celery) if without_effect(name) and name != "worker_pool"]
    if idle:
        yield f"No effect here: {', '.join(idle)} (greenworker check-config --import tells why)"


def has_few_slots(settings: Settings) -> bool:
    """Whether the project gives a concurrency that was most likely meant for processes."""
    is_projects = settings.origin("worker", "concurrency") == from_project("worker_concurrency")
    return is_projects and settings.worker.concurrency < FEW_SLOTS


def _some_ack_early(celery: Any) -> bool:
    return any(not task.acks_late for name, task in celery.tasks.items() if not name.startswith("celery."))


def set_names(celery: Any) -> Sequence[str]:
    """Celery's names of the settings that the project gives another value than the default."""
    project = given(celery)
    return [name for name, default in sorted(DEFAULTS.items()) if project.get(name, default) != default]


def project_lines(settings: Settings, celery: Any) -> Iterator[str]:
    """A line for each setting of the project, and what becomes of it in these merged settings."""
    names = set_names(celery)
    ours = {**COMBINED, **{taken.name: (taken.section, taken.key) for taken in TAKEN}}
    values = shown_values(settings, with_defaults=True)
    taken = [(name, _became(settings, *ours[name], values)) for name in names if name in ours]
    yield from _table("taken from the project", taken)
    used = [name for name in names if name not in ours and is_used(name)]
    if used:
        yield f"used by Celery's own code: {', '.join(used)}"
    yield from _table("without effect", [(name, without_effect(name)) for name in names if without_effect(name)])
    for name, meant in misspelt(celery):
        yield f"unknown to Celery: {name}; was {meant} meant?"


def _became(settings: Settings, section: str, key: str, values: Mapping[str, str]) -> str:
    """``values``: all settings as they are shown, by ``section.key``."""
    origin = settings.origin(section, key)
    if origin.is_operators:
        return f"[{section}] {key}: not taken, since it is set here ({origin})"
    return f"[{section}] {key} = {values.get(f'{section}.{key}', '')}".rstrip()


def _table(title: str, rows: Sequence[tuple[str, str]]) -> Iterator[str]:
    if not rows:
        return
    width = max(len(name) for name, _ in rows)
    yield f"{title}:"
    yield from (f"  {name:<{width}}  {text}" for name, text in rows)


def misspelt(celery: Any) -> Iterator[tuple[str, str]]:
    """Names that are nearly one of Celery's. All others that Celery does not know are the project's own."""
    for name in sorted(set(spellings(celery)) - {*DEFAULTS}):
        for meant in difflib.get_close_matches(name, DEFAULTS, 1, ALIKE):
            yield name, meant
