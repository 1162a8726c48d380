"""The costs of a task name's runs: a flat mapping of numbers, which can be added, subtracted and sent as JSON.

* ``runs``, ``failed``, ``retried`` and ``queries`` are counts. So is ``stamped``: the runs whose wait includes
  their queue.
* ``seconds`` is the whole run time, and each of PARTS a share of it. A part that is missing is unknown.
* ``host:NAME`` is the share of ``calls`` that went to one host.
* ``run:N`` and ``wait:N`` count the runs whose run time or wait fell into bucket N.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any

from greenworker.base.stopwatch import OTHER_HOSTS

# Not ``type`` statements, which ``control/diagnosis/wire`` would have to unwrap to read a record.
Costs = Mapping[str, float]
CostsByName = Mapping[str, Costs]

REST = "other"
PARTS = {
    "cpu": "CPU",
    "database": "database",
    "calls": "calls",
    "connection": "connection",
    "loop": "event loop",
    "core": "no core",
}
HOST = "host:"
MAX_HOSTS = 20  # for one task name
RUN = "run:"
WAIT = "wait:"
# From 0.1 ms to ten days. Each bucket is 15 % wider than the last, so its middle is within 7.3 % of any time in it.
GROWTH = 1.15
BOUNDS = tuple(0.0001 * GROWTH**number for number in range(165))
MIDDLES = (0.0, *(round(bound * GROWTH**0.5, 6) for bound in BOUNDS))
RUN_KEYS = tuple(f"{RUN}{number}" for number in range(len(BOUNDS) + 1))
WAIT_KEYS = tuple(f"{WAIT}{number}" for number in range(len(BOUNDS) + 1))


def host_key(costs: Costs, key: str) -> str:
    """Return ``key``, or the one for all other hosts if ``costs`` has no room for it."""
    if key in costs or sum(each.startswith(HOST) for each in tuple(costs)) < MAX_HOSTS:
        return key
    return HOST + OTHER_HOSTS


def add_costs(total: defaultdict[str, float], costs: Costs) -> None:
    for key, value in costs.items():
        total[key] += value


def plus(total: Costs, costs: Costs) -> Costs:
    """Return the sum, with no more than MAX_HOSTS hosts however often this is repeated."""
    result = dict(total)
    for given, value in costs.items():
        key = host_key(result, given) if given.startswith(HOST) else given
        result[key] = result.get(key, 0) + value
    return result


def sum_costs(all_costs: Iterable[Costs]) -> Costs:
    total: defaultdict[str, float] = defaultdict(float)
    for costs in all_costs:
        add_costs(total, costs)
    return dict(total)


def sum_by_name(reports: Iterable[CostsByName]) -> CostsByName:
    totals: defaultdict[str, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))
    for report in reports:
        for name, costs in report.items():
            add_costs(totals[name], costs)
    return {name: dict(costs) for name, costs in totals.items()}


def costs_since(now: CostsByName, before: CostsByName) -> CostsByName:
    """Return what has been added to ``before``, for the task names that have run since."""
    added = {}
    for name, costs in now.items():
        earlier = before.get(name, {})
        if costs.get("runs") != earlier.get("runs"):
            added[name] = {
                key: round(value - earlier.get(key, 0), 6)
                for key, value in costs.items()
                if value != earlier.get(key) or key in PARTS
            }
    return added


def percentiles(costs: Costs, kind: str, fractions: Iterable[float]) -> list[float | None]:
    """Return the seconds that each fraction of the runs did not exceed, if any. ``kind`` is RUN or WAIT."""
    buckets = sorted((int(key.removeprefix(kind)), count) for key, count in costs.items() if key.startswith(kind))
    if not buckets:
        return [None for _ in fractions]
    counted = list(accumulate(count for _, count in buckets))
    return [MIDDLES[buckets[bisect_left(counted, fraction * counted[-1])][0]] for fraction in fractions]


def breakdown_of(costs: Costs) -> dict[str, Any]:
    """Return the seconds of each part, or None where that is unknown; and the queries and the hosts, slowest first."""
    total, measured = costs.get("seconds", 0.0), sum(costs.get(part, 0.0) for part in PARTS)
    rest = total - measured
    scale = total / measured if measured > total > 0 else 1  # the parts are estimated from a sample
    parts = {part: scale * costs[part] if part in costs else None for part in PARTS}
    hosts = {key.removeprefix(HOST): scale * seconds for key, seconds in costs.items() if key.startswith(HOST)}
    return {
        "parts": {**parts, REST: round(max(0.0, rest), 6)},
        "queries": int(costs.get("queries", 0)) if "database" in costs else None,
        "hosts": dict(sorted(hosts.items(), key=lambda item: -item[1])[:MAX_HOSTS]),
    }


def summary_of(costs: Costs) -> dict[str, Any]:
    """Return the counts, and the medians and 95th percentiles."""
    run_p50, run_p95 = percentiles(costs, RUN, (0.5, 0.95))
    wait_p50, wait_p95 = percentiles(costs, WAIT, (0.5, 0.95))
    return {
        **{key: int(costs.get(key, 0)) for key in ("runs", "failed", "retried")},
        "run_p50": run_p50,
        "run_p95": run_p95,
        "wait_p50": wait_p50,
        "wait_p95": wait_p95,
        "stamped": int(costs.get("stamped", 0)),
    }


def describe_tasks(by_name: CostsByName) -> list[dict[str, Any]]:
    """Return a row for each task name, starting with the one whose runs took the most time in all."""
    rows = [
        {"name": name, "seconds": costs.get("seconds", 0.0), **summary_of(costs), **breakdown_of(costs)}
        for name, costs in by_name.items()
    ]
    return sorted(rows, key=lambda row: -row["seconds"])
