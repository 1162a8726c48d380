"""The ``throttle`` agent: shrinks the pool while the event loop lags or memory is low, and grows it back afterwards.

The loop can lag because it has too many tasks or because a single task blocks it, and fewer slots only help in the
first case. The fraction of late lag samples (execution/watchdog/lag) distinguishes the two: samples are taken at
regular intervals, so it equals the fraction of time that the loop is busy. Lag only shrinks the pool if that is at
least 90%.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.records import record
from greenworker.base.resources import resident_bytes
from greenworker.consumer.actor import Actor
from greenworker.execution.watchdog.lag import percentile

if TYPE_CHECKING:
    from greenworker.consumer.consumer import Consumer

logger = logging.getLogger(__name__)

LATE_THRESHOLD = 0.002  # seconds; a larger lag means that the loop was busy when the sample was due
SATURATED = 0.9  # fraction of late samples at which the loop counts as overloaded
HIGH_WATERMARK = 0.8  # fraction of a limit above which the pool shrinks
LOW_WATERMARK = 0.6  # fraction of a limit below which the pool grows, after CALM_PERIOD seconds there
CALM_PERIOD = 30.0
SHRINK_FACTOR, GROW_FACTOR = 0.8, 1.25  # factors applied to the number of slots
MIN_FRACTION = 0.1  # fraction of the wanted slots that always remains: if that frees no memory, there is a leak


@record
class Load:
    """The measurements that ThrottleRule decides on.

    ``late``: the lag samples since the last check, in seconds. ``calm``: the samples of the last CALM_PERIOD seconds.
    ``wanted``: slots that there is work for. ``slots``: the current pool size. ``used``: busy slots.
    """

    late: Sequence[float]
    calm: Sequence[float]
    memory_bytes: int
    wanted: int
    slots: int
    used: int


@record
class ThrottleRule:
    """Decides how many slots the process can sustain.

    ``lag_limit`` is in seconds, ``memory_limit`` in bytes (None for no limit).
    """

    lag_limit: float
    memory_limit: int | None = None

    def target_slots(self, load: Load) -> int:
        """Return the new number of slots, which is ``load.slots`` if nothing should change."""
        lag = percentile(load.late, 0.95) / self.lag_limit
        memory = load.memory_bytes / self.memory_limit if self.memory_limit else 0.0
        busy = sum(late > LATE_THRESHOLD for late in load.late) / max(1, len(load.late))
        fewer = max(1, int(min(load.slots, max(load.used, load.slots // 4)) * SHRINK_FACTOR))
        if lag > HIGH_WATERMARK and busy >= SATURATED:
            return fewer
        if memory > HIGH_WATERMARK:
            return min(load.slots, max(fewer, int(load.wanted * MIN_FRACTION)))
        relaxed = percentile(load.calm, 0.95) < LOW_WATERMARK * self.lag_limit and memory < LOW_WATERMARK
        if relaxed and load.used >= load.slots:
            return int(load.slots * GROW_FACTOR) + 1
        return load.slots


class Throttle(Actor):
    """Caps the pool size at what the rule allows. ``resizes`` counts the changes."""

    interval: ClassVar[float] = 10.0  # at most six resizes a minute

    def __init__(self, consumer: Consumer) -> None:
        super().__init__(consumer)
        agent = consumer.parts.settings.agent
        self.resizes = 0
        self._rule = ThrottleRule(agent.lag_limit, agent.memory_limit)
        self._checked_at = time.monotonic()

    def act(self) -> None:
        parts, now = self.consumer.parts, time.monotonic()
        if now - self._checked_at < self.interval:
            return  # the agent has just started, or restarted after a brief disconnect
        self._checked_at = now
        pool, size = parts.pool, parts.pool_size
        lag = parts.loop_watch.lag
        load = Load(
            lag.delays(self.interval), lag.delays(CALM_PERIOD), resident_bytes(), size.wanted, pool.size, pool.busy
        )
        target = self._rule.target_slots(load)
        if target == load.slots or (target > load.slots and size.ceiling is None):
            return
        size.set_ceiling(target if target < size.wanted else None)
        self.resizes += 1
        logger.info("Throttle: resized the pool from %d to %d slots", load.slots, pool.size)

    def info(self) -> Mapping[str, Any]:
        return {"ceiling": self.consumer.parts.pool_size.ceiling, "resizes": self.resizes}
