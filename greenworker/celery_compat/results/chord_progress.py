"""Reads the progress of a chord from Celery's result backend."""

from __future__ import annotations

from typing import Any

MAX_PARTS = 1_000  # whose results are read one by one


def chord_progress(celery: Any, group: str) -> tuple[int, int] | None:
    """Return how many parts of the chord with this group id are missing, and how many it has.

    Return None if the backend does not tell, as databases do not. The errors of its driver propagate.
    """
    backend = celery.backend
    if hasattr(backend, "client") and hasattr(backend.client, "zcard"):  # Redis counts the parts in three keys
        client = backend.client
        finished, added, size = (backend.get_key_for_group(group, suffix) for suffix in (".j", ".t", ".s"))
        total = int(client.get(size) or 0) + int(client.get(added) or 0)
        done = client.llen(finished) if client.type(finished) == b"list" else client.zcard(finished)
        return (total - done, total) if total > 0 else None
    parts = celery.GroupResult.restore(group)
    if parts is None or len(parts) > MAX_PARTS:
        return None
    return sum(not part.ready() for part in parts.results), len(parts)
