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
        release = Path(os.path.realpath(link))
        for each in Path(path), Path(os.path.realpath(path)):  # a file of a release may be a link to a shared one
            if each.is_relative_to(release) and not folder.is_relative_to(release):
                return str(link / each.relative_to(release))
    return path
