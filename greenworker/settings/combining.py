"""How the sections [task], [limit], [route] and [host] combine when several patterns match one name.

Rules:

* Each value comes from the most specific section that sets it. A narrow section never switches off a wide one silently.
* An empty value counts as set, so it stops the inheritance of its key.
* What qualifies a limit, such as its scope, belongs to the limit in the same section, and is not lent to another one.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Iterable, Mapping
from typing import Any

from greenworker.settings.named import PatternSettings


class MatchingSections[Section: PatternSettings]:
    """The sections that apply to one name. ``patterns`` lists them, the most specific first."""

    def __init__(self, sections: Mapping[str, Section], patterns: Iterable[str]) -> None:
        self.sections = sections
        self.patterns = list(patterns)

    def source(self, key: str) -> str | None:
        """Return the pattern of the section whose value of ``key`` applies, or None if none does."""
        return self._first_with(key, self.patterns)

    def get(self, key: str) -> Any:
        """Return the value of ``key`` that applies, or None."""
        pattern = self.source(key)
        return None if pattern is None else getattr(self.sections[pattern], key)

    def source_of_qualifier(self, key: str, limit: str) -> str | None:
        """Like ``source``, for a key such as ``rate_scope``, which qualifies the limit with the key ``limit``.

        A section without that limit may set it for whichever limit applies, unless several names share that one.
        """
        owner = self.source(limit)
        if owner is not None and self.is_shared(limit):
            return self._first_with(key, [owner])
        lenders = [each for each in self.patterns if each == owner or getattr(self.sections[each], limit) is None]
        return self._first_with(key, lenders)

    def is_shared(self, limit: str) -> bool:
        """Return whether the section from which a limit comes has ``shared = yes``."""
        owner = self.source(limit)
        return owner is not None and bool(getattr(self.sections[owner], "shared", False))

    def _first_with(self, key: str, patterns: Iterable[str]) -> str | None:
        for pattern in patterns:
            section = self.sections[pattern]
            if key in section.emptied:
                return None
            if getattr(section, key) is not None:
                return pattern
        return None


def matching_sections[Section: PatternSettings](
    sections: Mapping[str, Section], name: str
) -> MatchingSections[Section]:
    """Return the sections for a task: the one with its very name, and then the patterns by their literal characters.

    Ties go to the first pattern, so the order of sections in the settings files rarely matters.
    """
    patterns = [each for each in sections if each != name and fnmatch.fnmatchcase(name, each)]
    patterns.sort(key=literal_length, reverse=True)
    if name in sections:
        patterns.insert(0, name)
    return MatchingSections(sections, patterns)


def literal_length(pattern: str) -> int:
    """Return the number of characters in a pattern that are not wildcards."""
    return len(pattern) - pattern.count("*") - pattern.count("?")
