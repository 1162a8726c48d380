"""Takes requests to the scheduler when they are due, and unstarted ones back to the broker.

Rules:

* Only the consumer loop admits, defers and returns. A timer that fires just schedules a call there (``call_soon``).
* At most ``deferred_limit`` requests, totalling ``deferred_bytes``, wait in memory for an ETA or a rate limit, and none
  for long. The rest are parked: republished to the broker with a delay. A million ETA tasks therefore neither fill this
  process nor hold up the delivery of other tasks. While the broker refuses that, only the prefetch bounds them.
* The backlog of a cluster-wide rate is parked in a side queue instead: see ``rate_parking``.
* The head of a side queue of ``ordered`` is never moved or deferred. It is left to the broker, and stays the head.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from signal import Signals
from typing import TYPE_CHECKING

from greenworker.base import patterns
from greenworker.base.clock import Clock, Timer
from greenworker.broker.delivery import Delivery, Settlement
from greenworker.broker.limits.store import is_ordered_queue
from greenworker.broker.limits.task_rates import RateLimits
from greenworker.broker.publisher import Outgoing
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware.base import MiddlewareStack
from greenworker.execution.outcome import Revoked
from greenworker.execution.request import Identity, Move, Request, Stage
from greenworker.execution.revocations import Revocations
from greenworker.execution.running import RunningTasks
from greenworker.execution.scheduling.gates.base import Divert
from greenworker.execution.scheduling.scheduler import Scheduler
from greenworker.execution.scheduling.side_queues.queues import SideQueues
from greenworker.execution.scheduling.waits import RATE
from greenworker.pool.base import Pool, PoolClosedError
from greenworker.protocol.message import Envelope
from greenworker.protocol.redelivery import mark_resumed
from greenworker.protocol.waiting import mark_waiting

if TYPE_CHECKING:
    from greenworker.execution.scheduling.rate_parking import RateParking

logger = logging.getLogger(__name__)

# Messages. With a small prefetch, each few parked ones would wait for a round trip. With more, a worker could be left
# with many slow tasks that came after them.
MAX_PARKING_AHEAD = 200
MAX_DEFERRAL = 600.0  # seconds; RabbitMQ closes a channel that holds a message for 30 minutes (consumer_timeout)
SEARCH_DELAY = 20e-6  # seconds between searches for revoked requests, for each request that must be searched
MAX_SEARCH_DELAY = 1.0
MIN_PARK_DELAY = 1.0  # RabbitMQ's delay queues work in whole seconds
PARK_RETRY_DELAY = 30.0  # seconds after which a request whose parking was refused is admitted again
MAX_RELEASED = 10_000  # how many released requests are remembered, which is several times the look-ahead


class Dispatcher:
    """Takes a request from its receipt to the scheduler.

    ``started`` counts the runs of each task by name. ``released`` has the requests that this worker has announced and
    then left to the broker, so that it does not announce them again.
    """

    def __init__(
        self,
        *,
        pool: Pool,
        scheduler: Scheduler,
        executor: TaskExecutor,
        running: RunningTasks,
        side_queues: SideQueues,
        ledger: Ledger,
        revocations: Revocations,
        rates: RateLimits,
        middleware: MiddlewareStack,
        timer: Timer,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        deferred_limit: int,
        can_park: bool,
        deferred_bytes: int = sys.maxsize,
        park_for_turn: Callable[[Request], bool] | None = None,
        rate_parking: RateParking | None = None,
    ) -> None:
        self.started: Mapping[str, int] = executor.started
        self.released: OrderedDict[Identity, bool] = OrderedDict()
        self.release_count = 0  # in total
        # Whether the worker finds the tasks behind a backlog: see execution/scheduling/look_ahead
        self.can_search = False
        self.nameless: set[str] = set()  # the task names that have come in protocol 1, where a search cannot see them
        self.rate_parking = rate_parking
        self._pool = pool
        self._scheduler = scheduler
        self._soft_limit_error = executor.soft_limit_error
        self._running = running
        self._side_queues = side_queues
        self._ledger = ledger
        self._revocations = revocations
        self._rates = rates
        self._middleware = middleware
        self._timer = timer
        self._clock = clock
        self._call_soon = call_soon
        self._deferred_limit = deferred_limit
        self._not_due = 0  # requests that wait in memory for their ETA
        self._free_bytes = deferred_bytes  # what those requests leave of ``deferred_bytes``
        self._search_at = 0.0  # the earliest time for the next search for revoked requests
        self._is_search_scheduled = False
        self._can_park = can_park
        self._park_for_turn = park_for_turn  # see FairParking.park

    @property
    def deferred(self) -> int:
        """The number of requests that wait in memory for an ETA or a rate limit. The prefetch grows by it."""
        return self._not_due + self.waiting_for_rates + self._scheduler.waiting_for_starts

    @property
    def moving(self) -> int:
        """The number of messages on their way to another queue by which the prefetch grows."""
        mover = self._side_queues.mover
        return max(self._ledger.moving + mover.stuck, min(mover.pending, MAX_PARKING_AHEAD))

    @property
    def waiting_for_rates(self) -> int:
        """The number of rate-limited requests that the worker has taken to get at the tasks behind them."""
        if not (self._rates.by_task and self._pool.pending):
            return 0
        return sum(self._taken_backlogs().values())

    def takes_backlog(self, task: str) -> bool:
        """Return whether to take a name's rate-limited backlog. More workers would not speed up a shared rate."""
        return not self.can_search or task in self.nameless or self._rates.is_shared(task)

    def _has_side_queue(self, task: str) -> bool:
        return self.rate_parking is not None and task in self.rate_parking.tasks

    def _taken_backlogs(self) -> dict[tuple[str, str], int]:
        return {key: count for key, count in self._scheduler.rate_backlogs().items() if self.takes_backlog(key[0])}

    # --- in the loop --------------------------------------------------------------------------------------------

    def admit(self, request: Request) -> None:
        """Submit, defer or drop a request, depending on revokes, its expiry and its ETA."""
        message = request.message
        if message.protocol == 1:
            self.nameless.add(message.task)

        revoked = None
        if self._revocations.by_id or self._revocations.by_stamp:  # usually there are none, which saves the call
            revoked = self._revocations.outcome_for(message, request.delivery)
        if revoked:
            request.stopping = revoked
        elif message.expires is not None or message.eta is not None:
            now = self._clock.utcnow()
            if message.expires is not None and message.expires <= now:
                request.stopping = Revoked("expired")
            elif message.eta is not None and message.eta > now:
                self._defer(request, (message.eta - now).total_seconds())
                return

        request.move(Move.SUBMIT)
        if self._park_for_turn is not None and self._park_for_turn(request):
            return  # it waits for its key's turn on the broker
        if self._has_side_queue(message.task):
            assert self.rate_parking is not None
            self.rate_parking.add(request)
        self._submit(request)  # even if it is dropped: storing that result may block, which only a slot may do
        if message.task in self._rates.by_task:
            self.park_rate_backlogs()

    def republish(self, request: Request) -> None:
        """Republish a message that has been redelivered so often that the broker may soon drop it.

        It comes back after a second. Its record of crashed processes is preserved.
        """
        if not self._can_move_to(request.delivery.queue):
            self.admit(request)
            return
        logger.info("Task %s: redelivered so often that the broker may drop it; republishing it", request)
        self._park(request, MIN_PARK_DELAY)

    def run_in_slot(self, delivery: Delivery, job: Callable[[], None]) -> None:
        """Run ``job`` in a slot, where it may block. It handles a delivery that cannot become a request."""
        try:
            self._pool.submit(lambda run: job())
        except PoolClosedError:
            delivery.requeue()

    def requeue_pending(self, settlement: Settlement = Settlement.REQUEUE) -> None:
        """Requeue every request that has not started. Called at shutdown and when the connection is lost."""
        self._side_queues.requeue_held(settlement)
        for request in self._cancel_pending(lambda request: True):
            self._requeue(request, settlement)

    def requeue_from(self, queue: str, settlement: Settlement) -> None:
        """Requeue the requests from a paused queue that have not started. Under a rate, they could last for minutes."""
        for request in self._cancel_pending(lambda request: request.delivery.queue == queue):
            self._requeue(request, settlement)
            self._remember_released(request)

    def requeue(self, requests: Iterable[Request]) -> None:
        """Requeue those of the waiting ``requests`` that have not started by now."""
        for request in filter(self._scheduler.remove, requests):
            self._requeue(request)
            self._remember_released(request)

    def divert(self, request: Request, answer: Divert) -> None:
        """Move the message of a request that the scheduler has given up to a side queue."""
        if _is_head(request):
            self._leave_head(request)
            if answer.on_put is not None:
                answer.on_put()
            return
        self._give_up(request)
        self._side_queues.put(request, answer.side, answer.on_put)

    def withdraw(self, matches: Callable[[Request], bool], answer: Callable[[Request], Divert]) -> None:
        """Like ``divert``, for the matching requests that have not started, whether or not they are due."""
        for request in self._cancel_pending(matches):
            self.divert(request, answer(request))

    def release(self, task: str, queue: str, count: int) -> None:
        """Leave a task name's ``count`` least urgent requests to the broker, as if they had not been delivered."""
        for request in self._scheduler.remove_last(task, queue, count):
            self._requeue(request, Settlement.RELEASE)
            self._remember_released(request)

    def republish_last(self, task: str, queue: str, count: int) -> None:
        """Like ``release``, for a broker that cannot do that: move the messages to the end of their queue."""
        if not self._can_move_to(queue):
            return
        requests = self._scheduler.remove_last(task, queue, count)
        if not requests:
            return
        logger.warning(
            "%d task(s) of %s would wait in this worker for too long; moving them to the end of queue %s",
            len(requests),
            task,
            queue,
        )
        for request in reversed(requests):
            self._remember_released(request)
            envelope = mark_resumed(request.moved(), self._clock.utcnow())
            self._move(request, self._to_own_queue(request, envelope))

    def _remember_released(self, request: Request) -> None:
        self.release_count += 1
        self.released[request.identity] = True
        if len(self.released) > MAX_RELEASED:
            self.released.popitem(last=False)

    def drop(self, queues: Collection[str], pattern: str = "*") -> list[Request]:
        """Delete and return the requests from ``queues`` that have not started, and whose names match ``pattern``."""

        def matches(request: Request) -> bool:
            return request.delivery.queue in queues and patterns.matches(request.name, pattern)

        self._side_queues.deliver_held()
        dropped = []
        for request in self._cancel_pending(matches):
            dropped.append(request)
            request.move(Move.SETTLE)
            request.settle(Settlement.ACK)
            self._ledger.finish(request, self._clock.monotonic())  # it must not run even if the ack is lost
            self._notify_release(request)
        self._rates.forget_parked()
        return dropped

    def _cancel_pending(self, matches: Callable[[Request], bool]) -> Iterator[Request]:
        """Cancel and yield the waiting and deferred requests that match. The caller must settle each."""
        for request in self._ledger.at(Stage.WAITING):
            if matches(request) and self._scheduler.remove(request):
                yield request
        for request in self._ledger.at(Stage.DEFERRED):
            if request.stage is Stage.DEFERRED and matches(request):
                self._end_deferral(request)
                yield request

    def _submit(self, request: Request, *, is_first: bool = False) -> None:
        if self._pool.is_open:
            self._scheduler.add(request, is_first=is_first)
        else:
            self._requeue(request)

    def _requeue(self, request: Request, settlement: Settlement = Settlement.REQUEUE) -> None:
        request.move(Move.SETTLE)
        request.settle(settlement)
        self._ledger.remove(request)
        self._notify_release(request)

    def _move(self, request: Request, outgoing: Outgoing) -> None:
        """Move a request's message to its own queue."""
        if _is_head(request):
            self._leave_head(request)
            return
        self._give_up(request)
        self._side_queues.put_back(request, outgoing)

    def _leave_head(self, request: Request) -> None:
        self._requeue(request, Settlement.RELEASE)
        self._remember_released(request)

    def _can_move_to(self, queue: str) -> bool:
        return self._can_park and self._side_queues.accepts(queue)

    def _give_up(self, request: Request) -> None:
        if request.delivery.held_for:  # it may come back many more times
            self._remember_released(request)
        self._notify_release(request)
        request.move(Move.SETTLE)

    def _notify_release(self, request: Request) -> None:
        for hook in self._middleware.returned.on_release:
            hook(request)

    # --- in the loop: deferring and parking ---------------------------------------------------------------------

    def _defer(self, request: Request, delay: float) -> None:
        """Let a request wait for its ETA, in memory or else on the broker."""
        if _is_head(request):
            self._leave_head(request)
            return
        is_too_much = self._not_due >= self._deferred_limit or request.delivery.size > self._free_bytes
        if self._can_park and (is_too_much or delay > MAX_DEFERRAL):
            if self._can_move_to(request.delivery.queue):
                self._park(request, delay)
                return
            delay = min(delay, PARK_RETRY_DELAY)  # the broker refuses for now, so try to park it again then
        request.move(Move.DEFER)
        self._not_due += 1
        self._free_bytes -= request.delivery.size
        on_due = functools.partial(self._on_due, request)
        # The timer only passes the call on, because only the loop may admit a request.
        request.timer = self._timer.call_later(delay, functools.partial(self._call_soon, on_due))

    def _end_deferral(self, request: Request) -> None:
        if request.timer is not None:
            request.timer.cancel()
        self._not_due -= 1
        self._free_bytes += request.delivery.size

    def _on_due(self, request: Request) -> None:
        if request.stage is Stage.DEFERRED:  # otherwise it was requeued meanwhile
            self._end_deferral(request)
            self.admit(request)

    def park_rate_backlogs(self) -> None:
        """Park the least urgent of the requests that wait for a rate limit, while they are too many."""
        if not (self._can_park and self._rates.by_task):
            return
        if self.rate_parking is not None:
            self.rate_parking.park_excess()
        counts = {key: count for key, count in self._taken_backlogs().items() if not self._has_side_queue(key[0])}
        if not counts:
            return
        rates = self._rates.by_task
        sizes = self._scheduler.message_sizes()
        total = sum(counts.values())
        by_rate: Counter[int] = Counter()  # several names may share one
        for (task, _), count in counts.items():
            by_rate[id(rates.get(task))] += count

        longest_first = sorted(counts, key=lambda key: counts[key], reverse=True)
        for task, queue in longest_first:
            rate = rates.get(task)
            if rate is None:  # it has just been lifted
                continue
            waiting = by_rate[id(rate)]
            size = sizes.get((task, queue), 0)
            over_count = self._not_due + total - self._deferred_limit
            over_bytes = waiting - self._free_bytes // max(1, size)
            over_time = waiting - max(1, int(MAX_DEFERRAL / rate.interval))
            excess = max(over_count, over_bytes, over_time)  # each is the number of requests beyond one limit
            if excess <= 0:
                continue
            if not self._can_move_to(queue):
                rate.forget_parked()  # or each refused attempt would add to the delays of later ones
                continue
            requests = self._scheduler.remove_last(task, queue, excess)
            total -= len(requests)
            by_rate[id(rate)] -= len(requests)
            for request in reversed(requests):
                delay = rate.park(self._clock.monotonic(), waiting - len(requests))
                self._park(request, delay)

    def _park(self, request: Request, delay: float) -> None:
        age = self._clock.monotonic() - request.received_at
        received_at = self._clock.utcnow().timestamp() - age
        envelope = mark_waiting(request.moved(), received_at)  # so that a revoke covers it even after it has expired
        outgoing = self._to_own_queue(request, envelope, max(delay, MIN_PARK_DELAY))
        self._move(request, outgoing)

    def _to_own_queue(self, request: Request, envelope: Envelope, delay: float = 0.0) -> Outgoing:
        name = request.delivery.queue
        queue = self._side_queues.origins.get(name)
        if queue is not None and not queue.temporary:
            queue = None  # for a permanent queue the name is enough, and saves the publisher a declaration
        return Outgoing(envelope, name, queue=queue, delay=delay)

    def _skip_revoked_soon(self) -> None:
        """Search once for a burst of revokes. A revoked task whose turn comes before that does not run either."""
        if self._is_search_scheduled:
            return
        if self._clock.monotonic() >= self._search_at:
            self._skip_revoked()
        else:
            self._is_search_scheduled = True
            self._timer.call_at(self._search_at, functools.partial(self._call_soon, self._skip_revoked))

    def _skip_revoked(self) -> None:
        self._is_search_scheduled = False
        for request in self._ledger.at(Stage.DEFERRED):
            if self._revocations.covers(request.message, request.delivery):
                self._on_due(request)
        self._scheduler.skip_stopped()
        delay = min(SEARCH_DELAY * len(self._ledger), MAX_SEARCH_DELAY)
        self._search_at = self._clock.monotonic() + delay

    # --- from anywhere ------------------------------------------------------------------------------------------

    def postpone(self, request: Request) -> None:
        """Give a request back to the scheduler, because it cannot run in the slot that it got."""
        self._call_soon(functools.partial(self._submit, request, is_first=True))

    def refresh_prefetch(self) -> None:
        """Have the loop update its prefetch count, as it does after every call."""
        self._call_soon(lambda: None)

    def revoke(self, ids: Iterable[str], stamps: Iterable[str] = ()) -> None:
        """Keep tasks with these ids or stamps (``header=value``), and their retries, from starting in this worker.

        Those that are here are settled as REVOKED as soon as a slot is free; others when they arrive.
        """
        self._revocations.revoke(ids)
        self._revocations.revoke_stamped(stamps)
        self._call_soon(self._skip_revoked_soon)

    def running(self, ids: Collection[str], stamps: Collection[str] = ()) -> list[Request]:
        """See RunningTasks.find."""
        return self._running.find(ids, stamps)

    def terminate(self, ids: Collection[str], stamps: Collection[str] = (), *, signal: Signals | None = None) -> int:
        """See RunningTasks.terminate. As in prefork, SIGUSR1 raises SoftTimeLimitExceeded in the tasks instead."""
        error = None
        if signal is Signals.SIGUSR1:
            error = self._soft_limit_error
        return self._running.terminate(ids, stamps, error, signum=signal)

    def terminate_all(self, pattern: str, *, requeue: bool) -> int:
        """See RunningTasks.terminate_all."""
        return self._running.terminate_all(pattern, requeue=requeue)

    def prefetched(self) -> Counter[str]:
        """Count the requests that are due but have not started, by queue."""
        return Counter(request.delivery.queue for request in self._ledger.at(Stage.WAITING))

    def demand(self) -> Counter[str]:
        """Count the requests that run or could run now, by queue, without those that wait for a cluster-wide rate."""
        counts: Counter[str] = Counter()
        for request in self._ledger.at(Stage.RUNNING, Stage.WAITING):
            waits_for_shared_rate = self._rates.is_shared(request.name) and self._scheduler.waits_for(request) is RATE
            if not waits_for_shared_rate:
                counts[request.delivery.queue] += 1
        return counts


def _is_head(request: Request) -> bool:
    return is_ordered_queue(request.delivery.fetched_from)
