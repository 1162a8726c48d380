"""The agent ``throttle``: takes slots away while the loop is late or memory is short, and gives them back afterwards.

The loop can be late because it has too many tasks, or because a single task blocks it; fewer slots only help with the
first. The two are told apart by the share of late beats (watchdog/lag): beats come at regular times, so that share is
the share of time in which the loop is busy. Slots are taken away only if that is 90% or more.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.memory import resident_bytes
from greenworker.base.records import record
from greenworker.consumer.actor import Actor
from greenworker.watchdog.lag import percentile

if TYPE_CHECKING:
    from greenworker.consumer.consumer import Consumer

logger = logging.getLogger(__name__)

LATE = 0.002  # seconds; if a beat is later than this, the loop was busy when it was due
SATURATED = 0.9  # share of late beats from which on the loop counts as overloaded
SOON_TOO_MUCH = 0.8  # share of a limit above which slots are taken away
AMPLE = 0.6  # share of a limit below which they are given back, if it stays there for CALM seconds
CALM = 30.0
FEWER, MORE = 0.8, 1.25  # factors by which the number of slots changes
LEAST = 0.1  # share of the wanted slots that is always left: if that does not free memory, it has leaked


@record
class Load:
    """The situation that ThrottleRule decides on.

    ``late``: by how many seconds each beat since the last look was late. ``calm``: the same for the last CALM seconds.
    ``wanted``: slots that there is work for. ``slots``: slots that there are. ``used``: slots that have a job.
    """

    late: Sequence[float]
    calm: Sequence[float]
    memory_bytes: int
    wanted: int
    slots: int
    used: int


@record
class ThrottleRule:
    """Decides how many slots the process can bear. ``lag_limit`` in seconds, ``memory_limit`` in bytes (None: any)."""

    lag_limit: float
    memory_limit: int | None = None

    def bearable(self, load: Load) -> int:
        """The new number of slots; ``load.slots`` if it should stay."""
        lag = percentile(load.late, 0.95) / self.lag_limit
        memory = load.memory_bytes / self.memory_limit if self.memory_limit else 0.0
        busy = sum(late > LATE for late in load.late) / max(1, len(load.late))
        fewer = max(1, int(min(load.slots, max(load.used, load.slots // 4)) * FEWER))
        if lag > SOON_TOO_MUCH and busy >= SATURATED:
            return fewer
        if memory > SOON_TOO_MUCH:
            return min(load.slots, max(fewer, int(load.wanted * LEAST)))
        ample = percentile(load.calm, 0.95) < AMPLE * self.lag_limit and memory < AMPLE
        if ample and load.used >= load.slots:
            return int(load.slots * MORE) + 1
        return load.slots


class Throttle(Actor):
    """Limits the pool's size to what the rule allows. ``resizes`` counts the changes."""

    interval: ClassVar[float] = 10.0  # so there are at most six changes a minute

    def __init__(self, consumer: Consumer) -> None:
        super().__init__(consumer)
        agent = consumer.parts.settings.agent
        self.resizes = 0
        self._rule = ThrottleRule(agent.lag_limit, agent.memory_limit)
        self._looked_at = time.monotonic()

    def act(self) -> None:
        parts, now = self.consumer.parts, time.monotonic()
        if now - self._looked_at < self.interval:
            return  # the agent was just started, or the connection was lost for a moment
        self._looked_at = now
        pool, size = parts.pool, parts.pool_size
        lag = parts.loop_watch.lag
        load = Load(lag.late(self.interval), lag.late(CALM), resident_bytes(), size.wanted, pool.size, pool.busy)
        bearable = self._rule.bearable(load)
        if bearable == load.slots or (bearable > load.slots and size.ceiling is None):
            return
        size.set_ceiling(bearable if bearable < size.wanted else None)
        self.resizes += 1
        logger.info("Throttle: from %d slots to %d", load.slots, pool.size)

    def info(self) -> Mapping[str, Any]:
        return {"ceiling": self.consumer.parts.pool_size.ceiling, "resizes": self.resizes}
