"""Reads the circuit breakers that are open or recovering, and counts the tasks that wait for them."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping

from greenworker.app.services import driver_for
from greenworker.base.records import record
from greenworker.broker.health import QueueCounts
from greenworker.broker.limits.breaker import Breaker
from greenworker.broker.limits.store import LimitStore, SideQueue, all_side_queues
from greenworker.settings.model import Settings


@record
class BreakerReport:
    """A breaker of the tasks ``name``. From the Unix time ``until``, ``limit`` of them may run at once.

    ``gave_up_at`` is the Unix time at which it stopped probing, or None.
    """

    name: str
    key: str
    error: str
    until: float
    limit: int
    waiting: int
    key_name: str = ""
    gave_up_at: float | None = None

    @property
    def state(self) -> str:
        if self.gave_up_at is not None:
            return "given up"
        return "open" if self.limit == 1 else "recovering"


def open_breakers(store: LimitStore) -> dict[str, Breaker]:
    """Return the breakers by the key of their side queues. Raises the store's errors."""
    return {name: Breaker.of(text) for name, text in store.open_breakers().items()}


def reports(
    breakers: Mapping[str, Breaker], sides: Iterable[SideQueue], counts: Mapping[str, QueueCounts]
) -> list[BreakerReport]:
    """Describe the breakers, starting with the one that most tasks wait for."""
    waiting: Counter[str] = Counter()
    for side in sides:
        waiting[side.key] += counts[side.name].depth or 0
    found = [_report(each, waiting[name]) for name, each in breakers.items()]
    return sorted(found, key=lambda each: (-each.waiting, each.name, each.key))


def _report(breaker: Breaker, waiting: int) -> BreakerReport:
    return BreakerReport(
        name=breaker.budget,
        key=breaker.key,
        error=breaker.error,
        until=breaker.until,
        limit=breaker.limit_at(time.time()),
        waiting=waiting,
        key_name=breaker.key_name,
        gave_up_at=breaker.opened_at if breaker.has_given_up else None,
    )


def count_held(settings: Settings, store: LimitStore, breakers: Mapping[str, Breaker]) -> list[BreakerReport]:
    """Like ``reports``, but ask the broker. Raises its errors, and the store's."""
    sides = [side for side in all_side_queues(store) if side.key in breakers]
    if not sides:
        return reports(breakers, (), {})
    return reports(breakers, sides, driver_for(settings).count_queues([side.name for side in sides]).queues)
