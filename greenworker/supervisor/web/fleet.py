"""What all nodes on the broker said when they were last asked: see ``fleet`` in worker/process/survey."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any

from greenworker.control.diagnosis.model import Deployment
from greenworker.control.diagnosis.wire import read
from greenworker.protocol.metrics import MAX_SERIES
from greenworker.supervisor.web.roster import Roster

SILENT_TIMEOUT = 40.0  # seconds for which a node that no longer replies is still listed: it may only be busy
MAX_IDS = 10
MESSAGE_TEXTS = ("result", "error", "traceback", "keys", "arguments")  # may contain anything, so they need the token


class Fleet:
    """The nodes and the queues by name, and the groups of errors, latest first. ``fault`` says why they are unknown.

    Only the HTTP server's thread uses it.
    """

    def __init__(self) -> None:
        self.roster = Roster()
        self.nodes: dict[str, dict[str, Any]] = {}
        self._before_fault: dict[str, dict[str, Any]] = {}
        self.forget()

    def forget(self, fault: str = "") -> None:
        """Drop all that is known, except the roster, and which nodes there were before a ``fault``."""
        self._before_fault = (self.nodes or self._before_fault) if fault else {}
        self.fault = fault
        self.measured_at: float | None = None
        self.nodes = {}
        self.queues: dict[str, Mapping[str, Any]] = {}
        self.errors: list[dict[str, Any]] = []
        self.delayed: int | None = None
        self.observed = Deployment()  # the nodes' vitals, and what else only a worker can ask for

    def update(self, answer: Mapping[str, Any]) -> None:
        """Take in a worker's answer."""
        now = time.time()
        # After an outage the nodes reconnect one by one, so each gets the whole SILENT_TIMEOUT.
        before = self.nodes or {name: _silent(node) | {"at": now} for name, node in self._before_fault.items()}
        self.forget("" if answer["nodes"] else "no node has replied")
        self.measured_at = now
        self.observed = read(Deployment, answer["observed"])
        if not answer["nodes"]:  # then no queue seems to have a consumer
            return
        self.roster.note_poll(answer["nodes"])
        self.nodes = {
            name: _silent(node)
            for name, node in before.items()
            if name not in answer["nodes"] and now - node["at"] < SILENT_TIMEOUT and not self.roster.has_stopped(name)
        }
        doubtful = {queue for node in self.nodes.values() for queue in node["queues"]}
        for name, node in answer["nodes"].items():
            last = before.get(name, {})
            started = node["total"] - last["total"] if "total" in last else -1  # also negative after a restart
            rate = started / (now - last["at"]) if started >= 0 else None
            self.nodes[name] = {**node, "name": name, "at": now, "rate": rate}
        for queue in answer["queues"]:
            unknown = not queue["consumers"] and queue["name"] in doubtful
            self.queues[queue["name"]] = {**queue, "consumers": None} if unknown else queue
        self.errors = _merge(answer["errors"])
        self.delayed = answer["delayed"]

    def body(self, detailed: bool) -> dict[str, Any]:
        """Return the body of /fleet."""
        return {
            "measured_at": self.measured_at,
            "fault": reason_for(detailed, self.fault),
            "nodes": list(self.nodes.values()),
            "errors": visible(self.errors, detailed),
        }


def _silent(node: Mapping[str, Any]) -> dict[str, Any]:
    return {key: node[key] for key in ("name", "kind", "queues", "at")} | {"state": "no reply"}


def _merge(groups: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Add up the nodes' groups with the same task, state and exception. The other fields are those of the latest."""
    merged: dict[tuple[str, ...], dict[str, Any]] = {}
    for group in sorted(groups, key=lambda group: -group["at"]):
        key = group["name"], group["state"], group["exception"]
        total = merged.setdefault(key, {**group, "count": 0, "streak": 0, "ids": []})
        total["count"] += group["count"]
        total["streak"] += group["streak"]
        total["ids"] = list(dict.fromkeys([*total["ids"], *group["ids"]]))[:MAX_IDS]
    return list(merged.values())[:MAX_SERIES]


def visible(rows: Iterable[Mapping[str, Any]], detailed: bool) -> list[dict[str, Any]]:
    """Return tasks or groups of errors, with only numbers and names unless ``detailed``."""
    return [{key: value for key, value in row.items() if detailed or key not in MESSAGE_TEXTS} for row in rows]


def reason_for(detailed: bool, reason: str) -> str:
    """Return the text of an error if it may be shown: it can name hosts and users."""
    return reason if detailed or not reason else "see the log"
