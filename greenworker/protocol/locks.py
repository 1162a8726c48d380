"""The headers that belong to one call: its unique lock, the hints of its types, its wait, lineage and attempts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from greenworker.protocol.attempts import EARLIER_ATTEMPTS
from greenworker.protocol.lineage import ANCESTORS, PART_OF
from greenworker.protocol.waiting import WAITING_SINCE

LOCK_HEADER = "greenworker_lock"  # [lock name, seconds that the lock is held while the task is queued]
TYPES_HEADER = "greenworker_types"  # see app/typed/hints.py
_NOT_FORWARDED = frozenset({LOCK_HEADER, TYPES_HEADER, WAITING_SINCE, PART_OF, ANCESTORS, EARLIER_ATTEMPTS})


def forwardable(headers: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return ``headers`` without these, because task code may forward its headers to other tasks."""
    if _NOT_FORWARDED.isdisjoint(headers):
        return headers
    return {name: value for name, value in headers.items() if name not in _NOT_FORWARDED}
