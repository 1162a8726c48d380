"""Reads and writes the file in ``[worker] environment_file``.

The format is that of systemd's ``EnvironmentFile=``, so that a unit can share the file. A line may also begin with
``export``, as in a ``.env`` file. Nothing is expanded. Problems never quote a value, which may be a secret.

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
from greenworker.settings.ini import SourceFile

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
_REFERENCE = re.compile(r"(?<!\\)\$\{\w")
_INLINE_COMMENT = re.compile(r"[ \t]#")


@record
class Variables:
    """The variables of a file, and its errors as (line, message). A shell would expand the ``unexpanded`` ones."""

    values: dict[str, str]
    problems: list[tuple[int, str]]
    unexpanded: list[str] = field(default_factory=list)


def read_variables(source: SourceFile) -> Variables:
    """Parse a file. An invalid line is skipped, and an ambiguous one is read as systemd would. Both are problems."""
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
            if _REFERENCE.search(line[0]) and not (line["quoted"] or "").startswith("'"):
                found.unexpanded.append(line["name"])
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
