"""Reads the limits in a task's definition into a section like ``[limit PATTERN]``, by the rows of those settings.

So a new setting needs no code here. The limits that a Celery project's task can have too are not part of this section:
they are the task's attributes (see ``limits.OPTIONS``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from greenworker.app.limits import OPTIONS, has_key
from greenworker.app.options import exception_classes
from greenworker.broker.limits.notation import check_rates, split_key
from greenworker.settings import table
from greenworker.settings.checks import limit_violations
from greenworker.settings.kinds import ValueKind
from greenworker.settings.named import LimitSettings


def read_own_section(where: str, options: Mapping[str, Any], function: Callable[..., Any]) -> LimitSettings:
    """Raise ValueError or TypeError, with a message that starts with ``where`` and names the option."""
    values: dict[str, Any] = {}
    for row in table.LIMIT.rows:
        given = options.get(row.key)
        is_attribute = row.key in (*OPTIONS, "fair")
        if row.key == "rate_limit" and has_key(given):
            is_attribute = False
        if given is not None and not is_attribute:
            values[row.key] = _read(f"{where}, {row.key}", row.key, row.kind, given, function)
    section = LimitSettings(**values)
    for violation in limit_violations("", section):
        key, *needed = (name for _, name in violation.names)
        raise ValueError(f"{where}, {key}: it has no effect by itself; expected {' or '.join(needed)} too")
    return section


def _read(where: str, key: str, kind: ValueKind[Any], given: Any, function: Callable[..., Any]) -> Any:
    if key == "pause_on":
        return exception_classes(where, given)
    try:
        value = kind.parse(_as_text(given))
    except ValueError:
        raise ValueError(f"{where}: expected {kind.expected}, got {given!r}") from None
    if isinstance(value, str):
        words, _ = split_key(where, value, function)
        if key == "rate_limit":
            check_rates(where, " ".join(words), function)
    return value


def _as_text(given: Any) -> str:
    """Return a value as it would be written in the INI file."""
    if given is True:
        return "yes"
    if given is False:
        return "no"
    return str(given).strip()
