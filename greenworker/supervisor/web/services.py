"""Adds up what several workers say about the hosts that their tasks call: see ``inspect services``."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from greenworker.control.diagnosis.limit_terms import host_terms, pause_text
from greenworker.protocol.metrics import MAX_SERIES

SUMMED = ("running", "calls_per_minute", "refusals_per_minute", "refusals", "failures", "waiting")


def sum_services(replies: Iterable[Mapping[str, Mapping[str, Any]]]) -> list[dict[str, Any]]:
    """Return a row for each host. If there are too many, keep those that are paused, waited for or busy."""
    by_host: dict[str, list[Mapping[str, Any]]] = {}
    for reply in replies:
        for host, row in reply.items():
            by_host.setdefault(host, []).append(row)
    services = [_service(host, rows) for host, rows in by_host.items()]
    return heapq.nlargest(MAX_SERIES, services, key=_importance)


def _importance(service: Mapping[str, Any]) -> tuple[bool, int, int]:
    return bool(service["pause"]), service["waiting"], service["calls_per_minute"]


def _service(host: str, rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """``terms`` has each different limit, because workers need not have the same sections."""
    seconds = [row["seconds"] for row in rows if row["seconds"] is not None]
    paused = max(rows, key=lambda row: row.get("pause_seconds") or 0.0)
    return {
        "host": host,
        "tasks": sorted({task for row in rows for task in row["tasks"]}),
        **{key: sum(row[key] for row in rows) for key in SUMMED},
        "wait_seconds": max(filter(None, (row["wait_seconds"] for row in rows)), default=None),
        "last_failure": max(rows, key=lambda row: row["failures"])["last_failure"],
        "seconds": sum(seconds) / len(seconds) if seconds else None,
        "limit": max(filter(None, (row["limit"] for row in rows)), default=None),
        "terms": list(dict.fromkeys(term for row in rows for term in host_terms(row))),
        "pause": pause_text(paused.get("pause_seconds"), paused.get("pause_reason")),
        "reason": ", ".join(sorted({row["reason"] for row in rows if row["reason"]})),
    }
