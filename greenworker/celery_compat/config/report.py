"""Explains how a Celery project's settings are used, at worker startup and in check-config."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from celery.app.defaults import DEFAULTS

from greenworker.app.services import broadcast_connections
from greenworker.celery_compat.config.conf import configured_names, explicit_settings
from greenworker.celery_compat.config.settings import (
    READ_BY_CELERY,
    TARGETS,
    WITHOUT_EFFECT,
)
from greenworker.settings.celery_defaults import CELERY_DEFAULT
from greenworker.settings.model import Settings
from greenworker.settings.named import GREEN
from greenworker.settings.printing import shown_values
from greenworker.settings.urls import broker_of

PROCESS_POOLS = frozenset({"prefork", "processes"})
# greenworker settings that only apply to native apps
NATIVE_ONLY = (
    ("task", "max_retries"),
    ("task", "default_retry_delay"),
    ("task", "always_eager"),
    ("task", "eager_propagates"),
)
TYPO_SIMILARITY = 0.92  # difflib ratio above which an unknown name is most likely a misspelled Celery setting


def without_effect(name: str) -> str:
    """Return the reason why a Celery setting has no effect, or "" if it has one."""
    return next((reason for pattern, reason in WITHOUT_EFFECT.items() if fnmatchcase(name, pattern)), "")


def is_read_by_celery(name: str) -> bool:
    """Return whether Celery's own code still reads this setting."""
    return not without_effect(name) and any(fnmatchcase(name, pattern) for pattern in READ_BY_CELERY)


def startup_notes(settings: Settings, celery: Any) -> Iterator[str]:
    """Yield the notes that an operator should see when a worker starts with these merged settings."""
    if settings.origin("task", "acks_late") == CELERY_DEFAULT and _some_ack_early(celery):
        yield (
            "Tasks are acknowledged when they start (Celery's default) unless they have acks_late, and are then lost "
            "if this process dies. For those that are safe to run twice, set acks_late = yes in [task PATTERN]"
        )
    per_child = [key for key in ("max_tasks_per_child", "max_memory_per_child") if getattr(settings.worker, key)]
    if per_child and settings.task.isolation == GREEN:
        yield (
            f"{' and '.join(per_child)} {'apply' if per_child[1:] else 'applies'} only to tasks in child processes. "
            "For green tasks, use [worker] max_tasks and max_memory with [worker] processes"
        )
    customized = customized_names(celery)
    if "broker_pool_limit" in customized and broker_of(settings.broker.url[0]).driver == "amqp":
        yield from _connection_note(settings, celery.conf.broker_pool_limit)
    native_only = [
        f"[{section}] {key}" for section, key in NATIVE_ONLY if settings.origin(section, key).is_set_by_operator
    ]
    if native_only:
        yield f"No effect on a Celery project, which uses its own task options and settings: {', '.join(native_only)}"
    if sender_keys := list(_sender_keys(settings)):
        yield f"No effect on tasks that Celery's delay() or apply_async() sends: {', '.join(sender_keys)}"
    ineffective = [name for name in customized if without_effect(name)]
    if ineffective:
        names = ", ".join(ineffective)
        yield f"These Celery settings have no effect: {names} (greenworker check-config --import explains why)"


def _sender_keys(settings: Settings) -> Iterator[str]:
    """Yield the keys that only greenworker's senders read, such as its beat and ``greenworker call``."""
    for pattern in settings.routes:
        yield f"[route {pattern}]"
    for pattern, limits in settings.limits.items():
        if limits.unique is not None:
            yield f"[limit {pattern}] unique"


def _connection_note(settings: Settings, limit: Any) -> Iterator[str]:
    """Tell a project that saves connections to RabbitMQ how many it needs."""
    if str(limit or 1) != "1":
        return
    publishing, broadcasts = settings.broker.publish_connections, broadcast_connections(settings)
    listening = int(settings.cluster.control)
    yield (
        f"broker_pool_limit = {limit}: each worker process holds up to {1 + publishing + listening + broadcasts} "
        f"connections to RabbitMQ (1 to consume, {publishing} to publish tasks, {listening + broadcasts} for remote "
        "control and events), and briefly more when it connects. Beat and each child process that sends tasks add one"
    )


def _some_ack_early(celery: Any) -> bool:
    return any(not task.acks_late for name, task in celery.tasks.items() if not name.startswith("celery."))


def customized_names(celery: Any) -> Sequence[str]:
    """Return the Celery names of the settings that the project changes from their defaults."""
    project = explicit_settings(celery)
    return [name for name, default in sorted(DEFAULTS.items()) if project.get(name, default) != default]


def project_lines(settings: Settings, celery: Any) -> Iterator[str]:
    """Yield report lines that show how each project setting is used in these merged settings."""
    names = customized_names(celery)
    values = shown_values(settings, with_defaults=True)
    taken = [(name, _describe(settings, *TARGETS[name], values)) for name in names if name in TARGETS]
    yield from _table("taken from the project", taken)
    used = [name for name in names if name not in TARGETS and is_read_by_celery(name)]
    if used:
        yield f"used by Celery's own code: {', '.join(used)}"
    yield from _table("without effect", [(name, without_effect(name)) for name in names if without_effect(name)])
    for name, suggestion in likely_typos(celery):
        yield f"unknown to Celery: {name}; did you mean {suggestion}?"


def _describe(settings: Settings, section: str, key: str, values: Mapping[str, str]) -> str:
    """Describe the effective value of a setting. ``values`` maps ``section.key`` to the displayed value."""
    origin = settings.origin(section, key)
    if origin.is_set_by_operator:
        return f"[{section}] {key}: overridden ({origin})"
    return f"[{section}] {key} = {values.get(f'{section}.{key}', '')}".rstrip()


def _table(title: str, rows: Sequence[tuple[str, str]]) -> Iterator[str]:
    if not rows:
        return
    width = max(len(name) for name, _ in rows)
    yield f"{title}:"
    yield from (f"  {name:<{width}}  {text}" for name, text in rows)


def likely_typos(celery: Any) -> Iterator[tuple[str, str]]:
    """Yield (name, suggestion) for near misses of Celery's names. Other unknown names are the project's own."""
    import difflib  # lazy: a worker does not look for typos

    for name in sorted(set(configured_names(celery)) - {*DEFAULTS}):
        for suggestion in difflib.get_close_matches(name, DEFAULTS, 1, TYPO_SIMILARITY):
            yield name, suggestion
