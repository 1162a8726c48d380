"""A task's limits, from its own options and the operator's ``[limit PATTERN]``, which overrides them."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any, Protocol

from greenworker.app.options import HasSettings
from greenworker.app.ordering import order_of, with_order
from greenworker.base.records import record
from greenworker.base.units import parse_duration
from greenworker.broker.limits.breaker import MAX_PAUSE, BreakerRule
from greenworker.broker.limits.fair import Fairness
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.notation import (
    LimitKey,
    MaxRunning,
    Unique,
    check_rates,
    check_scope,
    is_plain,
    parse_fair,
    parse_max_running,
    parse_rate,
    parse_rates,
    parse_unique,
    split_key,
)
from greenworker.errors import SettingsError
from greenworker.settings.combining import MatchingSections, matching_sections
from greenworker.settings.model import Settings
from greenworker.settings.named import LimitSettings

if TYPE_CHECKING:
    from greenworker.broker.limits.debounce import Debounce

BUILTIN_PREFIX = "celery."  # of the tasks that Celery itself defines
OPTIONS = ("rate_limit", "rate_scope", "max_running", "running_scope", "unique", "debounce", "debounce_max_wait")
OWN = ""  # stands for the pattern of a task's ``own_section``
# The limit that each of these options qualifies
QUALIFIED = {
    "rate_scope": "rate_limit",
    "burst": "rate_limit",
    "running_scope": "max_running",
    "debounce_max_wait": "debounce",
}


class LimitedTask(Protocol):
    """The part of a task that this module uses, besides its options."""

    name: str
    unique: str | None
    fair: str | None
    own_section: LimitSettings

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
            "ordered": any(each.is_ordered for each in self.keyed),
            "rate_limit": any(each.rate for each in self.keyed),
            "pause_after": any(each.breaker for each in self.keyed),
        }
        return [name for name, limit in needed.items() if limit]


def read_limits(where: str, given: Mapping[str, Any], function: Callable[..., Any]) -> LimitOptions:
    """Parse the limits in a task's options. Raise ValueError with a message that starts with ``where``."""
    check_scope(f"{where}, rate_scope", given["rate_scope"])
    check_scope(f"{where}, running_scope", given["running_scope"])
    check_rates(f"{where}, rate_limit", given["rate_limit"], function)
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


class LimitLayers(MatchingSections[LimitSettings]):
    """The sections of a task, and beneath them its own, whose pattern is OWN and not among ``patterns``.

    A task's own value applies unless a section has one, even if it qualifies a section's limit. An empty value only
    stops the inheritance from other sections.
    """

    def __init__(self, matching: MatchingSections[LimitSettings], own: LimitSettings) -> None:
        sections = {pattern: matching.sections[pattern] for pattern in matching.patterns}
        super().__init__({**sections, OWN: own}, matching.patterns)

    def source(self, key: str) -> str | None:
        return self._or_own(super().source(key), key)

    def source_of_qualifier(self, key: str, limit: str) -> str | None:
        pattern = super().source_of_qualifier(key, limit)
        if self.is_shared(limit):  # the tasks that share a limit must agree on it
            return pattern
        return self._or_own(pattern, key)

    def filled(self, pattern: str) -> LimitSettings:
        """Return a section with the task's own values for the keys that it does not set, unless it is shared."""
        section = self.sections[pattern]
        if section.shared:
            return section
        unset = [field.name for field in fields(section) if getattr(section, field.name) is None]
        return replace(section, **{name: getattr(self.sections[OWN], name) for name in unset})

    def _or_own(self, pattern: str | None, key: str) -> str | None:
        if pattern is None and getattr(self.sections[OWN], key) is not None:
            return OWN
        return pattern


def limit_layers(task: LimitedTask) -> LimitLayers:
    """Return where to look up a task's limits. Those in OPTIONS, and ``fair``, fall back to its attributes."""
    return LimitLayers(limit_sections(task.app.settings, task.name), task.own_section)


def limit_sections(settings: Settings, name: str) -> MatchingSections[LimitSettings]:
    """Return the INI file's part of ``limit_layers``. Celery's own tasks get only simple limits from a wildcard."""
    matching = matching_sections(settings.limits, name)
    if name.startswith(BUILTIN_PREFIX):
        patterns = [each for each in matching.patterns if _suits_built_in(each, settings.limits[each])]
        return MatchingSections(settings.limits, patterns)
    return matching


def _suits_built_in(pattern: str, section: LimitSettings) -> bool:
    if pattern.startswith(BUILTIN_PREFIX):
        return True
    has_weights = "of" in (section.rate_limit or "").split()
    needs_argument = has_weights or any("argument" in str(getattr(section, name)).split() for name in OPTIONS)
    has_keyed_rate = has_key(section.rate_limit)
    return not (needs_argument or has_keyed_rate or section.shared or section.pause_after or section.debounce)


def has_key(rate: object) -> bool:
    """Return whether a ``rate_limit`` is written with a key."""
    return "per" in str(rate).split()


def limit_source(matching: MatchingSections[LimitSettings], key: str) -> str | None:
    """Return the pattern of the section from which a task has the value of ``key``, if any."""
    if key in QUALIFIED:
        return matching.source_of_qualifier(key, QUALIFIED[key])
    return matching.source(key)


def setting_name(settings: Settings, section: str, key: str, task: str) -> str:
    """Return the start of an error message about a section's setting that does not fit a task."""
    return f"{settings.origin(section, key)}: [{section}] of task {task}, {key}"


def inheritance_advice(kind: str, matching: MatchingSections[Any], key: str) -> str:
    """Return the end of such a message if the task has inherited the setting, and otherwise nothing."""
    if matching.source(key) in (OWN, *matching.patterns[:1]):
        return ""
    narrowest = matching.patterns[0]
    return f'. [{kind} {narrowest}] inherits that key; to stop that, write "{key} =" there'


def limits_of(task: LimitedTask) -> LimitOptions:
    """Return the effective limits. Raise ValueError for a bad task option, SettingsError for a bad section."""
    settings = task.app.settings
    options = own_options(task)
    limits = read_limits(f"task {task.name}", options, task.declared_function)
    matching = limit_layers(task)
    burst_pattern = limit_source(matching, "burst")
    burst = 1 if burst_pattern is None else matching.sections[burst_pattern].burst or 1
    timed: dict[str, tuple[LimitKey, dict[str, Any]]] = {}
    for key in (*OPTIONS, "pause_after"):  # one at a time, so that an error has the right line
        pattern = limit_source(matching, key)
        if pattern is None:
            continue
        name, section = f"limit {pattern}", matching.filled(pattern)
        value = getattr(section, key)
        where = f"task {task.name}"
        if pattern != OWN:
            where = f"{settings.origin(name, key)}: [{name}] of {where}"
        try:
            if key == "pause_after":
                words, by = split_key(f"{where}, {key}", value, task.declared_function)
                timed[key] = by, {"breaker": _breaker_rule(task, name, section, words)}
                continue
            if key == "rate_limit":
                words, by = split_key(f"{where}, {key}", value, task.declared_function)
                value = " ".join(words)
                check_rates(f"{where}, {key}", value, task.declared_function)
                if by.kind != "task" and parse_rates(value):
                    timed[key] = by, _rate_fields(value, burst)
                    value = None
            options[key] = value
            limits = read_limits(where, options, task.declared_function)
        except ValueError as exc:
            raise SettingsError([f"{exc}{inheritance_advice('limit', matching, key)}"]) from None
    budgets = {key: _shared_budget(matching, key) for key in ("rate_limit", "max_running", "pause_after")}
    limits = replace(
        limits,
        rate_budget=budgets["rate_limit"],
        burst=burst,
        keyed=_keyed_limits(task.name, budgets, limits, timed),
        fair=_fairness(task, limits),
    )
    if (order := order_of(task)) is not None:  # its keys take turns without ``fair``
        return replace(limits, keyed=with_order(task, order, limits), fair=None)
    return limits


def _rate_fields(rates: str, burst: int) -> dict[str, Any]:
    """Return the fields of KeyedLimit for a rate per key."""
    quotas = parse_rates(rates)
    return {"rate": parse_rate(rates), "burst": burst, "quotas": () if is_plain(quotas) else quotas}


def _shared_budget(matching: MatchingSections[LimitSettings], limit: str) -> str:
    """Return the pattern whose tasks count against a limit together, or "" if each task name has its own count."""
    pattern = matching.source(limit)
    return pattern if pattern is not None and matching.is_shared(limit) else ""


def fair_pattern(task: LimitedTask) -> str | None:
    """Return the pattern of the section that sets ``fair`` for a task."""
    if task.name.startswith(BUILTIN_PREFIX):
        return None
    return limit_sections(task.app.settings, task.name).source("fair")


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
    is_unique = task.unique or limit_sections(task.app.settings, task.name).get("unique")
    return limits_of(task).unique if is_unique else None


def _breaker_rule(task: LimitedTask, name: str, section: LimitSettings, words: list[str]) -> BreakerRule:
    where = setting_name(task.app.settings, name, "pause_on", task.name)
    exceptions = exception_classes_named(where, section.pause_on or ())
    max_pause = section.max_pause or MAX_PAUSE
    return BreakerRule(int(words[0]), parse_duration(words[-1]), exceptions, max_pause, section.give_up_after)


def _keyed_limits(
    task: str,
    budgets: Mapping[str, str],
    limits: LimitOptions,
    timed: Mapping[str, tuple[LimitKey, Mapping[str, Any]]],
) -> tuple[KeyedLimit, ...]:
    """Combine the limits that have the same key and budget. ``budgets`` has the ``_shared_budget`` of each."""
    parts = [(budgets[name], *timed[name]) for name in ("pause_after", "rate_limit") if name in timed]
    if (running := limits.max_running) is not None:
        counted = {"count": running.count, "shared_running": limits.shared_running}
        parts.append((budgets["max_running"], running.key, counted))
    keyed: dict[tuple[str, str, str], KeyedLimit] = {}
    for budget, key, given in parts:
        index = budget, key.kind, key.name
        each = keyed.get(index) or KeyedLimit(budget or task, key, bool(budget), shared_rate=limits.shared_rate)
        keyed[index] = replace(each, **given)
    return tuple(keyed.values())


def exception_classes_named(where: str, names: Iterable[str | type[BaseException]]) -> tuple[type[BaseException], ...]:
    """Import exception classes. Raise SettingsError with a message that starts with ``where``."""
    classes = []
    for name in names:
        if not isinstance(name, str):  # from a task's definition
            classes.append(name)
            continue
        expected = f"{where}: expected an exception class, such as OSError or requests.Timeout, got {name!r}"
        try:
            found = pkgutil.resolve_name(name if "." in name or ":" in name else f"builtins:{name}")
        except Exception as exc:  # importing runs the project's code
            raise SettingsError([f"{expected}: {exc}"]) from None
        if not (isinstance(found, type) and issubclass(found, BaseException)):
            raise SettingsError([expected])
        classes.append(found)
    return tuple(classes)
