"""The history as a project's own code reads it: ``App.history`` and its results."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from greenworker.app.remote.stored_history import HistoryReader
from greenworker.app.services import history_store
from greenworker.app.task_keys import text_of_value
from greenworker.protocol.attempts import latest_first
from greenworker.protocol.history import Entry, Query
from greenworker.protocol.results import FAILURE, IGNORED, PENDING, REJECTED, RETRY, REVOKED, SUCCESS
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

MAX_LIMIT = 100_000  # attempts in one answer
STATES = (SUCCESS, FAILURE, RETRY, REJECTED, REVOKED, IGNORED, PENDING)


@dataclass(frozen=True, slots=True)
class Attempt:
    """One run in the history: attempt ``number`` of the ``task`` with ``task_id``, counted from 1.

    ``ended_at`` is an aware UTC datetime, and ``duration`` is in seconds, or None if the task did not start. ``state``
    is the outcome, such as ``"SUCCESS"``, ``"RETRY"`` or ``"FAILURE"``. ``error`` is a text such as
    ``"TimeoutError: timed out"``, or None. ``arguments`` and ``result`` are the shortened texts that operators see.
    """

    task: str
    task_id: str
    number: int
    ended_at: datetime
    duration: float | None
    state: str
    error: str | None
    arguments: str
    result: str | None


def read_history(
    settings: Settings,
    *,
    task: str | None,
    keys: Mapping[str, Any] | None,
    state: str | None,
    since: datetime | None,
    limit: int,
) -> list[Attempt]:
    """See ``App.history``."""
    if not (isinstance(limit, int) and 1 <= limit <= MAX_LIMIT):
        raise ValueError(f"history, limit: expected a number from 1 to {MAX_LIMIT:,}, got {limit!r}")
    if state is not None and state not in STATES:
        raise ValueError(f"history, state: expected one of {', '.join(STATES)}, got {state!r}")
    if not isinstance(task, str | None):
        raise TypeError(f"history, task: expected a task's name or a pattern, got {task!r}")
    if not isinstance(keys, Mapping | None):
        raise TypeError(f'history, keys: expected a dictionary such as {{"customer": "acme"}}, got {keys!r}')
    query = Query(
        task=task or "",
        keys=[f"{name}={text_of_value(value)}" for name, value in (keys or {}).items()],
        state=state or "",
        since=_timestamp(since),
    )
    with closing(history_store(settings)) as store:
        reader = HistoryReader(store)
        entries = reader.search(query, limit)
    for note in reader.notes():
        logger.warning("%s", note)
    return [_attempt(entry) for entry in latest_first(entries)]


def _timestamp(since: datetime | None) -> float | None:
    if since is None:
        return None
    if not isinstance(since, datetime):
        raise TypeError(f"history, since: expected a datetime, got {since!r}")
    return since.replace(tzinfo=since.tzinfo or UTC).timestamp()  # a naive one is in UTC, as an ETA is


def _attempt(entry: Entry) -> Attempt:
    error = None
    if entry["exception"]:
        error = ": ".join(filter(None, (entry["exception"], entry["error"])))
    return Attempt(
        task=entry["name"],
        task_id=entry["id"],
        number=entry["attempt"],
        ended_at=datetime.fromtimestamp(entry["at"], UTC),
        duration=entry["runtime"],
        state=entry["state"],
        error=error,
        arguments=entry["arguments"] or "",
        result=entry["result"],
    )
