"""The Source interface: the connection a worker receives and settles messages on. Each broker implements it.

All implementations follow the same threading rules:

* ``wake`` and a delivery's ``settle`` may be called from any greenlet or thread.
* ``keep_alive`` is called from a native thread.
* Everything else is called only from the consumer loop.

``pump`` is one iteration of that loop. It writes the settlements in the outbox, then waits for the socket or the
outbox, whichever is ready first, and receives messages. A settlement therefore never has to wait for the next message.

Whichever method notices that the connection is lost raises ConnectionLostError (broker/connection.py).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

from greenworker.base.records import record
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
from greenworker.broker.search import Search, SearchResult
from greenworker.green.base import LoopWaiter

# With at least this much ``prefetch_bytes``, the full prefetch applies from the start. With less, the prefetch ramps
# up: message sizes are not known yet, and large messages may have killed the previous process.
AMPLE_BYTES = 512 * 1024 * 1024


class ProjectInfo(Protocol):
    """The project whose tasks a worker runs.

    ``name`` is the same in all its processes, and ``tasks`` holds the task names.
    """

    name: str

    @property
    def tasks(self) -> Collection[str]: ...

    def owns(self, name: str) -> bool:
        """Return whether the project that a message names is this one, which may have had another name."""


@record
class SourceOptions:
    """Options for consuming. Durations are in seconds."""

    # Each queue may use the whole prefetch. If they shared it, messages from later queues could starve the first.
    strict_order: bool = False
    prefetch_bytes: int = sys.maxsize  # see Source.set_prefetch_bytes
    has_failover: bool = False  # whether there are other brokers to fail over to

    # RabbitMQ only
    has_long_tasks: bool = False  # no queue may have more unsettled messages than the prefetch
    waits_for_queues: bool = False  # wait for a missing queue that we may not declare, instead of raising
    # Called in the consumer loop when the broker requeues all unsettled messages while the connection stays open,
    # before it redelivers them.
    on_deliveries_requeued: Callable[[], None] = lambda: None

    # Redis and PostgreSQL: called in the consumer loop after the source has reconnected by itself, before it fetches.
    on_reconnect: Callable[[], None] = lambda: None

    # Redis only
    visibility_timeout: float = 3_600.0
    by_priority: bool = False  # whether a higher priority in any queue comes before the order of the queues
    for_celery: bool = False  # whether the worker serves a Celery project

    # All but RabbitMQ
    lease_timeout: float = 60.0
    room: Callable[[], int] | None = None  # returns the most messages to take right now, whatever the prefetch allows

    # Embedded broker only
    synchronous: str = "normal"
    file_group: str | None = None
    project: ProjectInfo | None = None  # set if other projects, each with their own workers, may share the file


class Source(Protocol):
    """Receives and settles messages over one connection. A reconnect replaces the source with a new one.

    Sources inherit from it, for the methods that have a default.
    """

    closed: bool  # whether the connection is lost or closed
    has_closed_cleanly: bool = False  # whether ``close`` has reached the broker with the last settlements
    _waiter: LoopWaiter

    @property
    def unsettled(self) -> int:
        """The number of delivered messages that are not settled yet."""

    @property
    def unavailable(self) -> bool:
        """Whether the broker is currently unreachable; some sources reconnect by themselves. Thread-safe."""
        return self.closed

    @property
    def poll_problem(self) -> str:
        """Why a consumed queue cannot be read although the connection is open, or "". Thread-safe."""
        return ""

    @property
    def session(self) -> str:
        """The id of the lease on this source's messages, or "" if the broker has no leases."""
        return ""

    def release(self, session: str) -> None:
        """End the ``session`` of a process that is known to be dead, so that its messages are redelivered now."""
        return  # without leases, the broker notices by itself

    def decode(self, *raw: Any) -> Envelope:
        """Decode the ``RawMessage.raw`` of a message that was delivered by a source of this class."""

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        """Write the acks of ``deliveries`` and wait for the broker to process them.

        Return False if the caller must try again later.
        """

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        """Declare and consume ``queues``, with at most ``prefetch`` unsettled messages across all of them.

        Raise BrokerError if a queue is missing and may not be declared.
        """

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        """Start consuming another queue. Raise BrokerError like ``start``.

        With ``retry``, a queue that RabbitMQ refuses raises no error and is retried until it can be consumed.
        """

    def resume_queues(self, queues: Sequence[QueueSpec]) -> None:
        """Like ``add_queue`` with ``retry``, for several queues that share the prefetch."""
        for queue in queues:
            self.add_queue(queue, retry=True)

    def check_queues(self, queues: Sequence[QueueSpec]) -> None:
        """Raise the BrokerError that ``start`` would raise for ``queues``, without consuming them."""
        return

    def cancel_queue(self, name: str) -> None:
        """Stop consuming a queue. Messages already delivered from it must still be run and settled."""

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        """Fetch up to ``count`` messages right now from a queue that is not consumed, and return how many there were.

        Return None if the source is stopped or currently disconnected. The messages are passed to ``on_delivery``
        before this returns. They are deliveries of the queue ``origin``, so their retries and dead letters go to that
        queue. They have ``queue`` as their ``fetched_from``.
        """

    def fetch_heads(self, origins: Mapping[str, str]) -> Collection[str]:
        """Like ``fetch``, for the first message of each of these side queues, which are mapped to their origins.

        A queue gives none while any consumer has not settled its last one. A message that is requeued, for whatever
        reason, is its first again. Return the queues that have given one.
        """
        return ()  # without Driver.can_release, ``ordered`` is refused

    def discard(self, queue: QueueSpec) -> bool:
        """Delete a queue that is not consumed and was just found empty, if it still is. Return whether it is gone."""

    def set_prefetch(self, count: int) -> None:
        """Change the prefetch in the next loop iteration. Lowering it does not requeue delivered messages."""

    def set_queue_limits(self, limits: Mapping[str, int]) -> None:
        """Keep the unsettled messages of these queues below their numbers, which leaves the prefetch to the others.

        This replaces the earlier limits. kombu's transports ignore it.
        """
        return

    def search(self, search: Search) -> SearchResult | None:
        """Take the messages that ``search`` asks for, whatever the prefetch, and pass them to ``on_delivery``.

        Return None if the queue was not searched. Only brokers that can release a message can search.
        """
        return None

    def can_hand_back(self, queue: str) -> bool:
        """Return whether messages that are published to ``queue`` again now would be its next, and would stay there."""
        return False

    def priority_level(self, queue: str, priority: int) -> int:
        """Return the priority by which the broker sorts such a message in ``queue``. Any thread may call this."""
        return priority

    def set_prefetch_bytes(self, size: int) -> None:
        """Stop receiving while the bodies of unsettled messages total ``size`` bytes or more.

        The last message received may exceed the limit. kombu's transports ignore it.
        """

    def pump(self, timeout: float) -> None:
        """Run one iteration of the consumer loop, for at most ``timeout`` seconds."""

    def flush(self) -> None:
        """Write all settlements in the outbox."""

    def stop(self) -> None:
        """Stop receiving, and requeue messages still in transit. Settlements are still written. Idempotent."""

    def wake(self) -> None:
        """Interrupt the wait in ``pump``."""
        if not self.closed:
            self._waiter.notify()

    def keep_alive(self) -> None:
        """Send a heartbeat or renew the lease, if due, while a task blocks the event loop.

        Called a few times per second from a native thread. Never raises, and takes no lock that a greenlet may hold.
        """

    def close(self) -> None:
        """Flush the outbox, requeue unsettled messages and disconnect. Never raises, even if the connection is lost."""
