"""The autoscale step: sizes the pool to its load, within the range of ``[worker] autoscale``.

The pool grows immediately, so that a burst does not have to wait, and shrinks only after a quiet period. Idle slots
cost almost nothing in themselves, but the prefetch count follows the pool size, and prefetched messages are unavailable
to other workers.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.clock import Ticker
from greenworker.bootsteps import Step
from greenworker.execution.watchdog.lag import percentile
from greenworker.settings.kinds import SlotRange

if TYPE_CHECKING:
    from collections.abc import Mapping

    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

CHECK_INTERVAL = 0.1  # seconds
SHRINK_DELAY = 30.0  # seconds without growth before the pool shrinks
GROWTH = 2  # factor by which the pool grows when all slots are busy
HEADROOM = 3.0  # spare slots for random variation, as a multiple of the square root of the recent peak
SHRINK_THRESHOLD = 0.8  # shrink only to this fraction or less: on quorum queues, every resize creates a new consumer
LAG_LIMIT = 0.25  # seconds; with more loop lag than this, extra concurrency would only slow every task down


class ScalingRule:
    """Decides the number of slots. It has no clock, so ``slots_for`` must be called every CHECK_INTERVAL."""

    def __init__(self) -> None:
        self._used: deque[int] = deque(maxlen=round(SHRINK_DELAY / CHECK_INTERVAL))  # samples since the pool last grew

    def slots_for(self, slots: int, used: int, lag: float, span: SlotRange) -> int:
        """Return the new number of slots, given ``used`` running or queued jobs and a loop lag of ``lag`` seconds."""
        slots = min(max(slots, span.minimum), span.maximum)
        if used >= slots and slots < span.maximum:
            if lag > LAG_LIMIT:
                return slots
            self._used.clear()
            return min(max(used, slots * GROWTH), span.maximum)
        self._used.append(used)
        if len(self._used) < (self._used.maxlen or 0):
            return slots
        peak = max(self._used)
        enough = max(span.minimum, math.ceil(peak + HEADROOM * math.sqrt(peak)))
        return enough if enough <= slots * SHRINK_THRESHOLD else slots


class Autoscale(Step["WorkController"]):
    """Resizes the pool to match its load, with ``--autoscale``. It runs in the timer's greenlet."""

    name: ClassVar[str] = "autoscale"
    requires: ClassVar[tuple[str, ...]] = ("timer", "pool")
    _ticker: Ticker | None = None

    def include_if(self, parent: WorkController) -> bool:
        return parent.settings.worker.autoscale is not None

    def start(self, parent: WorkController) -> None:
        if self._ticker is None:
            self._ticker = Ticker(parent.timer, CHECK_INTERVAL, partial(_resize, parent, ScalingRule()))

    def stop(self, parent: WorkController) -> None:
        ticker, self._ticker = self._ticker, None
        if ticker is not None:
            ticker.stop()

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        return {} if parent.pool_size.span is None else parent.pool_size.span._asdict()


def _resize(worker: WorkController, rule: ScalingRule) -> None:
    size = worker.pool_size
    assert size.span is not None  # the step is included only if a range is set
    if size.ceiling is None or size.wanted < size.ceiling:  # otherwise the throttle agent is capping the pool
        lag = percentile(worker.loop_watch.lag.delays(1.0), 0.5)
        slots = rule.slots_for(size.wanted, worker.pool.busy + worker.pool.waiting, lag, size.span)
        if slots != size.wanted:
            logger.debug("Autoscale: from %d slots to %d", size.wanted, slots)
            size.set_wanted(slots)
