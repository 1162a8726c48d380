"""Builds what enforces the tasks' limits: the limit store's client, the rates, and the middleware for side queues."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from greenworker.app.limits import limits_of
from greenworker.app.services import limit_store
from greenworker.broker.delivery import Delivery
from greenworker.execution.dispatch import Dispatcher
from greenworker.execution.settlement import Settler
from greenworker.limits.client import LimitClient
from greenworker.limits.rate_limits import RateLimits, SharedRate
from greenworker.middleware.max_running import MaxRunningLimiter

if TYPE_CHECKING:
    from greenworker.middleware.breakers import Breakers
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)


class WorkerLimits:
    """``calls`` is None if no task needs the store, and ``breakers`` if none has a timed gate.

    A limiter handles one gate of each task, so there are several only if a task has limits with different keys.
    """

    def __init__(self, worker: WorkController, settler: Settler, dispatcher: Callable[[], Dispatcher]) -> None:
        """``dispatcher`` returns the dispatcher, which is created later."""
        self._worker = worker
        self._settler = settler
        self._dispatcher = dispatcher
        self._limits = {task.name: limits_of(task) for task in worker.app.tasks.values()}
        self.calls = self._make_client()
        self.breakers: Breakers | None = None
        self.limiters = self._make_limiters()
        self.rates = self._make_rates()

    @property
    def set_aside(self) -> Callable[[Delivery], bool] | None:
        """See TaskServices."""
        if len(self.limiters) > 1:
            return lambda delivery: any(each.set_aside(delivery) for each in self.limiters)
        return self.limiters[0].set_aside if self.limiters else None

    def _make_client(self) -> LimitClient | None:
        """Without a store, rate limits of scope cluster are divided among the live workers."""
        settings = self._worker.settings
        if not any(each.needing_store or each.shared_rate for each in self._limits.values()):
            return None
        store = limit_store(settings, create=True)
        if store is None:
            logger.warning(
                "[results] url is not a Redis server, so rate limits of scope cluster are divided among the live "
                "workers instead of being measured"
            )
            return None
        self._worker.app.use_limits(store)
        return LimitClient(store, settings.broker.lease_timeout)

    def _make_limiters(self) -> list[MaxRunningLimiter]:
        """Return the timed limiters first, so that no task holds another permit while it waits for those."""
        found: dict[tuple[bool, int], MaxRunningLimiter] = {}
        for task, limits in self._limits.items():
            for number, gate in enumerate(limits.gates):
                position = (False, number) if gate.is_timed else (True, 0)
                if position not in found:
                    found[position] = self._make_limiter(timed=gate.is_timed)
                found[position].limit(task, gate)
        return [found[position] for position in sorted(found)]

    def _make_limiter(self, *, timed: bool) -> MaxRunningLimiter:
        worker, dispatcher = self._worker, self._dispatcher
        assert self.calls is not None
        services: dict[str, Any] = {
            "calls": self.calls,
            "settler": self._settler,
            "consumer": lambda: worker.consumer,
            "queues": worker.queues,
            "timer": worker.timer,
            "clock": worker.clock,
            "call_soon": worker.call_soon,
            "resume": lambda request: dispatcher().resume(request),
            "family": worker.family,
        }
        if not timed:
            return MaxRunningLimiter(**services)
        # Imported lazily: most workers have no such limits
        from greenworker.middleware.breakers import Breakers
        from greenworker.middleware.timed_limits import TimedLimiter

        self.breakers = self.breakers or Breakers(self.calls.store, worker.settings, worker.timer)
        return TimedLimiter(
            breakers=self.breakers, resume_in=lambda request, delay: dispatcher().resume_in(request, delay), **services
        )

    def _make_rates(self) -> RateLimits:
        """Create the rates that have no key. Those set by remote control are applied later, and override these."""
        worker, calls = self._worker, self.calls

        def make_shared(name: str, rate: float) -> SharedRate:
            assert calls is not None
            return SharedRate(
                name, rate, calls=calls, timer=worker.timer, clock=worker.clock, call_soon=worker.call_soon
            )

        rates = RateLimits(
            worker.clock,
            None if calls is None else make_shared,
            lambda: worker.consumer.cluster.members.count,
            worker.settings.worker.processes or 1,
        )
        for name, limits in self._limits.items():
            worker.app.tasks[name].rate_limit = limits.rate_limit
            rates.configure(name, limits.rate_limit, limits.rate_budget, limits.burst)
            if limits.shared_rate:
                rates.share(name)
        return rates
