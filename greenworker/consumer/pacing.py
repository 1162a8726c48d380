"""Chooses the prefetch count from the work that will start soon, so that a backlog stays on the broker.

The count covers:

* the messages that do not wait for a slot, such as those of running tasks with late acks;
* as many more as have finished in the last HORIZON seconds, but at least a sixteenth of the slots, or MIN_AHEAD. On
  RabbitMQ that is only MIN_KEPT, because a worker that slow tasks have filled cannot return the rest. Only
  RabbitMQ deals out a burst in turns, so elsewhere a worker begins with MIN_PULLED, and takes more as tasks start;
* the tasks that the scheduler holds, so that other queues are not held up: see ``execution/scheduling/look_ahead``.

So while tasks start as they arrive, the count keeps growing up to its bound, and tasks that wait for queued ones get
them. It grows at once, with a margin, and shrinks rarely, because a change takes round trips on RabbitMQ.

With ``--processes``, each would then work on its own stretch of a backlog. So there a process takes only what it starts
in ORDER_HORIZON, and tasks start nearly in the order of their queue, as in prefork.
"""

from __future__ import annotations

import math
import sys
from collections import Counter, deque
from typing import NamedTuple

from greenworker.broker.drivers import driver_class_for
from greenworker.broker.search import Search
from greenworker.broker.source import Source
from greenworker.consumer.parts import WorkerParts
from greenworker.consumer.queues import ConsumedQueues, Prefetch
from greenworker.consumer.strategy import Intake
from greenworker.execution.request import Stage
from greenworker.execution.scheduling.look_ahead import (
    MIN_IN_ORDER,
    MIN_KEPT,
    ORDER_HORIZON,
    LookAhead,
    Plan,
    Returning,
)
from greenworker.execution.scheduling.scheduler import Backlog
from greenworker.execution.scheduling.waits import RATE

HORIZON = 2.0  # seconds of work
MIN_AHEAD = 64  # enough to keep the acks of a burst of fast tasks batched
MIN_PULLED = 4  # messages
FILL_ROUNDS = 16  # with early acks, this many round trips to the broker fill an idle pool of any size
INTERVAL = 0.02  # seconds between updates
FILL_INTERVAL = 0.003  # the same while a pacer that pulls lets a pool fill
SLOW_INTERVAL = 0.25  # seconds between updates while the pool is full, and between reviews of the held tasks
FULL_POOL_WAIT = 0.5  # seconds for which both may be put off while the pool is full and nothing else wakes the loop
REVIEW_COST = 1e-5  # seconds added to SLOW_INTERVAL for each task in the worker, since a review counts them
MIN_POLL = 0.001  # seconds; with ``disable_prefetch``, the shortest wait before the loop looks for a free slot again

# The count shrinks rarely, and only by much, because each change takes round trips on RabbitMQ.
SHRINK_INTERVAL = 5.0  # seconds between two chances to shrink
ORDERED_SHRINK_DELAY = 1.0  # the same in one of several processes, while tasks wait
SHRINK_THRESHOLD = 0.8  # it shrinks only to this fraction of itself, or less


class Load(NamedTuple):
    """What the worker is doing, in messages or jobs."""

    slots: int
    running: int = 0
    waiting: int = 0  # in the scheduler
    unacked: int = 0  # unacked messages that neither wait nor are covered by the headroom for deferred tasks
    started: int = 0  # in total; all that were received and do not wait
    finished: int = 0  # in total


class PrefetchPacer:
    """Computes ``count``. With ``looks_ahead`` off, it covers only the tasks that can start now.

    If it ``pulls``, the first worker to ask could get a whole burst, so it takes no more ahead than half of what is
    running. Otherwise it takes at least ``min_ahead``.
    """

    def __init__(
        self,
        slots: int,
        *,
        looks_ahead: bool = True,
        pulls: bool = False,
        min_ahead: int = MIN_AHEAD,
    ) -> None:
        self._at_least = 1
        if looks_ahead:
            self._at_least = min_ahead
        self._pulls = pulls
        self._looks_ahead = looks_ahead
        self._finished: deque[tuple[float, int]] = deque()  # samples of (time, Load.finished)
        self._peak = 0  # the highest count that was called for since the last chance to shrink
        self._started = 0  # Load.started at the last update
        self._running = 0  # the same for Load.running
        self._shrink_at = -math.inf
        self.interval = INTERVAL  # the least seconds until the next update
        self.count = self._min_ahead(slots, running=0)

    def update(self, now: float, load: Load, bound: int) -> float:
        """Update ``count``, to at most ``bound``.

        Return the seconds after which to call this again even if no message arrives or is settled.
        """
        free = max(0, load.slots - load.running)
        ahead = self._ahead(now, load)
        is_filling = self._pulls and load.running > self._running and ahead < self._full_ahead(load.slots)
        self.interval = INTERVAL
        if is_filling:
            self.interval = FILL_INTERVAL
        self._running = load.running

        # Those that have just started may be about to be acked early, so they count from the next update.
        fresh = max(0, load.started - self._started)
        self._started = load.started
        unacked = max(0, load.unacked - fresh)

        # Grow by more than is needed, or the next task's start would call for another change.
        needed = unacked + ahead
        margin = ahead // 2
        if not load.waiting:
            margin += min(unacked, free)
        ample = min(bound, needed + margin)
        self._peak = max(self._peak, ample)
        if needed > self.count:
            self.count = ample

        # Shrink only to the most that was called for since the last chance, so that a lull changes nothing.
        if now >= self._shrink_at:
            if self._peak <= self.count * SHRINK_THRESHOLD:
                self.count = self._peak
            self._peak = ample
            self._shrink_at = now + SHRINK_INTERVAL
        self.count = min(self.count, bound)

        may_need_more = load.waiting or unacked < load.unacked
        if self.count == bound or not may_need_more:
            return SHRINK_INTERVAL
        # The start of a task with a late ack does not wake the loop, so the loop has to look again by itself.
        if free:
            return self.interval
        return SLOW_INTERVAL

    def _ahead(self, now: float, load: Load) -> int:
        return max(self._min_ahead(load.slots, load.running), self._recently_finished(now, load.finished))

    def _min_ahead(self, slots: int, running: int) -> int:
        if self._pulls:
            return min(self._full_ahead(slots), max(MIN_PULLED, running // 2))
        return self._full_ahead(slots)

    def _full_ahead(self, slots: int) -> int:
        return max(self._at_least, slots // FILL_ROUNDS)

    def _recently_finished(self, now: float, finished: int) -> int:
        """Return how many tasks have finished in HORIZON seconds. Starts would overstate the rate as a pool fills."""
        if not self._looks_ahead:
            return 0
        samples = self._finished
        samples.append((now, finished))
        while len(samples) > 1 and samples[1][0] <= now - HORIZON:
            samples.popleft()
        since, before = samples[0]
        # After a quiet time, the oldest sample is from long before the horizon.
        seconds = max(HORIZON, now - since)
        return round((finished - before) * HORIZON / seconds)


class OrderedPacer(PrefetchPacer):
    """The pacer for one of several processes. ``shrink_delay`` is the least time between its cuts of the count."""

    def __init__(self, slots: int, shrink_delay: float) -> None:
        super().__init__(slots)
        self._shrink_delay = shrink_delay
        self._cut_at = -math.inf
        self._loads: deque[tuple[float, Load]] = deque()
        self.count = MIN_IN_ORDER

    def _ahead(self, now: float, load: Load) -> int:
        loads = self._loads
        loads.append((now, load))
        while len(loads) > 1 and loads[1][0] <= now - ORDER_HORIZON:
            loads.popleft()
        _, earlier = loads[0]
        started = load.started - earlier.started
        expected = started
        if self._shrink_delay:  # a cut would come too late once the pool is full, and RabbitMQ takes nothing back
            expected = min(started, load.finished - earlier.finished + load.slots // FILL_ROUNDS)
        if started >= earlier.waiting:  # none has waited long, so the round trip to the broker may be the limit
            return max(MIN_IN_ORDER, 2 * expected)
        ahead = max(MIN_IN_ORDER, expected)
        may_cut = now >= self._cut_at + self._shrink_delay
        is_far_ahead = self.count > load.unacked + 2 * ahead
        if may_cut and is_far_ahead:
            self.count = load.unacked + ahead
            self._cut_at = now
        return ahead


class Pacing:
    """Measures the worker's load for a PrefetchPacer and a LookAhead, and acts on their answers. Only for the loop."""

    def __init__(self, parts: WorkerParts, intake: Intake, prefetch: Prefetch, queues: ConsumedQueues) -> None:
        self._intake = intake
        self._parts = parts
        self._prefetch = prefetch
        self._queues = queues
        self._disabled = parts.settings.worker.disable_prefetch
        self._returning = Returning.NEVER
        if driver_class_for(parts.settings.broker.url[0]).can_release:
            self._returning = Returning.RELEASE
        elif parts.app.publisher.can_park:
            self._returning = Returning.REPUBLISH
        self._pacer: PrefetchPacer | None = None
        self._look_ahead: LookAhead | None = None
        self._limits: dict[str, int] = {}  # of the queues, as the source has them
        self._needs_review = parts.services.fair is not None
        self._ends_with_backlog = False  # the last plan must be replaced as soon as no task waits
        self._is_searching = False  # the last review's searches have more to find
        self._due_at = 0.0  # when the count is next updated (monotonic)
        self._review_at = 0.0  # when the held tasks are next reviewed (monotonic)
        self._had_room_at = 0.0  # when a message could last have started at once (monotonic)

    def begin(self) -> None:
        """Start afresh, for a new connection."""
        parts = self._parts
        can_release = self._returning is Returning.RELEASE
        has_own_multiplier = not parts.settings.origin("worker", "prefetch_multiplier").is_default
        is_fixed = has_own_multiplier and not self._disabled
        # On a queue with a single active consumer, each change would hand the queue over to another worker. A queue
        # that we do not declare may be of that kind.
        may_change = can_release or all(each.declare and not each.has_single_consumer for each in parts.queues.values())
        self._pacer = None
        self._look_ahead = None
        self._prefetch.paced = None
        self._limits = {}
        if may_change and not is_fixed:
            self._pacer = self._make_pacer()
            self._prefetch.paced = self._pacer.count
        if may_change and not self._disabled:
            self._look_ahead = LookAhead(
                self._returning,
                parts.prefetch_bytes // 2,
                is_fixed=is_fixed,
                keeps_order=isinstance(self._pacer, OrderedPacer),
                nameless=parts.services.dispatcher.nameless,
            )
        parts.services.dispatcher.can_search = can_release and self._look_ahead is not None

    def _make_pacer(self) -> PrefetchPacer:
        slots = self._parts.pool.size
        can_release = self._returning is Returning.RELEASE
        if self._keeps_order():
            shrink_delay = ORDERED_SHRINK_DELAY
            if can_release:
                shrink_delay = 0.0  # such a broker keeps no count, so a change costs nothing
            return OrderedPacer(slots, shrink_delay)
        min_ahead = MIN_AHEAD
        if self._returning is Returning.REPUBLISH:
            min_ahead = MIN_KEPT
        return PrefetchPacer(slots, looks_ahead=not self._disabled, pulls=can_release, min_ahead=min_ahead)

    def _keeps_order(self) -> bool:
        """Return whether other processes of this worker share its queues, and there is an order to keep."""
        has_siblings = (self._parts.settings.worker.processes or 1) > 1
        is_polled = self._returning is Returning.NEVER  # a few messages for each poll would be too slow
        return has_siblings and not (is_polled or self._disabled or self._parts.services.fair is not None)

    def has_recipe_for_long_tasks(self) -> bool:
        """Return whether the multiplier is 1, and any task is acked late."""
        if self._parts.settings.worker.prefetch_multiplier != 1:
            return False
        return any(task.acks_late for task in self._parts.app.tasks.values())

    def update(self, source: Source) -> float:
        """Update the prefetch of ``source`` if that is due. Return the seconds that the loop may wait."""
        now = self._parts.services.clock.monotonic()
        wait = self._due_at - now
        is_pool_full = self._parts.pool.pending and self._parts.pool.free_slots <= 0
        if self._pacer is None:
            wait = math.inf
        elif wait <= 0:
            wait = self._pacer.update(now, self._load(source), self._prefetch.base)
            self._due_at = now + self._pacer.interval
            self._prefetch.pace(source, self._pacer.count)
        elif is_pool_full:
            wait = SLOW_INTERVAL  # nothing could start, so the update that was skipped is not worth a wake-up

        if self._ends_with_backlog and not self._parts.pool.pending:
            self._ends_with_backlog = False
            self._review_at = now
        if self._parts.pool.pending or self._needs_review:
            if now >= self._review_at:
                self._review(source, now)
            wait = min(wait, self._review_at - now)

        if self._disabled:
            return self._wait_without_prefetch(wait, now)
        if is_pool_full and not self._is_searching:
            return max(wait, FULL_POOL_WAIT)  # the ack that comes with each task's start or end wakes the loop anyway
        return wait

    def _wait_without_prefetch(self, wait: float, now: float) -> float:
        """Shorten the loop's wait, so that it notices when there is room for the next message."""
        if self.room():
            self._had_room_at = now
            if self._in_hand():
                return min(wait, SLOW_INTERVAL)
            return wait
        # The end of a task with an early ack does not wake the loop. Polling adds a tenth to the task's time at most.
        poll_interval = MIN_POLL + (now - self._had_room_at) / 10
        return min(wait, SLOW_INTERVAL, poll_interval)

    def room(self) -> int:
        """Return how many messages could start right now, for ``disable_prefetch``."""
        pool = self._parts.pool
        if self._waiting():
            return 0
        free = pool.size - self._in_hand()
        # Take no more than are running, because the new ones may turn out to wait for a child or for the CPU.
        at_most = max(1, pool.busy)
        return max(0, min(free, at_most))

    def _review(self, source: Source, now: float) -> None:
        """Limit the queues of held tasks, return those that would wait too long, and search for others."""
        services = self._parts.services
        self._review_at = now + SLOW_INTERVAL + REVIEW_COST * len(services.ledger)
        self._needs_review = bool(self._parts.pool.pending)
        services.dispatcher.park_rate_backlogs()
        for parking in services.fair, services.dispatcher.rate_parking:
            if parking is not None and self._returning is Returning.REPUBLISH:
                services.dispatcher.requeue(parking.find_overdue(now))
        if self._look_ahead is None:
            return
        prefetch = self._prefetch.target()
        plan = self._look_ahead.review(
            now,
            self._backlogs(),
            prefetch=prefetch,
            is_full=source.unsettled >= prefetch,
            free_slots=self._parts.pool.size - self._parts.pool.busy,
            count_unsettled=self._count_unsettled,
            can_hand_back=source.can_hand_back,
        )
        # Until the next review, a fixed count would let the worker keep all that arrives, and a queue's limit would
        # hold back tasks that may start again. On RabbitMQ, lifting it that often would cost too much.
        exceeds_fixed_count = self._pacer is None and plan.extra > 0
        can_lift_limits = self._returning is Returning.RELEASE and not isinstance(self._pacer, OrderedPacer)
        self._ends_with_backlog = exceeds_fixed_count or (can_lift_limits and bool(plan.limits))
        if services.fair is not None:
            plan.extra += services.fair.extra_prefetch()
            self._needs_review = True
        self._apply_limits(source, plan)
        self._return_tasks(plan)
        has_more = [_search(source, search, self._look_ahead) for search in plan.searches]  # a list, so that all run
        self._is_searching = any(has_more)
        if self._is_searching:
            self._review_at = now + INTERVAL + REVIEW_COST * len(services.ledger)

    def _backlogs(self) -> list[Backlog]:
        services = self._parts.services
        backlogs = []
        for row in services.scheduler.backlogs():
            is_taken_whole = row.held_by is RATE and services.dispatcher.takes_backlog(row.task)
            if is_taken_whole:  # to be parked, so the look-ahead has nothing to hold back
                backlogs.append(row._replace(waiting=0))
            else:
                backlogs.append(row)
        if services.fair is not None:
            return services.fair.for_look_ahead(backlogs)
        return backlogs

    def _apply_limits(self, source: Source, plan: Plan) -> None:
        if plan.limits != self._limits:
            self._limits = plan.limits
            source.set_queue_limits(plan.limits)
        are_all_limited = bool(plan.limits) and plan.limits.keys() >= set(self._queues.names)
        if are_all_limited:
            self._prefetch.ceiling = sum(plan.limits.values())
        else:
            self._prefetch.ceiling = sys.maxsize
        self._prefetch.look_ahead = plan.extra
        self._prefetch.pace(source, self._prefetch.paced)

    def _return_tasks(self, plan: Plan) -> None:
        dispatcher = self._parts.services.dispatcher
        for (task, queue), count in plan.returns.items():
            if self._returning is Returning.RELEASE:
                dispatcher.release(task, queue, count)
            else:
                dispatcher.republish_last(task, queue, count)

    def _count_unsettled(self) -> Counter[str]:
        deliveries = (request.delivery for request in self._parts.services.ledger.at(*Stage))
        return Counter(each.queue for each in deliveries if each.settled is None)

    def _waiting(self) -> int:
        """Return the number of tasks that wait in line, without those that the headroom covers."""
        services = self._parts.services
        return services.scheduler.in_line - services.dispatcher.waiting_for_rates

    def _in_hand(self) -> int:
        services = self._parts.services
        return len(services.ledger) - services.dispatcher.deferred

    def _load(self, source: Source) -> Load:
        pool = self._parts.pool
        services = self._parts.services
        waiting = self._waiting()
        elsewhere = min(services.dispatcher.deferred + services.dispatcher.moving, self._prefetch.headroom)
        received = self._intake.received - services.dispatcher.release_count
        return Load(
            pool.size,
            pool.busy,
            waiting,
            unacked=max(0, source.unsettled - waiting - elsewhere),
            started=received - waiting,
            finished=received - len(services.ledger),
        )


def _search(source: Source, search: Search, look_ahead: LookAhead) -> bool:
    """Carry out a search, and return whether another one would find more."""
    result = source.search(search)
    if result is None:
        return False
    look_ahead.note_search(search, result)
    return result.has_more
