"""Dispatches requests to slots: immediately, when they are due, or not at all.

Rules:

* Only the consumer loop admits, defers and submits. A timer that fires just schedules a call there (``call_soon``).
* At most ``deferred_limit`` requests, totalling ``deferred_bytes``, wait in memory for an ETA or a rate limit, and none
  for long. The rest are parked: republished to the broker with a delay. A million ETA tasks therefore neither fill this
  process nor hold up the delivery of other tasks.
"""

from __future__ import annotations

import fnmatch
import functools
import logging
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from greenworker.base.clock import Clock, Timer, TimerEntry
from greenworker.broker.delivery import Delivery, QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware import MiddlewareStack
from greenworker.execution.outcome import Revoked
from greenworker.execution.request import SUBMIT, WAITING, Move, Request, Stage
from greenworker.execution.revocations import Revocations
from greenworker.execution.running import RunningTasks
from greenworker.execution.settlement import Settler
from greenworker.limits.rate_limits import RateLimits, SharedRate, TokenBucket
from greenworker.pool.base import Pool, PoolClosedError

logger = logging.getLogger(__name__)

MAX_DEFERRAL = 600.0  # seconds; RabbitMQ closes a channel that holds a message for 30 minutes (consumer_timeout)
MIN_PARK_DELAY = 1.0  # RabbitMQ's delay queues work in whole seconds


class Dispatcher:
    """Takes a request from its receipt to its slot.

    ``deferred`` counts the requests that wait in memory. The loop writes it, and the prefetch calculation reads it.
    ``started`` counts the runs of each task by name.
    """

    def __init__(
        self,
        *,
        pool: Pool,
        executor: TaskExecutor,
        running: RunningTasks,
        settler: Settler,
        ledger: Ledger,
        revocations: Revocations,
        rates: RateLimits,
        middleware: MiddlewareStack,
        timer: Timer,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        deferred_limit: int,
        can_park: bool,
        queues: Mapping[str, QueueSpec],
        deferred_bytes: int = sys.maxsize,
    ) -> None:
        self.deferred = 0
        self.started: Mapping[str, int] = executor.started
        self._pool = pool
        self._perform = executor.perform
        self._soft_limit_error = executor.soft_limit_error
        self._running = running
        self._settler = settler
        self._ledger = ledger
        self._revocations = revocations
        self._rates = rates
        self._middleware = middleware
        self._timer = timer
        self._clock = clock
        self._call_soon = call_soon
        self._deferred_limit = deferred_limit
        self._free_bytes = deferred_bytes  # still available for deferred messages
        self._can_park = can_park
        self._queues = queues  # every queue that has ever been consumed
        self._cancel_reservation_of: dict[Request, Callable[[], None]] = {}  # cancels a deferred request's reservation
        self._unmetered: set[Request] = set()  # held by middleware since before their task's rate limit changed

    # --- in the loop --------------------------------------------------------------------------------------------

    def admit(self, request: Request) -> None:
        """Submit, defer or drop a request, depending on revokes, its expiry, its ETA and its task's rate limit."""
        message = request.message
        revocations = self._revocations
        if (revocations.by_id or revocations.by_stamp) and revocations.covers(message):
            request.stopping = Revoked("revoked")
        elif message.expires is not None or message.eta is not None:
            now = self._clock.utcnow()
            if message.expires is not None and message.expires <= now:
                request.stopping = Revoked("expired")
            elif message.eta is not None and message.eta > now:
                self._defer(request, (message.eta - now).total_seconds())
                return
        if request.stopping is None:
            rate = self._rates.by_task.get(message.task)
            if rate is not None and not self._acquire_rate(request, rate):
                return
        self._submit(request)  # even if it is dropped: storing that result may block, which only a slot may do

    def republish(self, request: Request) -> None:
        """Republish a message that has been redelivered so often that the broker may soon drop it.

        It comes back after a second. Its record of crashed processes is preserved.
        """
        if not self._can_park:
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

    def requeue_pending(self) -> None:
        """Requeue every request that has not started. Called at shutdown and when the connection is lost."""
        for request in self._cancel_pending(lambda request: True):
            self._requeue(request)

    def withdraw(self, matches: Callable[[Request], bool]) -> Iterator[Request]:
        """Cancel and yield the matching requests that have not started. The caller must settle each."""
        for request in self._cancel_pending(matches):
            self._notify_release(request)
            yield request

    def drop(self, queues: Collection[str], pattern: str = "*") -> list[Request]:
        """Delete and return the requests from ``queues`` that have not started, and whose names match ``pattern``."""
        dropped = []
        for request in self._cancel_pending(
            lambda request: request.delivery.queue in queues and fnmatch.fnmatchcase(request.name, pattern)
        ):
            dropped.append(request)
            request.move(Move.SETTLE)
            request.settle(Settlement.ACK)
            self._ledger.finish(request, self._clock.monotonic())  # it must not run even if the ack is lost
            self._notify_release(request)
        self._rates.forget_parked()
        names = {request.name for request in dropped}
        # Requests for the same tasks from other queues can now start earlier.
        self._readmit(lambda request: request.name in names)
        return dropped

    def _cancel_pending(self, matches: Callable[[Request], bool]) -> Iterator[Request]:
        """Cancel and yield queued or deferred requests that match. The caller must settle each."""
        for request in self._ledger.at(WAITING):
            run = request.run
            if request.stage is not WAITING or run is None or not matches(request):
                continue
            # An ended run has left its slot to wait for middleware, unless a thread has just run it to completion.
            if run.cancel() or (run.ended and request.stage is WAITING and request.run is run):
                yield request
        for request in self._ledger.at(Stage.DEFERRED):
            if request.stage is Stage.DEFERRED and matches(request):
                if request.timer is not None:
                    request.timer.cancel()
                self._cancel_reservation(request)
                self._end_deferral(request)
                yield request

    def _submit(self, request: Request) -> None:
        request.move(SUBMIT)
        self._to_slot(request)

    def _to_slot(self, request: Request) -> None:
        try:
            request.run = self._pool.submit(self._perform, request)
        except PoolClosedError:
            self._requeue(request)

    def _requeue(self, request: Request) -> None:
        request.move(Move.SETTLE)
        request.settle(Settlement.REQUEUE)
        self._ledger.remove(request)
        self._notify_release(request)

    def _notify_release(self, request: Request) -> None:
        for hook in self._middleware.returned.on_release:
            hook(request)

    # --- in the loop: deferring ---------------------------------------------------------------------------------

    def _acquire_rate(self, request: Request, rate: TokenBucket | SharedRate) -> bool:
        """Return whether the rate limit lets the request start now. If not, defer or park it."""
        if isinstance(rate, TokenBucket):
            delay = rate.reserve()
            if delay > 0:
                self._defer(request, delay, rate)
            return delay <= 0
        if self._must_park(request, rate.delay):
            self._park(request, rate.park())
        else:
            self._begin_deferral(request)
            self._cancel_reservation_of[request] = rate.wait(functools.partial(self._start_in, request))
        return False

    def _must_park(self, request: Request, delay: float) -> bool:
        """Return whether a message that must wait ``delay`` seconds should wait on the broker rather than in memory."""
        return self._can_park and (
            self.deferred >= self._deferred_limit or delay > MAX_DEFERRAL or request.delivery.size > self._free_bytes
        )

    def _defer(self, request: Request, delay: float, rate: TokenBucket | None = None) -> None:
        """Defer or park a request. With ``rate``, it holds a reservation there that is ``delay`` seconds away."""
        if self._must_park(request, delay):
            self._park(request, delay if rate is None else rate.park())
            return
        self._begin_deferral(request)
        if rate is not None:
            self._cancel_reservation_of[request] = rate.cancel_reservation
        request.timer = self._call_later(delay, self._due, request, rate is not None)

    def _begin_deferral(self, request: Request) -> None:
        request.move(Move.DEFER)
        self.deferred += 1
        self._free_bytes -= request.delivery.size

    def _end_deferral(self, request: Request) -> None:
        self.deferred -= 1
        self._free_bytes += request.delivery.size

    def _start_in(self, request: Request, delay: float) -> None:
        """Start a request in ``delay`` seconds, which is when its reservation is due."""
        if delay > 0:
            request.timer = self._call_later(delay, self._due, request, True)
        else:
            self._due(request, True)

    def _park(self, request: Request, delay: float) -> None:
        delivery = request.delivery
        self._notify_release(request)
        request.move(Move.SETTLE)
        queue = self._queues.get(delivery.queue)
        # For a permanent queue the name is enough, and saves the publisher a declaration.
        queue = queue if queue is not None and queue.temporary else None
        outgoing = Outgoing(request.moved(), delivery.queue, queue=queue, delay=max(delay, MIN_PARK_DELAY))
        self._settler.move_request(request, outgoing)

    def _call_later(self, delay: float, function: Callable[..., None], *args: Any) -> TimerEntry:
        """Call ``function`` in the loop after ``delay`` seconds."""
        return self._timer.call_later(delay, functools.partial(self._call_soon, functools.partial(function, *args)))

    def _due(self, request: Request, reserved: bool) -> None:
        """Resume a deferred request. If ``reserved``, skip the rate limit, which would charge it a second time."""
        if request.stage is not Stage.DEFERRED:
            return  # requeued meanwhile
        self._cancel_reservation_of.pop(request, None)
        self._end_deferral(request)
        if reserved:
            self._submit(request)
        else:
            self.admit(request)

    def _readmit(self, matches: Callable[[Request], bool]) -> None:
        """Admit again the matching requests that wait for their ETA or rate limit."""
        matching = [request for request in self._ledger.at(Stage.DEFERRED) if matches(request)]
        for request in matching:  # cancel all first, so that new reservations begin at the earliest free time
            self._cancel_reservation(request)
        for request in matching:
            if request.timer is not None:  # None: it was queued for a shared rate limit
                request.timer.cancel()
            self._due(request, False)

    def _cancel_reservation(self, request: Request) -> None:
        """Cancel a request's reservation, or its wait for one. Otherwise it would queue behind itself."""
        cancel_reservation = self._cancel_reservation_of.pop(request, None)
        if cancel_reservation is not None:
            cancel_reservation()

    # --- from anywhere ------------------------------------------------------------------------------------------

    def resume(self, request: Request, delay: float | None = None) -> None:
        """Resubmit a request that middleware deferred before it started (``Middleware.may_start``).

        With ``delay``, park its message for that many seconds instead.
        """
        self._call_soon(functools.partial(self._resume, request, delay))

    def resume_in(self, request: Request, delay: float) -> None:
        """Like ``resume``, after ``delay`` seconds in memory. The request counts as deferred meanwhile."""
        self._call_soon(functools.partial(self._hold, request, self._clock.monotonic() + delay))

    def _hold(self, request: Request, deadline: float) -> None:
        if request.stage is WAITING:  # or it was requeued meanwhile
            self._begin_deferral(request)
            self._start_in(request, deadline - self._clock.monotonic())

    def deferral_room(self) -> int | None:
        """Return how many more requests may wait in memory, or None if the broker cannot park the others."""
        return self._deferred_limit - self.deferred if self._can_park else None

    def refresh_prefetch(self) -> None:
        """Have the loop update its prefetch count, as it does after every call."""
        self._call_soon(lambda: None)

    def _resume(self, request: Request, delay: float | None) -> None:
        if request.stage is not WAITING:
            return  # requeued meanwhile
        if request.delivery.channel.closed:
            self._requeue(request)  # another worker may have the message; a redelivery here is a new request
        elif delay is not None:
            self._park(request, delay)
        elif request in self._unmetered and request.stopping is None:
            self._unmetered.remove(request)
            self._recall(request)
            self._due(request, False)
        else:
            self._to_slot(request)

    def revoke(self, ids: Iterable[str], stamps: Iterable[str] = ()) -> None:
        """Keep tasks with these ids or stamps (``header=value``), and their retries, from starting in this worker.

        Deferred requests are settled as REVOKED immediately; others when they arrive or get a slot.
        """
        self._revocations.revoke(ids)
        self._revocations.revoke_stamped(stamps)
        self._call_soon(functools.partial(self._readmit, lambda request: self._revocations.covers(request.message)))

    def running(self, ids: Collection[str], stamps: Collection[str] = ()) -> list[Request]:
        """See RunningTasks.find."""
        return self._running.find(ids, stamps)

    def terminate(self, ids: Collection[str], stamps: Collection[str] = (), *, soft: bool = False) -> int:
        """See RunningTasks.terminate. With ``soft``, raise SoftTimeLimitExceeded, without arguments, in the tasks."""
        return self._running.terminate(ids, stamps, self._soft_limit_error if soft else None)

    def terminate_all(self, pattern: str, *, requeue: bool) -> int:
        """See RunningTasks.terminate_all."""
        return self._running.terminate_all(pattern, requeue=requeue)

    def demand(self) -> Counter[str]:
        """Count the requests that run or could run now, by queue, without those that wait for a cluster-wide rate."""
        now = self._clock.utcnow()
        return Counter(
            request.delivery.queue
            for request in self._ledger.at(Stage.RUNNING, WAITING, Stage.DEFERRED)
            if request.stage is not Stage.DEFERRED
            or not (self._rates.is_shared(request.name) or (request.message.eta or now) > now)
        )

    def rate_changed(self, task_name: str) -> None:
        """Apply a task's new rate limit to its requests that have not started."""
        self._call_soon(functools.partial(self._apply_rate, task_name))

    def _apply_rate(self, task_name: str) -> None:
        rate = self._rates.by_task.get(task_name)
        self._unmetered = {request for request in self._unmetered if request.stage is WAITING}
        for request in self._ledger.at(WAITING):
            run = request.run
            if run is None or rate is None or request.name != task_name or request.received_at >= rate.since:
                continue
            if request.stopping is None and run.cancel():
                self._recall(request)
            elif run.ended and request.stage is WAITING:  # middleware may have scheduled its ``resume`` already
                self._unmetered.add(request)
        self._readmit(lambda request: request.name == task_name)

    def _recall(self, request: Request) -> None:
        """Defer a request that was waiting for a slot or for middleware, and free what was reserved for it."""
        self._notify_release(request)
        request.run = request.timer = None
        self._begin_deferral(request)
