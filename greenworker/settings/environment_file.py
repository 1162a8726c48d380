"""Reads and writes the file in ``[worker] environment_file``.

The format is that of systemd's ``EnvironmentFile=``, so that a unit can share the file. A line may also begin with
``export``, as in a ``.env`` file. Nothing is expanded. A value that python-dotenv would read differently is
*ambiguous*. Problems never quote a value, which may be a secret.

This runs before monkey-patching, so it imports only standard modules that do not touch sockets or threads.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Mapping
from dataclasses import field
from typing import Any

from greenworker.base.records import record
from greenworker.settings.ini import SERVICE_DIRECTORY, SourceFile

# JSON with the values that the file has replaced. A reload needs them to forget a variable that has left the file.
APPLIED_VARIABLE = "_GREENWORKER_APPLIED"

_QUOTED = r"""'[^'\0]*+'|"(?:[^"\\\0]|\\[^\0])*+\""""
_LINE = re.compile(
    rf"""[ \t]*+(?:
        (?:export[ \t]+)?(?P<name>[A-Za-z_][A-Za-z0-9_]*)[ \t]*=(?P<space>[ \t]*+)
        (?:(?P<quoted>(?:{_QUOTED})++)[ \t]*+(?:\#.*)? | (?!['"])(?P<bare>(?:[^\\\n\0]|\\[^\0])*+))
        | [\#;].*
    )?(?:\n|\Z)""",
    re.VERBOSE,
)
_REFERENCE = re.compile(r"\$\{[^}:]*(:-[^}]*)?\}")
_DOTENV_ESCAPES = dict(zip("\\'\"abfnrtv", "\\'\"\a\b\f\n\r\t\v", strict=True))
_INLINE_COMMENT = re.compile(r"[ \t]#")


@record
class Variables:
    """The variables of a file, with its errors and ambiguous values as (line, message)."""

    values: dict[str, str]
    problems: list[tuple[int, str]]
    ambiguous: list[tuple[int, str]] = field(default_factory=list)


def read_variables(source: SourceFile) -> Variables:
    """Parse a file. An invalid line is skipped, and any other is read as systemd would read it."""
    text = source.text
    if text is None:
        return Variables({}, [(source.line or 0, source.problem)])
    found = Variables({}, [])
    position = 0
    number = 1
    while position < len(text):
        line = _LINE.match(text, position)
        if line is None:
            found.problems.append((number, "expected NAME=VALUE, with any quotation marks around the whole value"))
        elif line["name"]:
            found.values[line["name"]] = _value(line)
            if doubt := _doubt(line, is_services_own=source.path.parent == SERVICE_DIRECTORY):
                found.ambiguous.append((number, doubt))
            if line["bare"] and _INLINE_COMMENT.search(line["space"] + line["bare"]):
                advice = "put the comment on its own line, or the value in quotation marks"
                found.problems.append((number, f"the # may be a comment, or part of {line['name']}: {advice}"))
        end = line.end() if line else text.find("\n", position) + 1 or len(text)
        number += text.count("\n", position, end)
        position = end
    return found


def _value(line: re.Match[str]) -> str:
    if line["quoted"] is None:
        return _unescape(line["bare"].rstrip(" \t"), ".")
    parts = re.findall(_QUOTED, line["quoted"])
    return "".join(part[1:-1] if part[0] == "'" else _unescape(part[1:-1], r'["\\`$]') for part in parts)


def _doubt(line: re.Match[str], *, is_services_own: bool) -> str:
    """Return how python-dotenv would read a line differently, or "" if it would not."""
    name, value, quoted = line["name"], _value(line), line["quoted"] or ""
    # No project loads a service's own file, so it is enough that the meaning is plain.
    if is_services_own and (quoted == f"'{value}'" or f"{name}={quoted}" == format_variable(name, value)):
        return ""
    if _REFERENCE.search(value):
        return f"python-dotenv would expand the ${{...}} in {name}, but systemd would not: write the value out"
    if _as_dotenv(line) == value:
        return ""
    if quoted and len(re.findall(_QUOTED, quoted)) > 1:
        return f"python-dotenv cannot read {name}, which has several quoted parts: quote the whole value once"
    return (
        f"python-dotenv and systemd read the backslashes in {name} differently: put the value in double quotes, with "
        "\\\\ for a backslash and a real line break for \\n"
    )


def _as_dotenv(line: re.Match[str]) -> str:
    """Return the value as python-dotenv reads it, before it expands anything."""
    quoted = line["quoted"]
    if quoted is None:
        return line["bare"].rstrip(" \t")
    escapes = _DOTENV_ESCAPES if quoted[0] == '"' else {"\\": "\\", "'": "'", "": "'"}  # the last one: it goes on
    return re.sub(r"(?s)\\(.|\Z)", lambda match: escapes.get(match[1], match[0]), quoted[1:-1])


def _unescape(text: str, escapable: str) -> str:
    """Remove the backslashes before ``escapable`` characters, and join continued lines."""
    return re.sub(rf"\\(?:\n|({escapable}))", lambda match: match[1] or "", text)


def format_variable(name: str, value: str) -> str:
    """Return a line that this module, systemd and a shell all read as that value."""
    if re.fullmatch(r"[\w@%+=:,./-]*", value):
        return f"{name}={value}"
    escaped = re.sub(r'["\\`$]', r"\\\g<0>", value)
    return f'{name}="{escaped}"'


def with_variables(environ: Mapping[str, str], values: Mapping[str, str]) -> dict[str, str]:
    """Return ``environ`` with a file's ``values``, in a way that ``without_variables`` can undo."""
    if not values:
        return dict(environ)
    applied = {"checksum": _checksum(values), "replaced": {name: environ.get(name) for name in values}}
    return {**environ, **values, APPLIED_VARIABLE: json.dumps(applied)}


def without_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment as it was before ``with_variables``."""
    restored = {**environ, **_applied(environ).get("replaced", {}), APPLIED_VARIABLE: None}
    return {name: value for name, value in restored.items() if value is not None}


def has_variables(environ: Mapping[str, str], values: Mapping[str, str]) -> bool:
    """Return whether ``environ`` was made from these values. Python or an APM agent may have changed some since."""
    return bool(_applied(environ).get("checksum") == _checksum(values))


def _applied(environ: Mapping[str, str]) -> Any:
    return json.loads(environ.get(APPLIED_VARIABLE, "{}"))


def _checksum(values: Mapping[str, str]) -> int | None:
    return zlib.crc32(json.dumps(values).encode()) if values else None
