"""Answers the dashboard's queries about the history, from its store and from what the nodes remember."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace
from typing import Any

from greenworker.app.app import App
from greenworker.app.remote.control import Control
from greenworker.app.remote.history import ask_costs, merge_entries, search_nodes
from greenworker.app.remote.stored_history import HistoryReader
from greenworker.app.remote.survey import NodeReport
from greenworker.app.services import history_store
from greenworker.app.task_sections import has_history
from greenworker.errors import GreenworkerError
from greenworker.protocol.costs import describe_tasks, sum_by_name
from greenworker.protocol.history import RUNS, Query
from greenworker.protocol.metrics import MAX_SERIES
from greenworker.worker.process.survey import KNOWN_NODE_TIMEOUT

READ_TIMEOUT = 5.0  # seconds; the supervisor waits for ten


class HistoryQueries:
    """``nodes`` returns the nodes that can be asked, or raises GreenworkerError."""

    def __init__(self, app: App, nodes: Callable[[Control], Mapping[str, NodeReport]]) -> None:
        self._app = app
        self._nodes = nodes
        self._is_stored = has_history(app.settings)

    def search(self, where: Mapping[str, Any], limit: int) -> dict[str, Any]:
        """Return the latest matching tasks. If either source fails, the other's are returned with a note."""
        query = Query(**where)
        stored: list[dict[str, Any]] = []
        notes: list[str] = []
        oldest = None
        if self._is_stored:
            try:
                # A node remembers a slightly later time. Without its stored twin, a run would be on two pages.
                stored, oldest = self._search_store(query, 2 * limit, notes)
            except GreenworkerError as exc:
                notes.append(f"The history cannot be read: {exc}")
        remembered = []
        try:
            with self._app.control.connected() as control:
                remembered = search_nodes(control, self._nodes(control), query, limit, KNOWN_NODE_TIMEOUT)
        except GreenworkerError as exc:
            if oldest is None:
                raise
            notes.append(f"The nodes cannot be asked: {exc}")
        tasks = merge_entries(stored, remembered)[:limit]
        return {"tasks": tasks, "is_stored": self._is_stored, "oldest": oldest, "notes": notes}

    def _search_store(self, query: Query, limit: int, notes: list[str]) -> tuple[list[dict[str, Any]], float | None]:
        with closing(history_store(self._app.settings)) as store:
            reader = HistoryReader(store, READ_TIMEOUT)
            # The search box takes ids too, and those are found without reading every entry.
            by_id = reader.search(replace(query, id=query.search, search=""), limit) if query.search else []
            found = by_id or reader.search(query, limit)
            notes += reader.notes()
            return found, store.oldest(RUNS)

    def performance(self, interval: int, task: str, deploy: float | None = None) -> dict[str, Any]:
        """Return ``HistoryReader.trends``. Until there are any, return the costs since each node's start."""
        if self._is_stored:
            with closing(history_store(self._app.settings)) as store:
                reader = HistoryReader(store, READ_TIMEOUT)
                trends = reader.trends(interval, task, deploy)
            if trends["tasks"]:
                del trends["changes"][MAX_SERIES:]
                return {**trends, "tasks": trends["tasks"][:MAX_SERIES], "is_stored": True, "notes": reader.notes()}
        with self._app.control.connected() as control:
            replies = ask_costs(control, self._nodes(control), recent=False, timeout=KNOWN_NODE_TIMEOUT)
        tasks = describe_tasks(sum_by_name(reply["tasks"] for reply in replies.values()))
        return {"tasks": tasks[:MAX_SERIES], "points": [], "starts": [], "is_stored": self._is_stored, "notes": []}
