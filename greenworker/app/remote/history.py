"""Asks the nodes about the tasks that they hold or remember. ``stored_history`` reads what they have stored."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from operator import itemgetter
from typing import Any

from greenworker.app.remote.commands import DEFAULT_TIMEOUT
from greenworker.app.remote.control import Control
from greenworker.app.remote.survey import NodeReport, ask_some
from greenworker.protocol.history import Query
from greenworker.protocol.redaction import with_masked_errors

MAX_TWIN_DELAY = 10.0  # seconds between the times that a node stores and remembers for one run

_CELERY_STATES = {"active": "STARTED", "reserved": "RECEIVED", "scheduled": "SCHEDULED"}
_UNKNOWN = {
    **dict.fromkeys(("attempt", "runtime", "result", "due", "exception", "error", "traceback", "group", "waits_for")),
    **dict.fromkeys(("parent", "root", "arguments", "waited", "wait_error", "breakdown")),
    "keys": (),
}


def find_tasks(
    control: Control,
    nodes: Mapping[str, NodeReport],
    search: str,
    *,
    exact: bool = False,
    n: int = 20,
    state: str | None = None,
    timeout: float = DEFAULT_TIMEOUT,
) -> list[dict[str, Any]]:
    """Return the latest ``n`` entries of the nodes' ``task_history``, each with its ``node``, latest first.

    With ``exact``, ``search`` must be the id. Celery's nodes have no history: they report only a task that they
    hold, and only by its id.
    """
    ours = [name for name, node in nodes.items() if node.clock_offset is not None]
    replies = ask_some(
        control, "task_history", {"search": search, "n": n, "state": state, "exact": exact}, ours, timeout
    )
    found = _entries_of(replies)
    others = [name for name in nodes if name not in ours] if search else []
    for node, reply in ask_some(control, "query_task", {"ids": [search]}, others, timeout).items():
        if isinstance(reply, Mapping) and isinstance(reply.get(search), list):
            found.append({**_from_celery(*reply[search]), "node": node})
    found = [entry for entry in found if state in (None, entry["state"])]
    return sorted(found, key=lambda entry: -entry["at"])[:n]


def search_nodes(
    control: Control, nodes: Mapping[str, NodeReport], query: Query, limit: int, timeout: float
) -> list[dict[str, Any]]:
    """Like ``find_tasks``, with the filters of ``query``."""
    ours = [name for name, node in nodes.items() if node.clock_offset is not None]
    replies = ask_some(control, "task_history", {"n": limit, "where": asdict(query)}, ours, timeout)
    found = _entries_of(replies)
    # Celery's nodes have no such filters.
    others = {name: node for name, node in nodes.items() if name not in ours}
    search = query.id or query.family or query.search
    unfiltered = find_tasks(control, others, search, n=limit, state=query.state or None, timeout=timeout)
    found += filter(query.matches, unfiltered)
    return sorted(found, key=lambda entry: -entry["at"])[:limit]


def merge_entries(stored: Sequence[dict[str, Any]], remembered: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the stored entries, and those that so far only the nodes have, latest first.

    A task that is redelivered, or whose id is used again, repeats an attempt's number, so two runs may differ only in
    their time.
    """
    identity = itemgetter("id", "attempt", "state", "node")
    unstored: dict[Any, list[dict[str, Any]]] = {}
    for entry in remembered:
        unstored.setdefault(identity(entry), []).append(entry)
    for entry in stored:
        similar = unstored.get(identity(entry), [])
        delays = [abs(each["at"] - entry["at"]) for each in similar]
        if delays and min(delays) < MAX_TWIN_DELAY:
            del similar[delays.index(min(delays))]
    entries = [{**_UNKNOWN, **entry} for entry in stored]
    entries += (entry for similar in unstored.values() for entry in similar)
    return sorted(entries, key=lambda entry: -entry["at"])


def ask_costs(control: Control, nodes: Mapping[str, NodeReport], *, recent: bool, timeout: float) -> dict[str, Any]:
    """Return the ``task_costs`` of the nodes that have that command, by name."""
    ours = [name for name, node in nodes.items() if node.clock_offset is not None]
    replies = ask_some(control, "task_costs", {"recent": recent}, ours, timeout)
    return {name: reply for name, reply in replies.items() if isinstance(reply, Mapping) and "tasks" in reply}


def _entries_of(replies: Mapping[str, Any]) -> list[dict[str, Any]]:
    lists = {node: reply for node, reply in replies.items() if isinstance(reply, list)}
    return [{**_UNKNOWN, **with_masked_errors(entry), "node": node} for node, reply in lists.items() for entry in reply]


def _from_celery(state: str, task: Mapping[str, Any]) -> dict[str, Any]:
    return {
        **_UNKNOWN,
        "id": task["id"],
        "name": task["name"],
        "queue": (task.get("delivery_info") or {}).get("routing_key"),
        "state": _CELERY_STATES.get(state, "RECEIVED"),
        "at": task.get("time_start") or time.time(),
    }
