"""The times of the revokes that are stored on a broker.

A store is a list of names in the order in which they were added, which releases up to 0.11.0 also read and write. So
the times are entries of that list too: a *marker* says that the names before it were revoked by then. To those releases
it is the id of a task that never comes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

MARKER = "~revoked-by:"  # Redis sorts the names of one write, and this puts the marker last
INHERITED = " inherited"


class RevokeTime(NamedTuple):
    """The Unix time of a revoke. One that ``is_inherited`` from a release without times has that of its discovery."""

    at: float
    is_inherited: bool = False

    @property
    def marker(self) -> str:
        """The entry that gives this time to the names before it."""
        return f"{MARKER}{math.ceil(self.at)}{INHERITED if self.is_inherited else ''}"


def with_marker(names: Sequence[str], at: float) -> list[str]:
    """Return the entries to store for ``names``, which are revoked at that Unix time."""
    return [*names, RevokeTime(at).marker] if names else []


def read_times(entries: Sequence[str], default: RevokeTime) -> list[tuple[str, RevokeTime]]:
    """Return the names in ``entries`` with their times, oldest first. Those after the last marker get ``default``."""
    found = []
    time = default
    for entry in reversed(entries):
        if not entry.startswith(MARKER):
            found.append((entry, time))
            continue
        seconds = entry.removeprefix(MARKER).removesuffix(INHERITED)
        if seconds.isdecimal():
            time = RevokeTime(float(seconds), entry.endswith(INHERITED))
    return found[::-1]
