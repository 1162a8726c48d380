"""Lists the values that sections with patterns inherit from wider ones, since no one place in a file shows them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

from greenworker.app.app import App
from greenworker.app.limits import limit_sections
from greenworker.app.task_sections import task_sections
from greenworker.broker.limits.calls.rules import HostRules
from greenworker.settings import table
from greenworker.settings.combining import MatchingSections, matching_sections
from greenworker.settings.named import split_host

MAX_LINES = 30
# These are named with the limit that they qualify, or belong to one section only.
QUALIFIERS = (
    "shared",
    "burst",
    "rate_scope",
    "running_scope",
    "pause_on",
    "max_pause",
    "give_up_after",
    "debounce_max_wait",
)
# The qualifiers that decide what a limit counts
COUNTED_BY = {
    "rate_limit": ("rate_scope", "burst", "shared"),
    "max_running": ("running_scope", "shared"),
    "pause_after": ("shared",),
}


def inherited_values(app: App, *, limit: int | None = None) -> list[str]:
    """Return a line for each pair of sections between which a value is inherited, but at most ``limit`` and a note."""
    settings = app.settings
    routed = [*app.tasks, *settings.routes]  # a sender may route tasks that it does not define
    lines = [
        *_describe(table.TASK_PATTERN, (task_sections(settings, name) for name in app.tasks)),
        *_describe(table.LIMIT, (limit_sections(settings, name) for name in app.tasks)),
        *_describe(table.ROUTE, (matching_sections(settings.routes, name) for name in routed)),
        *_describe(table.HOST, map(HostRules(settings.hosts).sections_for, _sample_hosts(settings.hosts))),
    ]
    if limit is None or len(lines) <= limit:
        return lines
    return [*lines[:limit], f"and {len(lines) - limit} more, which greenworker check-config --import lists"]


def _sample_hosts(patterns: Iterable[str]) -> list[str]:
    """Return each name in the patterns with each of their ports, and with one that none of them has."""
    parts = [split_host(pattern) for pattern in patterns]
    names = dict.fromkeys(name for name, _ in parts)
    ports = dict.fromkeys(["0", *(port for _, port in parts if port)])
    return [f"{name}:{port}" for name in names for port in ports]


def _describe(kind: table.Section, combinations: Iterable[MatchingSections[Any]]) -> Iterator[str]:
    inherited: dict[tuple[str, str], dict[str, None]] = defaultdict(dict)  # by the heir and the source
    for matching in combinations:
        for row in kind.rows:
            source = None if row.key in QUALIFIERS else matching.source(row.key)
            if source is not None and source != matching.patterns[0]:
                text = _describe_value(kind, matching.sections[source], row)
                inherited[matching.patterns[0], source][text] = None
    for (heir, source), values in inherited.items():
        yield f"[{kind.name} {heir}] takes {', '.join(values)} from [{kind.name} {source}]"


def _describe_value(kind: table.Section, section: Any, row: table.SettingRow) -> str:
    """Return a line of the section, and in parentheses the lines that a limit takes along."""
    names = COUNTED_BY.get(row.key, ())
    qualifiers = [each for each in kind.rows if each.key in names and each.value_in(section) != each.default]
    line = _format(section, row)
    if not qualifiers:
        return line
    return f"{line} ({', '.join(_format(section, each) for each in qualifiers)})"


def _format(section: Any, row: table.SettingRow) -> str:
    return f"{row.key} = {row.kind.format(row.value_in(section))}"
