"""The limit ``ordered``: reading it, and refusing what cannot work with it.

Senders and workers must find the same side queue for a call. So that depends on ``ordered`` alone, and not on a task's
other limits. See execution/scheduling/gates/ordered for how the order is kept.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Protocol

from greenworker.app.options import HasSettings
from greenworker.app.send.routes import configured_route
from greenworker.broker.drivers import driver_class_for
from greenworker.broker.limits.fair import Fairness
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.notation import LimitKey, split_key
from greenworker.errors import SettingsError
from greenworker.protocol.message import TaskMessage
from greenworker.settings.combining import matching_sections
from greenworker.settings.model import Settings

FORMS = '"per argument customer", "per header tenant", "per host of argument url" or "no"'
NOT_ORDERED = "no"


class OrderedTask(Protocol):
    """The part of a task that this module uses, besides its options."""

    name: str

    @property
    def declared_function(self) -> Callable[..., Any]: ...

    @property
    def app(self) -> HasSettings: ...


class OtherLimits(Protocol):
    """The part of LimitOptions (app/limits.py) that this module uses."""

    @property
    def keyed(self) -> tuple[KeyedLimit, ...]: ...

    @property
    def fair(self) -> Fairness | None: ...

    @property
    def debounce(self) -> object: ...


def order_of(task: OrderedTask) -> KeyedLimit | None:
    """Return a task's ``ordered``, without its other limits. Raise SettingsError."""
    if task.name.startswith("celery."):  # a wildcard is meant for the project's tasks
        return None
    matching = matching_sections(task.app.settings.limits, task.name)
    given = matching.get("ordered") or getattr(task, "ordered", None)
    if given is None or given == NOT_ORDERED:
        return None
    where = _where(task)
    try:
        words, key = split_key(where, str(given), task.declared_function)
    except ValueError as exc:
        raise SettingsError([str(exc)]) from None
    if words or not key.kind.endswith(("argument", "header")):
        raise SettingsError([f"{where}: expected {FORMS}, got {given!r}"])
    is_shared = matching.is_shared("ordered")
    budget = str(matching.source("ordered")) if is_shared else task.name
    return KeyedLimit(budget, key, pooled=is_shared, count=1, is_ordered=True)


def with_order(task: OrderedTask, order: KeyedLimit, limits: OtherLimits) -> tuple[KeyedLimit, ...]:
    """Return a task's keyed limits with its ``order``, which takes in those of the same key. Raise SettingsError."""
    if limits.debounce is not None:
        raise SettingsError([f"{_where(task)}: expected ordered or debounce, got both; remove one of them"])
    fair = limits.fair
    if fair is not None and not fair.is_implied and not _is_same(fair.key, order.key):
        raise SettingsError(
            [
                f"{_where(task)}: expected fair to have the same key, {order.key.notation}, got {fair.key.notation}; "
                "the keys of an ordered task take turns already, so set fair = no for it"
            ]
        )
    others = []
    for each in limits.keyed:
        if each.budget == order.budget and _is_same(each.key, order.key):
            order = replace(each, pooled=order.pooled, count=1, shared_running=True, is_ordered=True)
        else:
            others.append(each)
    return (order, *others)


def check_order(task: OrderedTask, *, acks_late: bool, priority: int | None) -> None:
    """Raise SettingsError if a task is ordered, and a worker could not keep that promise."""
    if order_of(task) is None:
        return
    problem = _obstacle(task, acks_late, priority)
    if problem:
        raise SettingsError([f"{_where(task)}: {problem}"])


def _obstacle(task: OrderedTask, acks_late: bool, priority: int | None) -> str:
    settings = task.app.settings
    instead = "use max_running = 1 per key, which keeps no order through retries or across workers"
    if getattr(task, "celery", None) is not None:
        return f"expected a task of greenworker's App or of Django, got one of Celery, which sends it itself; {instead}"
    if not _has_suitable_broker(settings):
        scheme = settings.broker.url[0].partition("://")[0]
        return f"expected Redis, PostgreSQL or the embedded broker, got {scheme}; {instead}"
    if not acks_late:
        return "expected late acks, without which the next task would start beside this one; set acks_late = yes"
    if priority := configured_route(settings.routes, task.name).get("priority", priority):
        return f"expected no priority, got {priority}; remove it from the task or from its [route] section"
    return ""


def check_call(message: TaskMessage, options: Mapping[str, Any]) -> None:
    """Raise ValueError if the new call of an ordered task has options that contradict its order."""
    where = f"task {message.task} is ordered"
    if message.eta is not None:
        raise ValueError(
            f"{where}: expected no countdown, eta or run_after, which would hold up the later tasks of its key; "
            "delay another task that sends this one"
        )
    if message.priority:
        raise ValueError(f"{where}: expected no priority, with which it would overtake earlier tasks; remove it")
    if options.get("exchange") and options.get("queue") is None:
        raise ValueError(f"{where}: expected a queue, got the exchange {options['exchange']}; pass queue= instead")


class OrderRules:
    """A sender's cache of ``order_of``. Thread-safe."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[OrderedTask, Settings, KeyedLimit | None]] = {}

    def find(self, task: OrderedTask | None, settings: Settings) -> KeyedLimit | None:
        """Return the rule of a task, if it is registered. Raise SettingsError."""
        if task is None:
            return None
        known = self._known.get(task.name)
        if known is not None and known[0] is task and known[1] is settings:
            return known[2]
        rule = order_of(task)
        if rule is not None and not (settings.task.always_eager or _has_suitable_broker(settings)):
            rule = None  # no worker starts with it, so the messages wait in their own queue until that is put right
        self._known[task.name] = task, settings, rule
        return rule


def _has_suitable_broker(settings: Settings) -> bool:
    return driver_class_for(settings.broker.url[0]).can_release


def _is_same(key: LimitKey, other: LimitKey) -> bool:
    return key.notation == other.notation


def _where(task: OrderedTask) -> str:
    """Return the start of an error message."""
    settings = task.app.settings
    pattern = matching_sections(settings.limits, task.name).source("ordered")
    if pattern is None:
        return f"task {task.name}, ordered"
    section = f"limit {pattern}"
    return f"{settings.origin(section, 'ordered')}: [{section}] of task {task.name}, ordered"
