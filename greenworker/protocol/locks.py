"""The headers that belong to one call: the lock of a unique task, the hints of typed arguments, and its wait."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from greenworker.protocol.waiting import WAITING_SINCE

LOCK_HEADER = "greenworker_lock"  # [lock name, seconds that the lock is held while the task is queued]
TYPES_HEADER = "greenworker_types"  # see app/typed/hints.py


def forwardable(headers: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return ``headers`` without these, because task code may forward its headers to other tasks."""
    if LOCK_HEADER not in headers and TYPES_HEADER not in headers and WAITING_SINCE not in headers:
        return headers
    return {name: value for name, value in headers.items() if name not in (LOCK_HEADER, TYPES_HEADER, WAITING_SINCE)}
