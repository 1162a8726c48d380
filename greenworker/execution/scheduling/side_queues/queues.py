"""SideQueues puts messages into side queues, fetches them, and drains them back into their own queues.

Limits, turns and pauses only decide which side queue is next, and how many messages to fetch. ``listing`` tells them
which side queues exist, and ``keeper`` cleans up.

Rules:

* The copy of a message is confirmed before its original is acked.
* No task depends on a move. If the broker refuses one (broker/mover), the message is *held*: it stays here, unacked,
  and ``fetch`` delivers it as if it were in its side queue. So limits and pauses hold without knowing of this.
* Held messages use up the prefetch, which bounds them. Whenever their move may be tried again, they are delivered
  afresh. That also ends the wait of those that are revoked, or whose limit is gone.
* Whoever can do without a move first asks whether the broker ``accepts`` it.

Each key with a backlog has a side queue. Redis copes with 10,000, but on RabbitMQ, creating more than about 1,000
delays the other tasks. Commands neither show nor count held messages, and after 30 minutes of holding them, RabbitMQ's
``consumer_timeout`` makes the worker reconnect.
"""

from __future__ import annotations

import functools
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Protocol

from greenworker.app.send.ordered import without_priority
from greenworker.app.services import driver_for, publisher_options
from greenworker.base.clock import Clock, Timer
from greenworker.broker.delivery import Delivery, QueueSpec, Settlement
from greenworker.broker.limits.store import SideQueue, is_ordered_queue
from greenworker.broker.mover import Mover
from greenworker.broker.publisher import Outgoing
from greenworker.broker.purger import Purger, QueueUnavailableError
from greenworker.broker.replacer import Fate
from greenworker.execution.ledger import Ledger
from greenworker.execution.moves import Moves
from greenworker.execution.request import Request
from greenworker.protocol.waiting import mark_waiting
from greenworker.settings.model import Settings

BACKGROUND_BUDGET = 0.05  # seconds per loop iteration for low-priority work
REVIEW_INTERVAL = 0.25  # seconds, while messages are moving or held
MAX_CACHED_SPECS = 10_000


class SideConsumer(Protocol):
    """The part of the consumer that reaches side queues; see consumer/consumer.py."""

    def consumes(self, queue: str) -> bool: ...

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None: ...

    def discard(self, queue: QueueSpec) -> bool: ...

    def fetch_heads(self, origins: Mapping[str, str]) -> Collection[str]: ...

    def flush(self) -> None: ...

    def deliver_again(self, delivery: Delivery) -> None: ...


class SideQueues:
    """Runs in the consumer loop, unless a method says otherwise."""

    def __init__(
        self,
        settings: Settings,
        *,
        mover: Mover,
        moves: Moves,
        ledger: Ledger,
        consumer: Callable[[], SideConsumer],
        queues: Mapping[str, QueueSpec],
        timer: Timer,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        """``consumer`` returns the consumer, which is created later."""
        self.origins = queues  # every queue that this worker has ever consumed
        self.mover = mover
        self.held: dict[SideQueue, deque[Delivery]] = {}  # none is empty; other threads may read the keys
        self._settings = settings
        self._moves = moves
        self._ledger = ledger
        self._timer = timer
        self._consumer = consumer
        self._now = clock.monotonic
        self._call_soon = call_soon
        self._spec = functools.lru_cache(MAX_CACHED_SPECS)(self._make_spec)
        self._background: deque[Callable[[], None]] = deque()
        self._last_moved: dict[SideQueue, Delivery] = {}  # moves end in order, so the last one stands for all
        self._is_review_due = False

    def is_consumed(self, origin: str) -> bool:
        """Return whether messages of that queue can be fetched now. Thread-safe."""
        return self._consumer().consumes(origin)

    def _make_spec(self, side: SideQueue) -> QueueSpec:
        origin = self.origins.get(side.origin) or QueueSpec(side.origin)
        return origin.auxiliary_queue(side.name)

    # --- putting ----------------------------------------------------------------------------------------------------

    def accepts(self, queue: str) -> bool:
        """Return False if a move to that queue would be refused now."""
        return self.mover.accepts(queue)

    def put(self, request: Request, side: SideQueue, on_put: Callable[[], None] | None) -> None:
        """Move the message of a request that has left the scheduler.

        ``on_put`` is called, in any thread, once it can be fetched.
        """
        queue = self._spec(side)
        self._last_moved[side] = request.delivery
        received_at = time.time() - (self._now() - request.received_at)
        envelope = mark_waiting(request.moved(), received_at)
        if is_ordered_queue(side.name):
            envelope = without_priority(envelope)
        outgoing = Outgoing(envelope, queue.name, queue=queue)
        self._moves.move_request(request, outgoing, self.mover, self._on_end(request, side, on_put))
        self._review_soon()

    def is_moving(self, side: SideQueue) -> bool:
        """Return whether a message that was ``put`` there has yet to arrive."""
        delivery = self._last_moved.get(side)
        return delivery is not None and delivery.settled is None and not delivery.channel.closed

    def put_unread(self, delivery: Delivery, side: SideQueue, on_put: Callable[[], None]) -> None:
        """Like ``put``, for a message that has not become a request."""
        self._moves.move(delivery, self._spec(side), self.mover, self._on_end(delivery, side, on_put))
        self._review_soon()

    def put_back(self, request: Request, outgoing: Outgoing) -> None:
        """Move a request's message to its own queue, perhaps with a delay. If that is refused, deliver it again."""
        self._moves.move_request(request, outgoing, self.mover, self._on_end(request, None, None))
        self._review_soon()

    def _on_end(
        self, moved: Request | Delivery, side: SideQueue | None, on_put: Callable[[], None] | None
    ) -> Callable[[Fate], None]:
        """Return the function that the mover's thread calls with the fate of a move."""

        def on_end(fate: Fate) -> None:
            if fate is Fate.REFUSED:
                self._call_soon(functools.partial(self._on_refused, moved, side, on_put))
            elif on_put is not None:
                on_put()

        return on_end

    # --- held messages ----------------------------------------------------------------------------------------------

    def _on_refused(self, moved: Request | Delivery, side: SideQueue | None, on_put: Callable[[], None] | None) -> None:
        delivery = moved if isinstance(moved, Delivery) else moved.delivery
        if isinstance(moved, Request):
            self._ledger.remove(moved)
        delivery.held_for = delivery.queue if side is None else side.name
        if side is None:
            self._deliver(delivery)
        else:
            self.held.setdefault(side, deque()).append(delivery)
            self._review_soon()
        if on_put is not None:
            on_put()

    def requeue_held(self, settlement: Settlement) -> None:
        """Return all held messages to the broker."""
        while self.held:
            for delivery in self.held.popitem()[1]:
                delivery.settle(settlement)

    def deliver_held(self) -> None:
        """Turn all held messages into requests, so that a purge finds them."""
        for side, deliveries in list(self.held.items()):
            self._take_held(side, len(deliveries))

    def _take_held(self, side: SideQueue, count: int) -> int:
        """Deliver up to ``count`` of the messages that are held for ``side``, and return how many."""
        taken = 0
        while taken < count and side in self.held:
            delivery = self.held[side].popleft()
            if not self.held[side]:
                del self.held[side]
            taken += self._deliver(delivery)
        return taken

    def _deliver(self, delivery: Delivery) -> bool:
        """Return False if the message goes back to the broker instead."""
        if delivery.channel.closed or not self.is_consumed(delivery.queue):
            delivery.requeue()
            return False
        self._consumer().deliver_again(delivery)
        return True

    def _review_soon(self) -> None:
        if not self._is_review_due:
            self._is_review_due = True
            self._timer.call_later(REVIEW_INTERVAL, functools.partial(self._call_soon, self._review))

    def _review(self) -> None:
        self._is_review_due = False
        self.mover.check()
        self._last_moved = {side: each for side, each in self._last_moved.items() if self.is_moving(side)}
        for side, deliveries in list(self.held.items()):
            if self.accepts(side.name) or not self.is_consumed(side.origin):
                self._take_held(side, len(deliveries))
        if self.held or self._last_moved or self.mover.is_busy:
            self._review_soon()

    # --- fetching ---------------------------------------------------------------------------------------------------

    def fetch(self, side: SideQueue, count: int) -> int | None:
        """Deliver up to ``count`` messages now, marked with ``Delivery.side_queue``.

        Return how many there were, or None if their own queue is not being consumed.
        """
        taken = self._take_held(side, count)  # first, because that frees the prefetch
        if taken == count:
            return taken
        found = self._consumer().fetch(self._spec(side), count - taken, side.origin)
        return (taken or None) if found is None else taken + found

    def fetch_heads(self, sides: Iterable[SideQueue]) -> Collection[str]:
        """See Source.fetch_heads. Held messages stay here: they must join the end of their side queue."""
        return self._consumer().fetch_heads({side.name: side.origin for side in sides})

    def flush(self) -> None:
        """Write this worker's settlements now. Until then, the broker takes their messages for unsettled."""
        self._consumer().flush()

    def delete(self, side: SideQueue) -> bool:
        """Delete a side queue that was just found empty, if it still is. Return whether it is gone."""
        return self._consumer().discard(self._spec(side))

    def call_in_background(self, job: Callable[[], None]) -> None:
        """Queue low-priority work for the loop, such as one of thousands of fetches after a sweep. Thread-safe."""
        self._background.append(job)
        if len(self._background) == 1:
            self._call_soon(self._run_background)

    def _run_background(self) -> None:
        """Run jobs for BACKGROUND_BUDGET in each loop iteration: RabbitMQ may take 30 ms for one."""
        deadline = self._now() + BACKGROUND_BUDGET
        try:
            while self._background and self._now() < deadline:
                self._background.popleft()()
        finally:  # even if the connection is lost
            if self._background:
                self._call_soon(self._run_background)

    # --- draining: these block, so they are for other threads -------------------------------------------------------

    def drain(
        self, sides: Iterable[SideQueue], goes_on: Callable[[SideQueue], bool]
    ) -> Iterator[tuple[SideQueue, int]]:
        """Return the messages to their own queues. Yield each side queue that had any, and how many have moved.

        ``goes_on`` is asked after each batch. Raise BrokerError or StateFolderError.
        """
        failure = None
        with closing(self._open_purger()) as purger:
            for side in sides:
                try:
                    if any(purger.count([side.name])):
                        yield side, self._move_back(purger, side, goes_on)
                except QueueUnavailableError as exc:  # the others may be on a node that is up
                    failure = exc
        if failure is not None:
            raise failure

    def find_empty(self, sides: Iterable[SideQueue]) -> Iterator[SideQueue]:
        """Yield those that have no ready messages. Raise BrokerError or StateFolderError."""
        with closing(self._open_purger()) as purger:
            for side in sides:
                try:
                    if not any(purger.count([side.name])):
                        yield side
                except QueueUnavailableError:
                    continue  # its node is down, and it may have messages

    def _move_back(self, purger: Purger, side: SideQueue, goes_on: Callable[[SideQueue], bool]) -> int:
        if purger.republishes and driver_for(self._settings).health().blocked:
            return 0  # during an alarm, each attempt would leave copies
        total = 0
        for moved in purger.move(side.name, self.origins[side.origin]):
            total += moved
            if not goes_on(side):
                break
        return total

    def _open_purger(self) -> Purger:
        return driver_for(self._settings).purger(publisher_options(self._settings))
