"""A task's limits, from its own options and the operator's ``[limit PATTERN]``, which overrides them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeVar

from greenworker.app.options import HasSettings
from greenworker.app.send.routes import find_section
from greenworker.base.records import record
from greenworker.errors import SettingsError
from greenworker.limits.notation import MaxRunning, Unique, check_scope, parse_max_running, parse_rate, parse_unique

OPTIONS = ("rate_limit", "rate_scope", "max_running", "running_scope", "unique")


class LimitedTask(Protocol):
    """The part of a task that this module uses, besides its options."""

    name: str
    run: Callable[..., Any]
    unique: str | None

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


def limits_of(task: LimitedTask) -> LimitOptions:
    """Return the effective limits. Raise ValueError for a bad task option, SettingsError for a bad section."""
    options, section = own_options(task), find_section(task.app.settings.limits, task.name)
    own = read_limits(f"task {task.name}", options, task.run)
    if section is None:
        return own
    overrides = {name: getattr(section, name) for name in OPTIONS if getattr(section, name) is not None}
    try:
        return read_limits(f"[limit] of task {task.name}", options | overrides, task.run)
    except ValueError as exc:
        raise SettingsError([str(exc)]) from None
