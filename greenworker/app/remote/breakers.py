"""Reads the circuit breakers that are open or recovering, and counts the tasks that wait for them."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping

from greenworker.app.services import driver_for
from greenworker.base.records import record
from greenworker.broker.health import BrokerCounts
from greenworker.broker.limits.breaker import Breaker
from greenworker.broker.limits.store import LimitStore, SideQueue, all_side_queues
from greenworker.settings.model import Settings


@record
class BreakerReport:
    """A breaker of the tasks ``name``. From the Unix time ``until``, ``limit`` of them may run at once."""

    name: str
    key: str
    error: str
    until: float
    limit: int
    waiting: int


def open_breakers(store: LimitStore) -> dict[str, Breaker]:
    """Return the breakers by the key of their side queues. Raises the store's errors."""
    return {name: Breaker.of(text) for name, text in store.open_breakers().items()}


def reports(breakers: Mapping[str, Breaker], sides: Iterable[SideQueue], counts: BrokerCounts) -> list[BreakerReport]:
    """Describe the breakers, starting with the one that most tasks wait for."""
    waiting: Counter[str] = Counter()
    for side in sides:
        waiting[side.key] += counts.queues[side.name].depth or 0
    found = [
        BreakerReport(each.budget, each.key, each.error, each.until, each.limit_at(time.time()), waiting[name])
        for name, each in breakers.items()
    ]
    return sorted(found, key=lambda each: (-each.waiting, each.name, each.key))


def count_held(settings: Settings, store: LimitStore, breakers: Mapping[str, Breaker]) -> list[BreakerReport]:
    """Like ``reports``, but ask the broker. Raises its errors, and the store's."""
    sides = [side for side in all_side_queues(store) if side.key in breakers]
    return reports(breakers, sides, driver_for(settings).count_queues([side.name for side in sides])) if sides else []
