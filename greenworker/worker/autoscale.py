"""The Autoscale step: gives the pool as many slots as there is work for, within the range of ``[worker] autoscale``.

The pool grows at once, so that a burst does not wait, and shrinks only after a calm period. Unused slots cost next to
nothing themselves, but the prefetch follows the pool's size, and prefetched messages are kept from other workers.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.clock import Ticker, Timer
from greenworker.bootsteps import StartStopStep
from greenworker.pool.base import Pool
from greenworker.pool.size import PoolSize
from greenworker.settings.kinds import SlotRange
from greenworker.watchdog.lag import percentile
from greenworker.watchdog.loop_monitor import LoopWatch

if TYPE_CHECKING:
    from collections.abc import Mapping

    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

LOOK_INTERVAL = 0.1  # seconds
CALM = 30.0  # seconds without growth before the pool shrinks
GROWTH = 2  # factor by which the pool grows when all slots are taken
HEADROOM = 3.0  # times the square root of the most slots used of late: so many are kept on top, for random variation
WORTH_IT = 0.8  # shrink to this share of the slots or less: on quorum queues each change is a new consumer
LAG_LIMIT = 0.25  # seconds; if the loop is later than this, more tasks at once would only make all of them slower


class ScalingRule:
    """Decides how many slots there should be. It has no clock: ``slots_for`` must be called every LOOK_INTERVAL."""

    def __init__(self) -> None:
        self._used: deque[int] = deque(maxlen=round(CALM / LOOK_INTERVAL))  # slots used at each look since it last grew

    def slots_for(self, slots: int, used: int, lag: float, span: SlotRange) -> int:
        """The new number of slots, for ``used`` jobs that run or wait and a loop that is ``lag`` seconds late."""
        slots = min(max(slots, span.minimum), span.maximum)
        if used >= slots and slots < span.maximum:
            if lag > LAG_LIMIT:
                return slots
            self._used.clear()
            return min(max(used, slots * GROWTH), span.maximum)
        self._used.append(used)
        if len(self._used) < (self._used.maxlen or 0):
            return slots
        most = max(self._used)
        enough = max(span.minimum, math.ceil(most + HEADROOM * math.sqrt(most)))
        return enough if enough <= slots * WORTH_IT else slots


class Autoscaler:
    """Resizes the pool by the rule, from the timer's greenlet."""

    def __init__(self, pool: Pool, size: PoolSize, watch: LoopWatch, timer: Timer) -> None:
        self._pool = pool
        self._size = size
        self._watch = watch
        self._timer = timer
        self._rule = ScalingRule()
        self._ticker: Ticker | None = None

    def start(self) -> None:
        """Begin. Harmless twice."""
        if self._ticker is None:
            self._ticker = Ticker(self._timer, LOOK_INTERVAL, self._look)

    def stop(self) -> None:
        """Resize no more. Harmless before ``start``, and twice."""
        ticker, self._ticker = self._ticker, None
        if ticker is not None:
            ticker.stop()

    def _look(self) -> None:
        size, span = self._size, self._size.span
        assert span is not None  # the step is included only where there is one
        if size.ceiling is None or size.wanted < size.ceiling:  # else the throttle agent allows no more slots
            lag = percentile(self._watch.lag.late(1.0), 0.5)
            slots = self._rule.slots_for(size.wanted, self._pool.busy + self._pool.waiting, lag, span)
            if slots != size.wanted:
                logger.debug("Autoscale: from %d slots to %d", size.wanted, slots)
                size.set_wanted(slots)


class Autoscale(StartStopStep["WorkController"]):
    """Resizes the pool by its load, with ``--autoscale``."""

    name: ClassVar[str] = "autoscale"
    requires: ClassVar[tuple[str, ...]] = ("timer", "pool")

    def include_if(self, parent: WorkController) -> bool:
        return parent.settings.worker.autoscale is not None

    def make(self, parent: WorkController) -> Autoscaler:
        return Autoscaler(parent.pool, parent.pool_size, parent.loop_watch, parent.timer)

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        return {} if parent.pool_size.span is None else parent.pool_size.span._asdict()
