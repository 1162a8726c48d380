"""Formats settings as an INI file that can be read back, with the origin of each value."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from greenworker.settings import table, urls
from greenworker.settings.model import Settings
from greenworker.settings.named import PatternSettings
from greenworker.settings.secrets import MASK, has_password, mask_url

_HEADER = """\
# greenworker settings. The comment above each value shows where it comes from.
# This output is a valid INI file. Values that contain a secret are masked and commented out."""


def settings_text(settings: Settings) -> str:
    """Return an INI file with all settings, secrets masked."""
    lines = [_HEADER]
    for name, section, values in sections(settings):
        lines += ["", f"[{name}]"]
        for row in section.rows:
            comment, *value_lines = _value_lines(row, name, row.value_in(values), settings)
            # Read back, an empty value would stop the inheritance of its key.
            is_left_open = isinstance(values, PatternSettings) and settings.origin(name, row.key).is_default
            if is_left_open:
                comment = "# not set here"
                value_lines = [f"#{line}" for line in value_lines]
            lines += [comment, *value_lines]
    return "\n".join(lines) + "\n"


def given_text(settings: Settings, *, masked: bool) -> str:
    """Return an INI file with only the settings that were set. Each origin is noted above its first value."""
    lines: list[str] = []
    for name, section, values in sections(settings):
        rows = [row for row in section.rows if not settings.origin(name, row.key).is_default]
        lines += ["", f"[{name}]"] if rows or section is table.NAMED_WORKER else []  # an empty one is a worker too
        last = None
        for row in rows:
            comment, *value_lines = _value_lines(row, name, row.value_in(values), settings, may_mask=masked)
            lines += value_lines if comment == last else [comment, *value_lines]
            last = comment
    return "\n".join(lines[1:]) + "\n"


def sections(settings: Settings) -> Iterator[tuple[str, table.Section, Any]]:
    """Yield each section's header name, description and values."""
    for section in table.SECTIONS:
        yield section.name, section, getattr(settings, section.name)
    for section in table.NAMED_SECTIONS:
        for name, values in getattr(settings, section.plural).items():
            yield f"{section.name} {name}", section, values


def _value_lines(
    row: table.SettingRow, section: str, value: Any, settings: Settings, *, may_mask: bool = True
) -> Iterator[str]:
    shown = _masked_lines(row, value) if may_mask else _plain_lines(row, value)
    masked = shown != _plain_lines(row, value)
    mark = "#" if masked else ""
    yield f"# {settings.origin(section, row.key)}{', masked' if masked else ''}"
    yield f"{mark}{row.key} = {shown[0]}".rstrip()
    yield from (f"{mark}    {line}" for line in shown[1:])


def shown_values(settings: Settings, *, with_defaults: bool) -> dict[str, str]:
    """Return ``section.key`` -> the value as written in a file, with secrets masked."""
    return {
        f"{name}.{row.key}": ", ".join(_masked_lines(row, row.value_in(values)))
        for name, section, values in sections(settings)
        for row in section.rows
        if with_defaults or not settings.origin(name, row.key).is_default
    }


def masked_rows(settings: Settings) -> tuple[table.SettingRow, ...]:
    """Return the settings whose current values contain a secret and are therefore masked."""
    values = ((row, row.value_in(getattr(settings, row.section))) for row in table.ROWS)
    return tuple(row for row, value in values if _masked_lines(row, value) != _plain_lines(row, value))


def secret_rows(settings: Settings) -> tuple[table.SettingRow, ...]:
    """Like ``masked_rows``, without the URLs that have no password."""
    lines = {row.name: _plain_lines(row, row.value_in(getattr(settings, row.section))) for row in masked_rows(settings)}
    return tuple(row for row in masked_rows(settings) if row.key != "url" or any(map(has_password, lines[row.name])))


def _masked_lines(row: table.SettingRow, value: Any) -> list[str]:
    written = _plain_lines(row, value)
    if not row.secret or value is None:
        return written
    return [mask_url(line) if row.key == "url" else MASK if line else "" for line in written]


def _plain_lines(row: table.SettingRow, value: Any) -> list[str]:
    """Return the lines of a value as written in a file. None is written as an empty value."""
    if value is None:
        return [urls.NO_RESULTS if row.kind is urls.RESULTS_URL else ""]
    return str(row.kind.format(value)).split("\n")
