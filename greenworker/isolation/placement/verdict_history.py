"""Merges the verdicts on one task name that different workers have saved, for different versions of its code.

During a deploy, old and new code run side by side, and neither may overwrite the other's verdict.

Rule: the result does not depend on the code of the worker that merges, so all workers arrive at the same list.
"""

from __future__ import annotations

from collections.abc import Iterable

from greenworker.isolation.placement.footprints import combine, is_same_code
from greenworker.isolation.placement.verdicts import Cause, Place, Verdict

MAX_VERSIONS = 3  # for each name, and as many bars


def merge(verdicts: Iterable[Verdict]) -> list[Verdict]:
    """Return the latest verdict on each version of the code, and the latest bars, newest first."""
    kept: list[Verdict] = []
    for verdict in sorted(verdicts, key=lambda each: (each.since, each.cause), reverse=True):
        if verdict.place is Place.BARRED:
            _add_bar(kept, verdict)
        else:
            _add_other(kept, verdict)
    return kept


def _add_bar(newer: list[Verdict], bar: Verdict) -> None:
    """A later green verdict does not remove a bar: it may come from a worker that has not met the problem yet."""
    if bar.cause is Cause.SHARING_ERROR and any(each.cause is Cause.NO_BETTER for each in newer):
        return
    bars = [_barred_code(each) for each in newer if each.place is Place.BARRED]
    if len(bars) < MAX_VERSIONS and _barred_code(bar) not in bars:
        newer.append(bar)


def _barred_code(bar: Verdict) -> tuple[Cause, str, int]:
    function = 0 if bar.hazard is None else bar.hazard.checksum
    return bar.cause, bar.version, function


def _add_other(newer: list[Verdict], verdict: Verdict) -> None:
    for index, successor in enumerate(newer):
        if not is_same_code(successor.footprint, verdict.footprint):
            continue
        if successor.place is not Place.BARRED:  # its runs may have entered other modules
            newer[index] = successor._replace(footprint=combine(successor.footprint, verdict.footprint))
        return
    if sum(each.place is not Place.BARRED for each in newer) < MAX_VERSIONS:
        newer.append(verdict)
