"""A task's limits, from its own options and the operator's ``[limit PATTERN]``, which overrides them."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

from greenworker.app.options import HasSettings
from greenworker.app.send.routes import find_pattern
from greenworker.base.records import record
from greenworker.base.units import parse_duration
from greenworker.broker.limits.breaker import MAX_PAUSE, BreakerRule
from greenworker.broker.limits.fair import Fairness
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.notation import (
    LimitKey,
    MaxRunning,
    Unique,
    check_scope,
    parse_fair,
    parse_max_running,
    parse_rate,
    parse_unique,
    split_key,
)
from greenworker.errors import SettingsError
from greenworker.settings.model import Settings
from greenworker.settings.named import LimitSettings

if TYPE_CHECKING:
    from greenworker.broker.limits.debounce import Debounce

BUILTIN_PREFIX = "celery."  # of the tasks that Celery itself defines
OPTIONS = ("rate_limit", "rate_scope", "max_running", "running_scope", "unique", "debounce", "debounce_max_wait")


class LimitedTask(Protocol):
    """The part of a task that this module uses, besides its options."""

    name: str
    unique: str | None
    fair: str | None

    @property
    def declared_function(self) -> Callable[..., Any]:
        """A function with the parameters that callers pass."""

    @property
    def app(self) -> HasSettings:
        """The task's App."""


@record
class LimitOptions:
    """A task's parsed limits, each None if unset. ``shared_...`` is True if the limit applies across all workers.

    ``rate_limit`` is a rate without a key, which the task has together with the others of ``rate_budget``, if that is
    set. ``keyed`` has the limits that use side queues, ``max_running`` among them.
    """

    rate_limit: str | float | None
    shared_rate: bool
    max_running: MaxRunning | None
    shared_running: bool
    unique: Unique | None
    rate_budget: str = ""
    burst: int = 1
    keyed: tuple[KeyedLimit, ...] = ()
    debounce: Debounce | None = None
    fair: Fairness | None = None

    @property
    def needing_store(self) -> list[str]:
        """The names of the limits that cannot work without a limit store."""
        needed = {
            "max_running": self.max_running,
            "unique": self.unique,
            "debounce": self.debounce,
            "fair": self.fair and not self.fair.is_implied,
            "rate_limit": any(each.rate for each in self.keyed),
            "pause_after": any(each.breaker for each in self.keyed),
        }
        return [name for name, limit in needed.items() if limit]


def read_limits(where: str, given: Mapping[str, Any], function: Callable[..., Any]) -> LimitOptions:
    """Parse the limits in a task's options. Raise ValueError with a message that starts with ``where``."""
    check_scope(f"{where}, rate_scope", given["rate_scope"])
    check_scope(f"{where}, running_scope", given["running_scope"])
    try:
        parse_rate(given["rate_limit"])
    except ValueError as exc:
        raise ValueError(f"{where}, rate_limit: {exc}") from None
    if given.get("fair") is not None:
        parse_fair(where, given["fair"], function)
    max_running, unique = given["max_running"], given["unique"]
    return LimitOptions(
        rate_limit=given["rate_limit"],
        shared_rate=given["rate_scope"] == "cluster",
        max_running=None if max_running is None else parse_max_running(where, max_running, function),
        shared_running=given["running_scope"] == "cluster",
        unique=None if unique is None else parse_unique(where, unique, function),
        debounce=_read_debounce(where, given, function),
    )


def _read_debounce(where: str, given: Mapping[str, Any], function: Callable[..., Any]) -> Debounce | None:
    if given["debounce"] is None and given["debounce_max_wait"] is None:
        return None
    from greenworker.broker.limits.debounce import parse_debounce  # imported lazily: most projects have no such task

    debounce = parse_debounce(where, given["debounce"], given["debounce_max_wait"], function)
    if debounce is not None and given["unique"] is not None:
        raise ValueError(f"{where}: expected debounce or unique, got both; remove unique, which drops the latest call")
    return debounce


def own_options(task: object) -> dict[str, Any]:
    """Return the task's own limit options."""
    return {name: getattr(task, name) for name in (*OPTIONS, "fair")}


def limit_section(task: LimitedTask) -> tuple[str, LimitSettings | None]:
    """Return the task's section and its name. For Celery's own tasks, a wildcard may only have simple limits."""
    sections = task.app.settings.limits
    pattern = find_pattern(sections, task.name)
    if pattern is None:
        return "", None
    section = sections[pattern]
    is_builtin = task.name.startswith(BUILTIN_PREFIX) and not pattern.startswith(BUILTIN_PREFIX)
    if is_builtin and section.debounce:
        return "", None
    needs_argument = any("argument" in str(getattr(section, name)).split() for name in OPTIONS)
    if is_builtin and (needs_argument or section.shared or section.pause_after or " " in (section.rate_limit or "")):
        return "", None
    return f"limit {pattern}", section


def setting_name(settings: Settings, section: str, key: str, task: str) -> str:
    """Return the start of an error message about a section's setting that does not fit a task."""
    return f"{settings.origin(section, key)}: [{section}] of task {task}, {key}"


def limits_of(task: LimitedTask) -> LimitOptions:
    """Return the effective limits. Raise ValueError for a bad task option, SettingsError for a bad section."""
    options, (name, section) = own_options(task), limit_section(task)
    limits = read_limits(f"task {task.name}", options, task.declared_function)
    if section is None:
        return replace(limits, keyed=_keyed_limits(task.name, "", limits, {}), fair=_fairness(task, limits))
    timed: dict[str, tuple[LimitKey, dict[str, Any]]] = {}
    for key in (*OPTIONS, "pause_after"):
        if (value := getattr(section, key)) is None:  # one at a time, so that an error has the right line
            continue
        where = f"{task.app.settings.origin(name, key)}: [{name}] of task {task.name}"
        try:
            if key == "pause_after":
                words, by = split_key(f"{where}, {key}", value, task.declared_function)
                timed[key] = by, {"breaker": _breaker_rule(task, name, section, words)}
                continue
            if key == "rate_limit":
                (value,), by = split_key(f"{where}, {key}", value, task.declared_function)
                if by.kind != "task" and (rate := parse_rate(value)):
                    timed[key], value = (by, {"rate": rate, "burst": section.burst or 1}), None
            options[key] = value
            limits = read_limits(where, options, task.declared_function)
        except ValueError as exc:
            raise SettingsError([str(exc)]) from None
    pattern = name.removeprefix("limit ") if section.shared else ""
    return replace(
        limits,
        rate_budget=pattern if section.rate_limit else "",
        burst=section.burst or 1,
        keyed=_keyed_limits(task.name, pattern, limits, timed, own_running=section.max_running is None),
        fair=_fairness(task, limits),
    )


def fair_pattern(task: LimitedTask) -> str | None:
    """Return the pattern of the most specific section that sets ``fair`` for a task. Other sections do not hide it."""
    sections = {pattern: each for pattern, each in task.app.settings.limits.items() if each.fair is not None}
    return None if task.name.startswith(BUILTIN_PREFIX) else find_pattern(sections, task.name)


def _fairness(task: LimitedTask, limits: LimitOptions) -> Fairness | None:
    pattern = fair_pattern(task)
    given = task.fair if pattern is None else task.app.settings.limits[pattern].fair
    if given is not None:
        key = parse_fair(f"task {task.name}", given, task.declared_function, is_strict=False)
        return None if key is None else Fairness(task.name, key)
    if limits.max_running is not None and limits.max_running.key.kind != "task":
        return Fairness(task.name, limits.max_running.key, is_implied=True)
    return None


def unique_of(task: LimitedTask) -> Unique | None:
    """Like ``limits_of(task).unique``, but a task without ``unique`` does not cost its sender the other limits."""
    _, section = limit_section(task)
    return limits_of(task).unique if task.unique or (section is not None and section.unique) else None


def _breaker_rule(task: LimitedTask, name: str, section: LimitSettings, words: list[str]) -> BreakerRule:
    where = setting_name(task.app.settings, name, "pause_on", task.name)
    exceptions = exception_classes_named(where, section.pause_on or ())
    return BreakerRule(int(words[0]), parse_duration(words[-1]), exceptions, section.max_pause or MAX_PAUSE)


def _keyed_limits(
    task: str,
    pattern: str,
    limits: LimitOptions,
    timed: Mapping[str, tuple[LimitKey, Mapping[str, Any]]],
    *,
    own_running: bool = True,
) -> tuple[KeyedLimit, ...]:
    """Combine the limits that have the same key and budget. ``pattern`` is the budget of a section with ``shared``."""
    parts = [(pattern, *timed[name]) for name in ("pause_after", "rate_limit") if name in timed]
    if (running := limits.max_running) is not None:
        fields = {"count": running.count, "shared_running": limits.shared_running}
        parts.append(("" if own_running else pattern, running.key, fields))
    keyed: dict[tuple[str, str, str], KeyedLimit] = {}
    for budget, key, given in parts:
        index = budget, key.kind, key.name
        each = keyed.get(index) or KeyedLimit(budget or task, key, bool(budget), shared_rate=limits.shared_rate)
        keyed[index] = replace(each, **given)
    return tuple(keyed.values())


def exception_classes_named(where: str, names: Iterable[str]) -> tuple[type[BaseException], ...]:
    """Import exception classes. Raise SettingsError with a message that starts with ``where``."""
    classes = []
    for name in names:
        expected = f"{where}: expected an exception class, such as OSError or requests.Timeout, got {name!r}"
        try:
            found = pkgutil.resolve_name(name if "." in name or ":" in name else f"builtins:{name}")
        except Exception as exc:  # importing runs the project's code
            raise SettingsError([f"{expected}: {exc}"]) from None
        if not (isinstance(found, type) and issubclass(found, BaseException)):
            raise SettingsError([expected])
        classes.append(found)
    return tuple(classes)
