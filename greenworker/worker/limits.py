"""Builds what enforces the tasks' limits: the limit store's client, the rates, and the gates with side queues."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from greenworker.app.limits import limits_of
from greenworker.app.services import limit_store, no_limit_store
from greenworker.broker.delivery import Delivery
from greenworker.broker.drivers import driver_class_for
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.keyed import UNLIMITED, KeyedLimit
from greenworker.broker.limits.notation import WHOLE_TASK
from greenworker.broker.limits.store import SideQueue
from greenworker.broker.limits.task_rates import RateLimits, StoreAccess
from greenworker.broker.mover import Mover
from greenworker.execution.request import Request
from greenworker.execution.revocations import Revocations
from greenworker.execution.scheduling.gates.base import Divert
from greenworker.execution.scheduling.gates.limiter import Limiter
from greenworker.execution.scheduling.gates.max_running import MaxRunningLimiter
from greenworker.execution.scheduling.scheduler import Scheduler
from greenworker.execution.scheduling.side_queues.keeper import SideQueueKeeper
from greenworker.execution.scheduling.side_queues.listing import SideQueueListing
from greenworker.execution.scheduling.side_queues.queues import SideQueues
from greenworker.execution.settlement import Settler
from greenworker.worker.scheduling import queue_order

if TYPE_CHECKING:
    from greenworker.execution.middleware.breakers import Breakers
    from greenworker.execution.scheduling.fair.parking import FairParking
    from greenworker.execution.scheduling.rate_parking import RateParking
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)


class WorkerLimits:
    """``calls`` is None if no task needs the store, and ``breakers`` if none has a timed limit.

    A limiter handles one limit of each task, so there are several only if a task has limits with different keys.
    If there is a store, the last one is for limits that only remote control sets, and is disabled until then.
    """

    def __init__(
        self, worker: WorkController, settler: Settler, scheduler: Callable[[], Scheduler], revocations: Revocations
    ) -> None:
        """``scheduler`` returns the scheduler, which is created later."""
        self._worker = worker
        self.side_queues = SideQueues(
            worker.settings,
            mover=Mover(worker.app.publisher, has_alarms=driver_class_for(worker.settings.broker.url[0]).has_alarms),
            moves=settler.moves,
            ledger=worker.ledger,
            consumer=lambda: worker.consumer,
            queues=worker.queues,
            timer=worker.timer,
            clock=worker.clock,
            call_soon=worker.call_soon,
        )
        self._scheduler = scheduler
        self._revocations = revocations
        self.scheduler_lock = worker.backend.original("_thread", "RLock")()  # FairParking shares it
        self._limits = {task.name: limits_of(task) for task in worker.app.tasks.values()}
        self._per_worker = [limit.name for each in self._limits.values() for limit in each.keyed if limit.is_per_worker]
        self._fair_rules = {task: each.fair for task, each in self._limits.items() if each.fair is not None}
        self._ordered = {task for task, each in self._limits.items() if any(one.is_ordered for one in each.keyed)}
        self._fair_names = self._names_of_fair_queues()
        self._fair: FairParking | None = None
        self._rate_parking: RateParking | None = None
        for each in self._limits.values():
            if each.fair is not None and not each.shared_rate and all(limit.is_per_worker for limit in each.keyed):
                self._per_worker.append(each.fair.name)
        self.calls = self._make_client()
        self.breakers: Breakers | None = None
        store = None if self.calls else limit_store(worker.settings, create=True)
        self._client = self.calls if store is None else LimitClient(store, worker.settings.broker.lease_timeout)
        self._is_started = self.calls is not None  # otherwise the client starts with the first limit
        self._listing = self._make_listing()
        self.keeper = self._make_keeper()
        self.limiters = self._make_limiters()
        self.rates = self._make_rates()

    @property
    def per_worker(self) -> list[str]:
        """The names of the limits whose side queues more workers would drain faster."""
        if self._rate_parking is None:
            return self._per_worker
        return self._per_worker + self._rate_parking.lacking_workers()

    @property
    def set_aside(self) -> Callable[[Delivery], bool] | None:
        """See TaskServices."""
        limiters = [each for each in self.limiters if each.enabled]

        def set_aside(delivery: Delivery) -> bool:
            would_overtake = self._fair is not None and self._fair.parked
            return not would_overtake and any(each.set_aside(delivery) for each in limiters)

        return set_aside if limiters else None

    def make_fair(self, divert: Callable[[Request, Divert], None], max_bytes: int) -> FairParking | None:
        """Return what lets keys take turns, or None if no task has such a key."""
        if not self._fair_rules or self._listing is None:
            return None
        # Imported lazily: most workers have no such tasks
        from greenworker.execution.scheduling.fair.order import FairQueue
        from greenworker.execution.scheduling.fair.parking import FairParking

        worker = self._worker
        self._fair = FairParking(
            FairQueue(
                queue_order(worker), self._fair_rules, self._holds_common_permit, can_park=bool(self._fair_names)
            ),
            self.side_queues,
            self._listing,
            scheduler=self._scheduler,
            divert=divert,
            timer=worker.timer,
            clock=worker.clock,
            call_soon=worker.call_soon,
            lock=self.scheduler_lock,
            max_bytes=max(1, max_bytes),
            ordered_tasks={task for task, each in self._limits.items() if any(one.keeps_order for one in each.keyed)},
        )
        return self._fair

    def make_rate_parking(self, divert: Callable[[Request, Divert], None], max_bytes: int) -> RateParking | None:
        """Return what parks the backlogs of cluster-wide rates, or None if no task has side queues for that."""
        worker = self._worker
        # Those without a rate are included, because remote control may give them one.
        tasks = [task for task, each in self._limits.items() if each.shared_rate and each.fair is None]
        tasks = [task for task in tasks if task not in self._ordered]  # their backlog is in side queues already
        if not tasks or self._listing is None or not worker.app.publisher.can_park:
            return None
        from greenworker.execution.scheduling.rate_parking import RateParking  # most workers have no such tasks

        self._rate_parking = RateParking(
            tasks,
            self.rates,
            self.side_queues,
            self._listing,
            scheduler=self._scheduler,
            divert=divert,
            clock=worker.clock,
            call_soon=worker.call_soon,
            lock=self.scheduler_lock,
            max_bytes=max_bytes,
        )
        return self._rate_parking

    def _holds_common_permit(self, request: Request) -> bool:
        return any(each.holds_common_permit(request) for each in self.limiters)

    def _names_of_fair_queues(self) -> set[str]:
        """Return the names under which this worker parks fair tasks, which are none if it cannot park them."""
        rules = self._fair_rules.values()
        if self._worker.app.publisher.can_park and not self._worker.settings.worker.disable_prefetch:
            return {rule.name for rule in rules}
        if not all(rule.is_implied for rule in rules):
            logger.warning(
                "fair only orders the tasks that this worker has prefetched. To look past a backlog, it needs "
                "RabbitMQ, Redis, PostgreSQL or the embedded broker, and disable_prefetch must be off"
            )
        return set()

    def start(self) -> None:
        """Start the client and the gates. Raise StateFolderError or LimitStoreError if the store's file is unusable."""
        self.side_queues.mover.start()
        if self.calls is not None:
            self.calls.start()
        for limiter in self.limiters:
            limiter.start()
        if self._fair is not None:
            self._fair.start()
        if self._rate_parking is not None:
            self._rate_parking.start()
        if self.keeper is not None:
            self.keeper.start()

    def stop(self) -> None:
        """Flush the moves and then the calls to the store, and close it."""
        self.side_queues.mover.stop()
        if self.keeper is not None:
            self.keeper.stop()
        if self._client is not None and self._is_started:
            self._client.stop()

    def set_max_running(self, task: str, count: int) -> KeyedLimit | None:
        """Change a task's ``max_running``, or restore its own with 0. Return the limit that now applies.

        A limit of its own keeps its key and scope. Any other is cluster-wide. Raise NotRegistered, ValueError,
        AppError if there is no store, or the errors of LimitClient.start.
        """
        task = self._worker.app.tasks[task].name
        if not 0 <= count < UNLIMITED:
            raise ValueError(f"max_running: expected a number of tasks, or 0 to undo the change, got {count}")
        if (own := self._own_limit(task)) is not None:
            limit = replace(own, count=count or own.count)
            limiter = next(each for each in self.limiters if each.name_of(task) == own.name)
            limiter.limit(task, limit)
            limiter.start()
            return limit
        if self._client is None:
            raise no_limit_store(self._worker.settings)
        if not count:
            self.limiters[-1].unlimit(task)
            return None
        if not self._is_started:
            self._client.start()
            self._is_started = True
        limit = KeyedLimit(task, WHOLE_TASK, count=count)
        self.limiters[-1].limit(task, limit)
        self.limiters[-1].start()
        return limit

    def removed_side_queue(self, task: str, queue: str) -> SideQueue | None:
        """Return the side queue that is no longer used after ``set_max_running(task, 0)``, if there is one."""
        return None if self._own_limit(task) else KeyedLimit(task, WHOLE_TASK).side(queue, (), {}, {})

    def _own_limit(self, task: str) -> KeyedLimit | None:
        limits = self._limits[task].keyed if task in self._limits else ()
        return next((limit for limit in limits if limit.count != UNLIMITED and not limit.is_ordered), None)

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

    def _make_listing(self) -> SideQueueListing | None:
        worker = self._worker
        if self._client is None:
            return None
        return SideQueueListing(
            self._client, self.side_queues, ledger=worker.ledger, timer=worker.timer, clock=worker.clock
        )

    def _make_keeper(self) -> SideQueueKeeper | None:
        settings = self._worker.settings
        store = limit_store(settings)
        if store is None or self._listing is None:
            return None
        return SideQueueKeeper(
            settings, store, self.side_queues, self._listing, self._limit_names, task_names=self._limits
        )

    def _limit_names(self) -> set[str]:
        names = self._fair_names.union(*(each.limit_names for each in self.limiters))
        if self._rate_parking is not None:
            names.update(self._rate_parking.names)
        return names

    def _make_limiters(self) -> list[Limiter]:
        """Return the timed limiters first, so that no task holds another permit while it waits for those.

        Before them come those of ``ordered``: one for each, so that a task name that has to wait holds up no other.
        """
        ordered: dict[str, Limiter] = {}
        found: dict[tuple[bool, int], Limiter] = {}
        for task, limits in self._limits.items():
            for number, limit in enumerate(limits.keyed):
                if limit.is_ordered:
                    if limit.name not in ordered:
                        ordered[limit.name] = self._make_limiter(timed=True, ordered=True)
                    ordered[limit.name].limit(task, limit)
                    continue
                position = (False, number) if limit.is_timed else (True, 0)
                if position not in found:
                    found[position] = self._make_limiter(timed=limit.is_timed)
                found[position].limit(task, limit)
        spare = [] if self._client is None else [self._make_limiter(timed=False)]
        return [*ordered.values(), *(found[position] for position in sorted(found)), *spare]

    def _make_limiter(self, *, timed: bool, ordered: bool = False) -> Limiter:
        worker = self._worker
        assert self._client is not None
        services: dict[str, Any] = {
            "calls": self._client,
            "side_queues": self.side_queues,
            "listing": self._listing,
            "timer": worker.timer,
            "clock": worker.clock,
            "call_soon": worker.call_soon,
            "resume": lambda *requests: self._scheduler().resume(*requests),
            "lock": self.scheduler_lock,
            "family": worker.family,
            "fair_tasks": self._ordered | {task for task, rule in self._fair_rules.items() if not rule.is_implied},
        }
        if not timed:
            return MaxRunningLimiter(**services)
        # Imported lazily: most workers have no such limits
        from greenworker.execution.middleware.breakers import Breakers
        from greenworker.execution.scheduling.gates.timed_limits import TimedLimiter

        self.breakers = self.breakers or Breakers(self._client.store, worker.settings, worker.timer)
        if not ordered:
            return TimedLimiter(breakers=self.breakers, **services)
        from greenworker.execution.scheduling.gates.ordered import OrderedLimiter

        return OrderedLimiter(pool=worker.pool, revocations=self._revocations, breakers=self.breakers, **services)

    def _make_rates(self) -> RateLimits:
        """Create the rates that have no key. Those set by remote control are applied later, and override these."""
        worker = self._worker
        access = None
        if self.calls is not None:
            access = StoreAccess(
                calls=self.calls,
                clock=worker.clock,
                call_soon=worker.call_soon,
                on_granted=lambda: self._scheduler().wake(),
            )
        rates = RateLimits(
            access,
            lambda: worker.consumer.cluster.members.count,
            worker.settings.worker.processes or 1,
            worker.call_soon,
        )
        for name, limits in self._limits.items():
            worker.app.tasks[name].rate_limit = limits.rate_limit
            rates.configure(name, limits.rate_limit, limits.rate_budget, limits.burst)
            if limits.shared_rate:
                rates.share(name)
        return rates
