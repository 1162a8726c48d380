"""Finds the deploys in the history, and compares each task name's runs before and after one.

A run belongs to the deploy that started its process. Its time cannot tell: old and new processes run side by side.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, NamedTuple

from greenworker.protocol.costs import PARTS, Costs, CostsByName, breakdown_of, sum_by_name
from greenworker.protocol.history import PeriodCosts

MAX_GAP = 120.0  # seconds between the starts of different nodes in one deploy
COMPARED = ("runs", "seconds", "queries", *PARTS)


class Start(NamedTuple):
    """The start of a process, at a Unix time."""

    time: float
    node: str
    is_replacement: bool


class Deploys:
    """Adds up the costs of each process."""

    def __init__(self) -> None:
        self._costs: dict[Start, CostsByName] = {}

    def add(self, period: PeriodCosts) -> None:
        start = Start(period.started_at, period.node, period.is_replacement)
        added = {}
        for name, costs in period.tasks.items():
            if costs.get("runs"):
                added[name] = {key: costs[key] for key in COMPARED if key in costs}
        self._costs[start] = sum_by_name([self._costs.get(start, {}), added])

    def starts(self) -> list[Start]:
        """Return the starts and reloads, oldest first."""
        return sorted(start for start in self._costs if not start.is_replacement)

    def costs(self) -> dict[float, CostsByName]:
        """Return the costs of each deploy by the Unix time of its first start, which is 0 if that is forgotten."""
        reports = defaultdict(list)
        deploy_of: dict[str, float] = {}  # by node
        deploy = last_start = -math.inf
        for start in sorted(self._costs):
            if not start.is_replacement:
                if start.time - last_start > MAX_GAP or deploy_of.get(start.node) == deploy:
                    deploy = start.time
                deploy_of[start.node] = deploy
                last_start = start.time
            reports[deploy_of.get(start.node, 0.0)].append(self._costs[start])
        return {at: sum_by_name(reports[at]) for at in sorted(reports)}


def compare(by_deploy: Mapping[float, CostsByName], deploy: float) -> list[dict[str, Any]]:
    """Compare each task name of a deploy with the last earlier deploy that ran it, largest ``total_change`` first.

    ``change`` is the seconds that an average run has gained, and ``total_change`` those of all the deploy's runs.
    """
    earlier: dict[str, Costs] = {}
    for at, by_name in by_deploy.items():
        if at < deploy:
            earlier.update(by_name)
    rows = []
    for name, costs in by_deploy[deploy].items():
        after = _describe(costs)
        row: dict[str, Any] = {"name": name, "before": None, "after": after, "change": None, "total_change": None}
        if name in earlier:
            before = _describe(earlier[name])
            change = after["average"] - before["average"]
            row.update(before=before, change=change, total_change=change * after["runs"])
        rows.append(row)
    return sorted(rows, key=_size_of_change, reverse=True)


def _size_of_change(row: Mapping[str, Any]) -> float:
    """All the time of a task name that is new counts as a change."""
    after = row["after"]
    return float(after["runs"] * after["average"] if row["before"] is None else abs(row["total_change"]))


def _describe(costs: Costs) -> dict[str, Any]:
    return {"runs": int(costs["runs"]), "average": costs.get("seconds", 0.0) / costs["runs"], **breakdown_of(costs)}
