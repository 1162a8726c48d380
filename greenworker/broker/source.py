"""A source: the connection over which a worker receives messages and settles them. Each broker has its own class.

Who may call what is the same for all of them. ``settle`` and ``wake``: any greenlet or thread. ``keep_alive``: a native
thread. Everything else: the consumer's loop alone. ``pump`` is one turn of that loop: it writes the settlements that
wait in the outbox, then receives messages, and waits for the socket or the outbox, whichever is ready first. So a
settlement never waits for the next message.

When the connection is lost, the method that notices it raises ConnectionLostError (broker/connection.py).
"""

from __future__ import annotations

import itertools
import sys
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol

from greenworker.base.records import record
from greenworker.broker.delivery import Channel, Delivery, Envelope, QueueSpec

# Where so many bytes of messages may be here, the first ones are fetched as all others. With less, they are fetched
# carefully: their size is not known yet, and an earlier process may have died of them.
AMPLE_BYTES = 512 * 1024 * 1024


class Project(Protocol):
    """The project whose tasks a worker runs. ``name`` is the same in all its processes, ``tasks`` has their names.

    ``is_installed``: it is a package, of which there may be other copies.
    """

    name: str
    is_installed: bool

    @property
    def tasks(self) -> Collection[str]: ...

    def code_of(self, task: str) -> str:
        """A digest of the task's code (protocol/claims.py)."""


@record
class SourceOptions:
    """How to consume. Times in seconds."""

    # Each queue may fill the whole prefetch. If they shared it, messages of later queues could keep the first one out.
    strict_order: bool = False
    prefetch_bytes: int = sys.maxsize  # see Source.set_prefetch_bytes
    alternatives: bool = False  # there are other brokers to fail over to

    # RabbitMQ only
    waits_for_queues: bool = False  # wait for a missing queue that we may not declare, instead of raising an error
    # Called in the loop when the broker takes all unsettled messages back although the connection still stands, before
    # it delivers them again.
    on_taken_back: Callable[[], None] = lambda: None

    # Redis only: called in the loop when the source has connected again by itself, before it takes more messages.
    on_back: Callable[[], None] = lambda: None
    visibility_timeout: float = 3_600.0

    lease_timeout: float = 60.0  # Redis and the embedded broker

    # The embedded broker's file
    synchronous: str = "normal"
    file_group: str | None = None
    project: Project | None = None  # if others may share the file, each with workers of its own


class Source(Channel, Protocol):
    """Delivers messages and takes settlements, over one connection. After a reconnect a new source takes its place."""

    on_delivery: Callable[[Delivery], None]

    @property
    def unsettled(self) -> int:
        """How many messages were delivered and are not settled yet."""

    @property
    def away(self) -> bool:
        """Whether the broker cannot be reached just now. Any thread may ask. A source may connect again by itself."""

    @property
    def session(self) -> str:
        """The id of the lease on its messages. Empty if the broker has no leases."""

    def release(self, session: str) -> None:
        """End the ``session`` of a process that is known to be dead, so that its messages are redelivered now."""

    def decode(self, *raw: Any) -> Envelope:
        """Decode ``Unread.raw`` of a message that a source of this class has delivered."""

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        """Write the acks of ``deliveries`` and wait until the broker has them. False: call again later."""

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        """Declare and consume the queues; at most ``prefetch`` messages are unsettled at a time, over all queues.

        Raises BrokerError for a queue that is missing and may not be declared.
        """

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        """Consume one more queue. Raises BrokerError as ``start`` does.

        With ``retry``, a queue that RabbitMQ refuses raises nothing, but is tried again until it can be consumed.
        """

    def cancel_queue(self, name: str) -> None:
        """Stop consuming a queue. Messages that were delivered from it already are still ours to run and settle."""

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        """Take up to ``count`` messages, now, from a queue that is not consumed; returns how many there were.

        Returns None if the source is stopped or has no connection at the moment. The messages are passed to
        ``on_delivery`` before this returns, as deliveries of the queue ``origin``, so that their retries and dead
        letters belong to that queue. Their routing key is ``queue``, and they return there if they are requeued.
        """

    def discard(self, queue: QueueSpec) -> None:
        """Delete a queue that is not consumed, if it is empty."""

    def set_prefetch(self, count: int) -> None:
        """Change the limit at the next turn. Messages beyond a smaller limit that were delivered already stay ours."""

    def set_prefetch_bytes(self, size: int) -> None:
        """Take no further message while the bodies of the unsettled ones have ``size`` bytes or more.

        So there may be one that is larger. kombu's transports do without this limit.
        """

    def pump(self, timeout: float) -> None:
        """One turn of the loop, ``timeout`` seconds at most."""

    def flush(self) -> None:
        """Write all settlements that are in the outbox."""

    def stop(self) -> None:
        """Take no more messages and requeue those that still arrive. Settlements are still written. Harmless twice."""

    def wake(self) -> None:
        """End the wait in ``pump`` now."""

    def keep_alive(self) -> None:
        """Send a heartbeat, or renew a lease, if it is due: a task is keeping the loop from doing so.

        Called a few times a second by a native thread. It takes no lock that a greenlet may hold, and never raises.
        """

    def close(self) -> None:
        """Write the outbox, requeue all unsettled messages, disconnect. Never raises, also on a lost connection."""


def room_by_queue(
    queues: Sequence[str], prefetch: int, unsettled: Counter[str], settling: Counter[str], *, strict: bool
) -> dict[str, int]:
    """How many messages may be taken from each of ``queues`` now.

    ``unsettled`` counts the unsettled messages by queue, ``settling`` those of them that are about to be settled.
    Without ``strict`` the queues share the prefetch. With it each queue may fill the whole prefetch, but the queues
    after one that has done so get nothing, so that the first queue is always served first.
    """
    if strict:
        each = {name: prefetch - unsettled[name] + settling[name] for name in queues}
        return dict(itertools.takewhile(lambda queue: queue[1] > 0, each.items()))
    return dict.fromkeys(queues, max(0, prefetch - unsettled.total() + settling.total()))
