"""Brings requests to their slots: at once, when they are due, or not at all.

Rules this file keeps:

* The loop alone decides, defers and submits. A timer that is due only asks the loop to (``call_soon``).
* At most ``deferred_limit`` requests wait here for an ETA or a rate limit, of ``deferred_bytes`` in all, and none for
  long; the rest is parked on the broker, so that a million ETA tasks neither fill this process nor keep the others from
  being delivered.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from greenworker.base.clock import Clock, Timer, TimerEntry
from greenworker.broker.delivery import Delivery, QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware import Companions
from greenworker.execution.outcome import Revoked
from greenworker.execution.request import SUBMIT, WAITING, Move, Request, Stage
from greenworker.execution.revocations import Revocations
from greenworker.execution.running import RunningTasks
from greenworker.execution.settlement import Settler
from greenworker.limits.rate_limits import RateLimits, SharedRate, TokenBucket
from greenworker.pool.base import Pool, PoolClosedError

logger = logging.getLogger(__name__)

LONGEST_DEFERRAL = 600.0  # seconds: RabbitMQ closes on who keeps a message for 30 minutes (its consumer_timeout)
SHORTEST_PARK = 1.0  # RabbitMQ's delay queues count whole seconds


class Dispatcher:
    """What happens to a request from its receipt to its slot.

    ``deferred`` counts those that wait here. It is written by the loop, and read by the prefetch. ``started`` counts
    the runs of each task by its name.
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
        companions: Companions,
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
        self._running = running
        self._settler = settler
        self._ledger = ledger
        self._revocations = revocations
        self._rates = rates
        self._companions = companions
        self._timer = timer
        self._clock = clock
        self._call_soon = call_soon
        self._deferred_limit = deferred_limit
        self._room_bytes = deferred_bytes  # that messages of further deferred requests may have
        self._can_park = can_park
        self._queues = queues  # all that were ever consumed
        self._give_up_start: dict[Request, Callable[[], None]] = {}  # of deferred ones that have one or stand in line

    # --- in the loop --------------------------------------------------------------------------------------------

    def admit(self, request: Request) -> None:
        """Run it, defer it or drop it: is it revoked or expired, has it an ETA, has its task a rate limit?"""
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
            rate = self._rates.of_tasks.get(message.task)
            if rate is not None and not self._has_start(request, rate):
                return
        self._submit(request)  # also if it is dropped: storing its result may have to wait, which a slot may

    def renew(self, request: Request) -> None:
        """Have a new message take the place of its own, which the broker may soon drop: it came back too often.

        It comes again in a second. If processes died while it ran, that is not forgotten.
        """
        if not self._can_park:
            self.admit(request)
            return
        logger.info("Task %s: its message came back so often that the broker may drop it, and is sent anew", request)
        self._park(request, SHORTEST_PARK)

    def in_slot(self, delivery: Delivery, job: Callable[[], None]) -> None:
        """Call ``job``, which sees to a delivery that no request can be made of, and may wait."""
        try:
            self._pool.submit(lambda run: job())
        except PoolClosedError:
            delivery.requeue()

    def give_back(self) -> None:
        """Requeue everything that has not started: at shutdown, and when the connection is lost."""
        for request in self._recalled(lambda request: True):
            self._requeue(request)

    def drop(self, queues: Collection[str]) -> Iterator[Request]:
        """Delete the messages of these queues whose tasks have not started, each when the iterator is advanced."""
        names = set()
        for request in self._recalled(lambda request: request.delivery.queue in queues):
            names.add(request.name)
            request.move(Move.SETTLE)
            request.settle(Settlement.ACK)
            self._ledger.finish(request, self._clock.monotonic())  # if the ack is lost, it must not run either
            self._leave(request)
            yield request
        self._rates.forget_parked()
        self._decide_again(
            lambda request: request.name in names
        )  # for those of other queues, whose turn is earlier now

    def _recalled(self, concerns: Callable[[Request], bool]) -> Iterator[Request]:
        """Take what has not started out of the pool's line, or have it wait no longer; whoever gets it settles it."""
        for request in self._ledger.at(WAITING):
            if request.stage is not WAITING or request.run is None or not concerns(request):
                continue
            if request.run.cancel() or request.run.ended:  # if it has ended, it waits for a companion, without a slot
                yield request
        for request in self._ledger.at(Stage.DEFERRED):
            if request.stage is Stage.DEFERRED and concerns(request):
                if request.timer is not None:
                    request.timer.cancel()
                self._free_start(request)
                self._waits_no_longer(request)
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
        self._leave(request)

    def _leave(self, request: Request) -> None:
        for left in self._companions.returned.left:
            left(request)

    # --- in the loop: what has to wait --------------------------------------------------------------------------

    def _has_start(self, request: Request, rate: TokenBucket | SharedRate) -> bool:
        """Whether its rate limit allows it to start now. If not, it waits for its turn."""
        if isinstance(rate, TokenBucket):
            delay = rate.reserve()
            if delay > 0:
                self._defer(request, delay, rate)
            return delay <= 0
        if self._must_park(request, rate.delay):
            self._park(request, rate.park())
        else:
            self._wait_here(request)
            self._give_up_start[request] = rate.wait(functools.partial(self._start_in, request))
        return False

    def _must_park(self, request: Request, delay: float) -> bool:
        """Whether a message that has to wait for ``delay`` seconds does so on the broker, and not here."""
        return self._can_park and (
            self.deferred >= self._deferred_limit
            or delay > LONGEST_DEFERRAL
            or request.delivery.size > self._room_bytes
        )

    def _defer(self, request: Request, delay: float, rate: TokenBucket | None = None) -> None:
        """``rate``: it has reserved a start there, which is ``delay`` seconds away."""
        if self._must_park(request, delay):
            self._park(request, delay if rate is None else rate.park())
            return
        self._wait_here(request)
        if rate is not None:
            self._give_up_start[request] = rate.give_back
        request.timer = self._call_later(delay, self._due, request, rate is not None)

    def _wait_here(self, request: Request) -> None:
        request.move(Move.DEFER)
        self.deferred += 1
        self._room_bytes -= request.delivery.size

    def _waits_no_longer(self, request: Request) -> None:
        self.deferred -= 1
        self._room_bytes += request.delivery.size

    def _start_in(self, request: Request, delay: float) -> None:
        """It has a start in ``delay`` seconds."""
        if delay > 0:
            request.timer = self._call_later(delay, self._due, request, True)
        else:
            self._due(request, True)

    def _park(self, request: Request, delay: float) -> None:
        delivery = request.delivery
        self._leave(request)
        request.move(Move.SETTLE)
        queue = self._queues.get(delivery.queue)
        # The name will do for a queue that lasts, and spares the publisher its declaration.
        queue = queue if queue is not None and queue.temporary else None
        outgoing = Outgoing(request.moved(), delivery.queue, queue=queue, delay=max(delay, SHORTEST_PARK))
        self._settler.move_request(request, outgoing)

    def _call_later(self, delay: float, function: Callable[..., None], *args: Any) -> TimerEntry:
        """Have the loop call ``function``, ``delay`` seconds from now."""
        return self._timer.call_later(delay, functools.partial(self._call_soon, functools.partial(function, *args)))

    def _due(self, request: Request, has_start: bool) -> None:
        """``has_start``: its start is reserved, and to ask again would cost another one."""
        if request.stage is not Stage.DEFERRED:
            return  # given back meanwhile
        self._give_up_start.pop(request, None)
        self._waits_no_longer(request)
        if has_start:
            self._submit(request)
        else:
            self.admit(request)

    def _decide_again(self, concerns: Callable[[Request], bool]) -> None:
        """Decide anew on what waits here for its ETA or its rate limit, as far as a change ``concerns`` it."""
        concerned = [request for request in self._ledger.at(Stage.DEFERRED) if concerns(request)]
        for request in concerned:  # all of them first: starts are given out anew from the first one that is free
            self._free_start(request)
        for request in concerned:
            if request.timer is not None:  # else it stood in the line of a shared rate
                request.timer.cancel()
            self._due(request, False)

    def _free_start(self, request: Request) -> None:
        """Give back its start, or its place in the line for one, or when it asks again it would wait behind that."""
        give_up = self._give_up_start.pop(request, None)
        if give_up is not None:
            give_up()

    # --- from anywhere ------------------------------------------------------------------------------------------

    def resume(self, request: Request) -> None:
        """Give a slot again to a request that had to leave its own before it started (Companion.may_start)."""
        self._call_soon(functools.partial(self._resume, request))

    def _resume(self, request: Request) -> None:
        if request.stage is not WAITING:
            return  # given back meanwhile
        if request.delivery.channel.closed:
            self._requeue(request)  # others may have its message by now; if we get it, it is a new request
        else:
            self._to_slot(request)

    def revoke(self, ids: Iterable[str], stamps: Iterable[str] = ()) -> None:
        """From now on no task with one of these ids or stamps (``header=value``) starts here, nor any retry of it.

        Those that wait for their time are settled as REVOKED at once, others when they come, or get a slot.
        """
        self._revocations.revoke(ids)
        self._revocations.revoke_stamped(stamps)
        self._call_soon(
            functools.partial(self._decide_again, lambda request: self._revocations.covers(request.message))
        )

    def running(self, ids: Collection[str], stamps: Collection[str] = ()) -> list[Request]:
        """See RunningTasks.find."""
        return self._running.find(ids, stamps)

    def terminate(self, ids: Collection[str], stamps: Collection[str] = ()) -> int:
        """See RunningTasks.terminate."""
        return self._running.terminate(ids, stamps)

    def rate_changed(self, task_name: str) -> None:
        """The rate limit of a task is another one now, also for those that wait for their turn by the old one."""
        self._call_soon(functools.partial(self._decide_again, lambda request: request.name == task_name))
