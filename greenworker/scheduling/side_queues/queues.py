"""SideQueues puts messages into side queues, fetches them, and drains them back into their own queues.

Limits, turns and pauses only decide which side queue is next, and how many messages to fetch. ``listing`` tells them
which side queues exist, and ``keeper`` cleans up.

Rule: the copy of a message is confirmed before its original is acked.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Protocol

from greenworker.app.services import driver_for, publisher_options
from greenworker.base.clock import Clock
from greenworker.broker.delivery import Delivery, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.purger import Purger, QueueUnavailableError
from greenworker.execution.request import Request
from greenworker.execution.settlement import Settler
from greenworker.limits.store import SideQueue
from greenworker.settings.model import Settings

BACKGROUND_BUDGET = 0.05  # seconds per loop iteration for low-priority work
MAX_CACHED_SPECS = 10_000


class SideConsumer(Protocol):
    """The part of the consumer that reaches side queues; see consumer/consumer.py."""

    def consumes(self, queue: str) -> bool: ...

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None: ...

    def discard(self, queue: QueueSpec) -> bool: ...


class SideQueues:
    """Runs in the consumer loop, unless a method says otherwise."""

    def __init__(
        self,
        settings: Settings,
        *,
        settler: Settler,
        consumer: Callable[[], SideConsumer],
        queues: Mapping[str, QueueSpec],
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        """``consumer`` returns the consumer, which is created later."""
        self.origins = queues  # every queue that this worker has ever consumed
        self._settings = settings
        self._settler = settler
        self._consumer = consumer
        self._now = clock.monotonic
        self._call_soon = call_soon
        self._spec = functools.lru_cache(MAX_CACHED_SPECS)(self._make_spec)
        self._background: deque[Callable[[], None]] = deque()

    def is_consumed(self, origin: str) -> bool:
        """Return whether messages of that queue can be fetched now. Thread-safe."""
        return self._consumer().consumes(origin)

    def _make_spec(self, side: SideQueue) -> QueueSpec:
        origin = self.origins.get(side.origin) or QueueSpec(side.origin)
        return origin.auxiliary_queue(side.name)

    # --- putting ----------------------------------------------------------------------------------------------------

    def put(self, request: Request, side: SideQueue, on_put: Callable[[], None] | None) -> None:
        """Move the message of a request that has left the scheduler. ``on_put`` is called in any thread afterwards."""
        queue = self._spec(side)
        self.move(request, Outgoing(request.moved(), queue.name, queue=queue), on_put)

    def put_unread(self, delivery: Delivery, side: SideQueue, on_put: Callable[[], None]) -> None:
        """Like ``put``, for a message that has not become a request."""
        self._settler.move(delivery, self._spec(side), on_put)

    def move(self, request: Request, outgoing: Outgoing, on_put: Callable[[], None] | None = None) -> None:
        """Like ``put``, to any destination, such as the end of the request's own queue."""
        self._settler.move_request(request, outgoing, on_put)

    # --- fetching ---------------------------------------------------------------------------------------------------

    def fetch(self, side: SideQueue, count: int) -> int | None:
        """Deliver up to ``count`` messages now, marked with ``Delivery.side_queue``.

        Return how many there were, or None if their own queue is not being consumed.
        """
        return self._consumer().fetch(self._spec(side), count, side.origin)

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
