"""The gate of ``rate_limit``. It comes after the others, so that the rate is charged for actual starts."""

from __future__ import annotations

import functools
from collections.abc import Callable

from greenworker.broker.limits.store import HORIZON
from greenworker.broker.limits.task_rates import RateLimits
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Gate
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.execution.scheduling.waits import RATE


class RateGate(Gate):
    """For the rates without a key. Those with one have side queues: see ``timed_limits``."""

    def __init__(self, rates: RateLimits) -> None:
        self._rates = self.names = rates.by_task
        self._weighted = rates.weighted
        self._take: Callable[[float, float], None] | None = None  # for the request that has just passed

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        self._take = None
        rate = self._rates.get(request.message.task)
        if rate is None:  # remote control has just lifted it
            return None
        weighted = self._weighted.get(request.message.task)
        if weighted is None:
            delay = rate.delay(batch.now, stats.waiting)
            self._take = rate.take
        else:
            rate, scale = weighted
            weights = scale.weigh(request.message)
            behind = (scale.weigh(other.message) for other in request.line if other is not request)
            delay = rate.delay_for(batch.now, weights, behind, stats.waiting)
            self._take = functools.partial(rate.take_for, weights)
        if delay > 0:
            batch.retry_at = min(batch.retry_at, batch.now + delay)
            return RATE
        if stats.asking > rate.rate * HORIZON:  # those that are asking for permits will use the next starts
            return RATE
        return None

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        if self._take is not None:  # of the Rate that was asked, even if remote control has replaced it since
            self._take(batch.now, request.received_at)
