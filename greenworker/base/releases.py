"""Finds the symlink ``current``, which a deploy switches from one release of a project to the next."""

from __future__ import annotations

import os
from pathlib import Path

CURRENT = "current"


def through_current(path: str) -> str:
    """Return an absolute path as it is reached through a link ``current`` in one of its folders, or else unchanged."""
    for folder in Path(path).parents:
        link = folder / CURRENT
        if not os.path.islink(link):  # noqa: PTH114 - Path raises below a directory that cannot be read
            continue
        if Path(path).is_relative_to(link):
            break
        real, release = Path(os.path.realpath(path)), Path(os.path.realpath(link))
        if real.is_relative_to(release) and not folder.is_relative_to(release):
            return str(link / real.relative_to(release))
    return path
