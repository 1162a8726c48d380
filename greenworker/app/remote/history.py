"""Searches the tasks that the nodes hold or remember."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from greenworker.app.remote.commands import DEFAULT_TIMEOUT
from greenworker.app.remote.control import Control
from greenworker.app.remote.survey import NodeReport, ask_some

_CELERY_STATES = {"active": "STARTED", "reserved": "RECEIVED", "scheduled": "SCHEDULED"}
_UNKNOWN = dict.fromkeys(
    ("attempt", "runtime", "result", "due", "exception", "error", "traceback", "group", "waits_for")
)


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

    With ``exact``, ``search`` must be the id. Celery's nodes and older versions have no history: they report only a
    task that they hold, and only by its id.
    """
    ours = [name for name, node in nodes.items() if node.clock_offset is not None]
    replies = ask_some(
        control, "task_history", {"search": search, "n": n, "state": state, "exact": exact}, ours, timeout
    )
    found = [
        {**_UNKNOWN, **entry, "node": node}
        for node, reply in replies.items()
        if isinstance(reply, list)
        for entry in reply
    ]
    others = [name for name in nodes if name not in ours] if search else []
    for node, reply in ask_some(control, "query_task", {"ids": [search]}, others, timeout).items():
        if isinstance(reply, Mapping) and isinstance(reply.get(search), list):
            found.append({**_from_celery(*reply[search]), "node": node})
    found = [entry for entry in found if state in (None, entry["state"])]
    return sorted(found, key=lambda entry: -entry["at"])[:n]


def _from_celery(state: str, task: Mapping[str, Any]) -> dict[str, Any]:
    return {
        **_UNKNOWN,
        "id": task["id"],
        "name": task["name"],
        "queue": (task.get("delivery_info") or {}).get("routing_key"),
        "state": _CELERY_STATES.get(state, "RECEIVED"),
        "at": task.get("time_start") or time.time(),
    }
