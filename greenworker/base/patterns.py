"""Patterns of task names, with the wildcards of ``fnmatch``. Celery allows any text as a name, even those wildcards."""

from __future__ import annotations

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

NAME = r"\S(?:[^\0-\x1f]{0,253}\S)?"  # a regular expression for a name or a pattern that a user has typed

# A wildcard, a character that has a meaning in a section's header, or a space that the header would lose
_SPECIAL = re.compile(r"[*?\[,]|(?<=\s) | (?=[\s#;])|\A | \Z")
_UNWRITABLE = re.compile(r"[^\S ]|[\0-\x1f\x7f]")


def matches(name: str, pattern: str) -> bool:
    """Return whether the pattern is that very name, such as ``report[daily]``, or matches it."""
    return name == pattern or fnmatchcase(name, pattern)


def matching(names: Iterable[str], pattern: str) -> list[str]:
    """Return the names that a pattern ``matches``."""
    return [name for name in names if matches(name, pattern)]


def escape(name: str) -> str:
    """Return the pattern with which the dashboard means only this name."""
    return re.sub(r"[*?\[]", r"[\g<0>]", name)


def pattern_for(name: str) -> str:
    """Return a pattern for only this name, which can be written in the header of a section."""
    escaped = _SPECIAL.sub(r"[\g<0>]", name)
    return _UNWRITABLE.sub("?", escaped)
