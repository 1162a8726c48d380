"""Builds what enforces the tasks' limits: the limit store's client, the rates, and the middleware for side queues."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from greenworker.app.limits import limits_of
from greenworker.app.services import limit_store, no_limit_store
from greenworker.broker.delivery import Delivery
from greenworker.execution.dispatch import Dispatcher
from greenworker.execution.settlement import Settler
from greenworker.limits.client import LimitClient
from greenworker.limits.gates import UNLIMITED, Gate
from greenworker.limits.notation import WHOLE_TASK
from greenworker.limits.rate_limits import RateLimits, SharedRate
from greenworker.limits.store import SideQueue
from greenworker.middleware.max_running import MaxRunningLimiter
from greenworker.middleware.side_queues import SideQueueKeeper

if TYPE_CHECKING:
    from greenworker.middleware.breakers import Breakers
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)


class WorkerLimits:
    """``calls`` is None if no task needs the store, and ``breakers`` if none has a timed gate.

    A limiter handles one gate of each task, so there are several only if a task has limits with different keys.
    If there is a store, the last one is for limits that only remote control sets, and is disabled until then.
    """

    def __init__(self, worker: WorkController, settler: Settler, dispatcher: Callable[[], Dispatcher]) -> None:
        """``dispatcher`` returns the dispatcher, which is created later."""
        self._worker = worker
        self._settler = settler
        self._dispatcher = dispatcher
        self._limits = {task.name: limits_of(task) for task in worker.app.tasks.values()}
        # The names of the gates whose side queues more workers would drain faster
        self.per_worker = [gate.name for each in self._limits.values() for gate in each.gates if gate.is_per_worker]
        self.calls = self._make_client()
        self.breakers: Breakers | None = None
        store = None if self.calls else limit_store(worker.settings, create=True)
        self._client = self.calls if store is None else LimitClient(store, worker.settings.broker.lease_timeout)
        self._is_started = self.calls is not None  # otherwise the client starts with the first limit
        self.keeper = self._make_keeper()
        self.limiters = self._make_limiters()
        self.rates = self._make_rates()

    @property
    def set_aside(self) -> Callable[[Delivery], bool] | None:
        """See TaskServices."""
        limiters = [each for each in self.limiters if each.enabled]
        if len(limiters) > 1:
            return lambda delivery: any(each.set_aside(delivery) for each in limiters)
        return limiters[0].set_aside if limiters else None

    def stop(self) -> None:
        """Flush the calls to the store, and close it."""
        if self.keeper is not None:
            self.keeper.stop()
        if self._client is not None and self._is_started:
            self._client.stop()

    def set_max_running(self, task: str, count: int) -> Gate | None:
        """Change a task's ``max_running``, or restore its own with 0. Return the limit that now applies.

        A limit of its own keeps its key and scope. Any other is cluster-wide. Raise NotRegistered, ValueError,
        AppError if there is no store, or the errors of LimitClient.start.
        """
        task = self._worker.app.tasks[task].name
        if not 0 <= count < UNLIMITED:
            raise ValueError(f"max_running: expected a number of tasks, or 0 to undo the change, got {count}")
        if (own := self._own_gate(task)) is not None:
            gate = replace(own, count=count or own.count)
            next(each for each in self.limiters if each.name_of(task) == own.name).limit(task, gate)
            return gate
        if self._client is None:
            raise no_limit_store(self._worker.settings)
        if not count:
            self.limiters[-1].unlimit(task)
            return None
        if not self._is_started:
            self._client.start()
            self._is_started = True
        gate = Gate(task, WHOLE_TASK, count=count)
        self.limiters[-1].limit(task, gate)
        self.limiters[-1].start()
        return gate

    def removed_side_queue(self, task: str, queue: str) -> SideQueue | None:
        """Return the side queue that is no longer used after ``set_max_running(task, 0)``, if there is one."""
        return None if self._own_gate(task) else Gate(task, WHOLE_TASK).side(queue, (), {}, {})

    def _own_gate(self, task: str) -> Gate | None:
        gates = self._limits[task].gates if task in self._limits else ()
        return next((gate for gate in gates if gate.count != UNLIMITED), None)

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

    def _make_keeper(self) -> SideQueueKeeper | None:
        worker = self._worker
        store = limit_store(worker.settings)
        if store is None:
            return None
        return SideQueueKeeper(
            worker.settings,
            store,
            queues=worker.queues,
            gate_names=lambda: {name for each in self.limiters for name in each.gate_names},
            call_soon=worker.call_soon,
            consumer=lambda: worker.consumer,
        )

    def _make_limiters(self) -> list[MaxRunningLimiter]:
        """Return the timed limiters first, so that no task holds another permit while it waits for those."""
        found: dict[tuple[bool, int], MaxRunningLimiter] = {}
        for task, limits in self._limits.items():
            for number, gate in enumerate(limits.gates):
                position = (False, number) if gate.is_timed else (True, 0)
                if position not in found:
                    found[position] = self._make_limiter(timed=gate.is_timed)
                found[position].limit(task, gate)
        spare = [] if self._client is None else [self._make_limiter(timed=False)]
        return [*(found[position] for position in sorted(found)), *spare]

    def _make_limiter(self, *, timed: bool) -> MaxRunningLimiter:
        worker, dispatcher = self._worker, self._dispatcher
        assert self._client is not None
        assert self.keeper is not None
        services: dict[str, Any] = {
            "calls": self._client,
            "settler": self._settler,
            "consumer": lambda: worker.consumer,
            "queues": worker.queues,
            "timer": worker.timer,
            "clock": worker.clock,
            "call_soon": worker.call_soon,
            "resume": lambda request: dispatcher().resume(request),
            "family": worker.family,
            "on_full": self.keeper.note,
        }
        if not timed:
            return MaxRunningLimiter(**services)
        # Imported lazily: most workers have no such limits
        from greenworker.middleware.breakers import Breakers
        from greenworker.middleware.timed_limits import TimedLimiter

        self.breakers = self.breakers or Breakers(self._client.store, worker.settings, worker.timer)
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
