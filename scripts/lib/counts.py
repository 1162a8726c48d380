"""Counts the settings and the patches. scripts/check runs this module, and fails if a count is not the recorded one.

Users have to learn each setting, and each patch can break with a new release of its package. So one more is a decision:
whoever makes it changes the number here, and says why in the commit.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping

from greenworker.base.catalog import guard
from greenworker.settings import table

SETTINGS = "settings keys"
PATCHES = "replaced attributes of other packages"
RECORDED = {SETTINGS: 212, PATCHES: 287}


def count() -> dict[str, int]:
    patches = 0
    for row in guard.ROWS.values():
        for attributes in row.patches.values():
            patches += len(attributes.split())
    return {SETTINGS: len(table.ROWS) + len(table.NAMED_ROWS), PATCHES: patches}


def differences(counted: Mapping[str, int], recorded: Mapping[str, int]) -> list[str]:
    """Return a sentence for each count that has changed. One that has fallen is recorded too, or it could grow back."""
    sentences = []
    for what, number in counted.items():
        found = f"Expected {recorded[what]} {what}, found {number}."
        if number > recorded[what]:
            sentences.append(f"{found} Do without, or raise the number in scripts/lib/counts.py and say why.")
        elif number < recorded[what]:
            sentences.append(f"{found} Lower the number in scripts/lib/counts.py.")
    return sentences


def main() -> int:
    """Return the exit code."""
    sentences = differences(count(), RECORDED)
    if not sentences:
        return 0
    print("\n".join(sentences))
    return 1


if __name__ == "__main__":
    sys.exit(main())
