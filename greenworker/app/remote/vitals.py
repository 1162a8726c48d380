"""Collects what the rules in ``diagnosis`` need beyond a survey."""

from __future__ import annotations

import heapq
from collections import Counter
from typing import Any

from greenworker.app.remote.control import Control
from greenworker.app.remote.survey import Survey, ask_some, impatient_driver
from greenworker.settings.model import Settings

MAX_SAMPLED_QUEUES = 5
SAMPLE_SIZE = 50
MIN_BACKLOG = 2 * SAMPLE_SIZE  # shorter queues are not sampled


def collect_vitals(control: Control, settings: Settings, found: Survey, timeout: float) -> dict[str, Any]:
    """Return the fields of a Deployment that describe its tasks. Raise the errors of ``survey``."""
    ours = [name for name, node in found.nodes.items() if node.clock_offset is not None]
    replies = ask_some(control, "vitals", {}, ours, timeout)
    long = [queue for queue in found.queues if (queue.depth or 0) >= MIN_BACKLOG and not queue.paused]
    fullest, driver = (
        heapq.nlargest(MAX_SAMPLED_QUEUES, long, key=lambda each: each.depth or 0),
        impatient_driver(settings),
    )
    return {
        "vitals": {name: reply for name, reply in replies.items() if "error" not in reply},
        "samples": {queue.name: dict(Counter(driver.sample_tasks(queue.name, SAMPLE_SIZE))) for queue in fullest},
        "limited": found.limited,
        "rate_delays": _rate_delays(found),
    }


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
