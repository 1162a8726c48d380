"""Words limits and their pauses, in the same way for ``inspect services`` and the dashboard."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from greenworker.control.diagnosis.model import span

SCOPES = {False: "in each worker", True: "across all workers"}  # by whether the scope is the cluster
QUOTA = "quota"
RETRY_OF_HEAD = "retry"
PAUSES = {
    QUOTA: "the quota is used up",
    "Retry-After": "the host has asked for a pause (Retry-After)",
    RETRY_OF_HEAD: "the key's first task waits for its retry",
}

# What the side queues of timed limits and of ``fair`` add to a task's name
IN_TURNS = " in turns"
AT_ITS_RATE = " at its rate"
LIMIT_SUFFIX = re.compile(rf"(({IN_TURNS})? per (task|(host of )?(header|argument) \S+)|{AT_ITS_RATE})$")


def running_terms(count: int, per_key: str = "", *, is_shared: bool) -> str:
    return f"{count:,} at once{per_key} {SCOPES[is_shared]}"


def rate_terms(rates: object, *, is_shared: bool) -> str:
    return f"{rates} {SCOPES[is_shared]}"


def host_terms(row: Mapping[str, Any]) -> list[str]:
    """Word the limits in a row of ``inspect services``. An older worker's row has only ``limit``."""
    terms = []
    if row.get("running_scope"):
        terms.append(running_terms(row["limit"], is_shared=row["running_scope"] == "cluster"))
    elif row.get("limit"):
        terms.append(f"{row['limit']:,} at once")
    if row.get("rate_limit"):
        terms.append(rate_terms(row["rate_limit"], is_shared=row["rate_scope"] == "cluster"))
    return terms


def pause_text(seconds: float | None, reason: str | None) -> str:
    """Word a pause, or return an empty string if there is none."""
    if not (seconds and reason):
        return ""
    length = span(max(1.0, seconds), math.floor)  # or it could exceed the "at least" of the backlog beside it
    return f"Nothing starts for {length}: {PAUSES.get(reason, reason)}"
