"""A task's limits, from its own options and the operator's ``[limit PATTERN]``, which overrides them."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol, TypeVar

from greenworker.app.options import HasSettings
from greenworker.app.send.routes import find_pattern
from greenworker.base.records import record
from greenworker.errors import SettingsError
from greenworker.limits.notation import MaxRunning, Unique, check_scope, parse_max_running, parse_rate, parse_unique
from greenworker.settings.model import Settings
from greenworker.settings.named import LimitSettings

BUILTIN_PREFIX = "celery."  # of the tasks that Celery itself defines
OPTIONS = ("rate_limit", "rate_scope", "max_running", "running_scope", "unique")


class LimitedTask(Protocol):
    """The part of a task that this module uses, besides its options."""

    name: str
    unique: str | None

    @property
    def declared_function(self) -> Callable[..., Any]:
        """A function with the parameters that callers pass."""

    @property
    def app(self) -> HasSettings:
        """The task's App."""


Limited = TypeVar("Limited", bound=LimitedTask)


@record
class LimitOptions:
    """A task's parsed limits, each None if unset. ``shared_...`` is True if the limit applies across all workers."""

    rate_limit: str | float | None
    shared_rate: bool
    max_running: MaxRunning | None
    shared_running: bool
    unique: Unique | None

    @property
    def needing_store(self) -> list[str]:
        """The names of the limits that cannot work without a limit store."""
        return [name for name in ("max_running", "unique") if getattr(self, name)]


def read_limits(where: str, given: Mapping[str, Any], function: Callable[..., Any]) -> LimitOptions:
    """Parse the limits in a task's options. Raise ValueError with a message that starts with ``where``."""
    check_scope(f"{where}, rate_scope", given["rate_scope"])
    check_scope(f"{where}, running_scope", given["running_scope"])
    try:
        parse_rate(given["rate_limit"])
    except ValueError as exc:
        raise ValueError(f"{where}, rate_limit: {exc}") from None
    max_running, unique = given["max_running"], given["unique"]
    return LimitOptions(
        rate_limit=given["rate_limit"],
        shared_rate=given["rate_scope"] == "cluster",
        max_running=None if max_running is None else parse_max_running(where, max_running, function),
        shared_running=given["running_scope"] == "cluster",
        unique=None if unique is None else parse_unique(where, unique, function),
    )


def own_options(task: object) -> dict[str, Any]:
    """Return the task's own limit options."""
    return {name: getattr(task, name) for name in OPTIONS}


def limit_section(task: LimitedTask) -> tuple[str, LimitSettings | None]:
    """Return the task's section and its name. A wildcard that needs an argument is not meant for Celery's own tasks."""
    sections = task.app.settings.limits
    pattern = find_pattern(sections, task.name)
    if pattern is None:
        return "", None
    section = sections[pattern]
    is_builtin = task.name.startswith(BUILTIN_PREFIX) and not pattern.startswith(BUILTIN_PREFIX)
    if is_builtin and any("argument" in str(getattr(section, name)).split() for name in OPTIONS):
        return "", None
    return f"limit {pattern}", section


def setting_name(settings: Settings, section: str, key: str, task: str) -> str:
    """Return the start of an error message about a section's setting that does not fit a task."""
    return f"{settings.origin(section, key)}: [{section}] of task {task}, {key}"


def limits_of(task: LimitedTask) -> LimitOptions:
    """Return the effective limits. Raise ValueError for a bad task option, SettingsError for a bad section."""
    options, (name, section) = own_options(task), limit_section(task)
    limits = read_limits(f"task {task.name}", options, task.declared_function)
    for key in OPTIONS if section is not None else ():
        if (value := getattr(section, key)) is not None:  # one at a time, so that an error has the right line
            options[key] = value
            where = f"{task.app.settings.origin(name, key)}: [{name}] of task {task.name}"
            try:
                limits = read_limits(where, options, task.declared_function)
            except ValueError as exc:
                raise SettingsError([str(exc)]) from None
    return limits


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
