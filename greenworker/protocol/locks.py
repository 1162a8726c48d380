"""The header in which a unique task's message names its lock (see app/send/unique.py)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

LOCK_HEADER = "greenworker_lock"  # [lock name, seconds that the lock is held while the task is queued]


def without_lock(headers: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return ``headers`` without the lock, because task code may forward its headers to other tasks."""
    if LOCK_HEADER not in headers:
        return headers
    return {name: value for name, value in headers.items() if name != LOCK_HEADER}
