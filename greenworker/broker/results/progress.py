"""Describes what a running task has stored with ``update_state``, for ``greenworker task`` and the dashboard."""

from __future__ import annotations

from typing import Any, TypedDict

from greenworker.protocol.display import bounded_repr, bounded_text
from greenworker.protocol.results import READY_STATES, RETRY, STARTED, ResultMeta

MAX_CHARS = 200
MAX_COUNT = 10**18
TRACK_STARTED_KEYS = {"pid", "hostname"}


class Progress(TypedDict):
    """A custom state, its ``meta`` as a short text, and how much is done, from 0 to 1, if the task says."""

    state: str
    text: str
    fraction: float | None


def progress_of(stored: ResultMeta | None) -> Progress | None:
    """Return the progress in a stored state, or None if a worker has stored it rather than the task."""
    if stored is None or stored.status in {*READY_STATES, RETRY}:
        return None
    meta = stored.result
    fields = dict(meta) if isinstance(meta, dict) else {}
    if stored.status == STARTED and (meta is None or fields.keys() == TRACK_STARTED_KEYS):
        return None
    state = bounded_text(str(stored.status), MAX_CHARS)
    current = fields.pop("current", None)
    total = fields.pop("total", None)
    if not (_is_count(current) and _is_count(total) and total > 0):
        return Progress(state=state, text="" if meta is None else bounded_repr(meta, MAX_CHARS), fraction=None)
    text = f"{round(current, 2):,} of {round(total, 2):,}"
    if fields:
        text += f" {bounded_repr(fields, MAX_CHARS)}"
    return Progress(state=state, text=text, fraction=min(1.0, current / total))


def _is_count(value: Any) -> bool:
    return type(value) in {int, float} and 0 <= value <= MAX_COUNT  # false for NaN too
