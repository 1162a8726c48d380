"""The header with which the message of a unique task names its lock (app/send/unique.py)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

LOCK_HEADER = "greenworker_lock"  # [name of the lock, seconds that it is held while the task waits]


def without_lock(headers: Mapping[str, Any]) -> Mapping[str, Any]:
    """For task code, which may pass its headers on to other tasks: these are not to wait for its own lock."""
    if LOCK_HEADER not in headers:
        return headers
    return {name: value for name, value in headers.items() if name != LOCK_HEADER}
