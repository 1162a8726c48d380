"""Collects what the rules in ``diagnosis`` need beyond a survey."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Mapping
from typing import Any

from greenworker.app.remote.control import Control
from greenworker.app.remote.survey import Survey, ask_some, impatient_driver
from greenworker.broker.limits.store import SideQueue
from greenworker.settings.model import Settings

MAX_SAMPLED_QUEUES = 5
SAMPLE_SIZE = 50
MIN_BACKLOG = 2 * SAMPLE_SIZE  # shorter queues are sampled only if a limit holds some of their tasks
KEYS_PER_LIMIT = 3
MAX_KEYS = 30


def collect_vitals(control: Control, settings: Settings, found: Survey, timeout: float) -> dict[str, Any]:
    """Return the fields of a Deployment that describe its tasks. Raise the errors of ``survey``."""
    ours = [name for name, node in found.nodes.items() if node.clock_offset is not None]
    replies = ask_some(control, "vitals", {}, ours, timeout)
    limited = {wait["queue"] for reply in replies.values() for wait in reply.get("limits", ()) if wait["holds"]}
    filled = [queue for queue in found.queues if queue.depth and not queue.paused]
    long = [queue for queue in filled if (queue.depth or 0) >= MIN_BACKLOG or queue.name in limited]
    fullest, driver = (
        heapq.nlargest(MAX_SAMPLED_QUEUES, long, key=lambda each: each.depth or 0),
        impatient_driver(settings),
    )
    vitals = {name: reply for name, reply in replies.items() if "error" not in reply}
    return {
        "vitals": vitals,
        "samples": {queue.name: dict(Counter(driver.sample_tasks(queue.name, SAMPLE_SIZE))) for queue in fullest},
        "limited": found.limited,
        "rate_delays": _rate_delays(found),
        "parked_keys": _key_waits(control, found, vitals, timeout),
    }


def _key_waits(control: Control, found: Survey, vitals: Mapping[str, Any], timeout: float) -> list[dict[str, Any]]:
    """Return ``Deployment.parked_keys``. Only the nodes know their limits, which may differ from ours."""
    longest: list[SideQueue] = []
    listed: Counter[tuple[str, str]] = Counter()
    for side in sorted(found.behind_limits, key=lambda side: -found.parked[side.name]):
        listed[side.origin, side.task] += 1
        if listed[side.origin, side.task] <= KEYS_PER_LIMIT and len(longest) < MAX_KEYS:
            longest.append(side)
    queues = {side.origin for side in longest}
    # A worker that reports no limits is older, and would not know the command.
    nodes = [name for name, node in vitals.items() if "limits" in node and not queues.isdisjoint(node["queues"])]
    replies = ask_some(control, "key_waits", {"side_queues": [side.entry for side in longest]}, nodes, timeout)
    return [
        {
            "queue": side.origin,
            "limit": side.task,
            "waiting": found.parked[side.name],
            "nodes": [reply[side.name] for reply in replies.values() if side.name in reply],
        }
        for side in longest
    ]


def _rate_delays(found: Survey) -> dict[str, dict[str, float]]:
    delays: dict[str, dict[str, float]] = {}
    for side in found.side_queues:
        consumers = [node for node in found.nodes.values() if side.origin in node.queues]
        rates = [node.key_rates[side.task] for node in consumers if side.task in node.key_rates]
        if not rates:
            continue
        rate, is_shared = rates[0]
        if not is_shared:
            rate *= len(rates)
        of_queue = delays.setdefault(side.origin, {})
        of_queue[side.task] = max(of_queue.get(side.task, 0.0), found.parked.get(side.name, 0) / rate)
    return delays
