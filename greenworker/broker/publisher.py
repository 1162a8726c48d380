"""The Publisher interface. Publishing is confirmed: when ``publish`` returns, the messages are in their queues.

Any greenlet or thread may publish. A publisher has a small pool of its own connections, each used by one caller at a
time. This keeps the consumer's connection free, and a thousand publishing tasks do not need a thousand sockets.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from greenworker.base.records import record
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
from greenworker.broker.limits.store import SideQueue
from greenworker.errors import PublishError


@dataclass(slots=True, eq=False)
class Outgoing:
    """A message and its destination. Treat it as immutable, like an Envelope.

    It is compared by identity, because PublishError lists the unpublished ones.

    If ``queue`` is set, it is declared before the first message is sent to it. If ``exchange_type`` is set, so is the
    exchange. (On Redis, "fanout" makes the message a broadcast, which only reaches current listeners.) ``fallback``
    builds the message that the replacer publishes if the broker will never accept this one.

    The last two fields are for the side queues of ``ordered``. The sender must mark ``side``, which is its ``queue``.
    """

    envelope: Envelope
    routing_key: str
    exchange: str = ""
    queue: QueueSpec | None = None
    delay: float = 0.0  # seconds that the broker parks (holds back) the message; requires Publisher.can_park
    mandatory: bool = True  # whether it is an error if the message is routed to no queue
    exchange_type: str = ""
    fallback: Callable[[], Outgoing] | None = None
    needs_sent_event: bool = True  # False if Celery's client has built it, which sends that event itself
    is_event: bool = False  # whether it holds events, which are only for those who listen now
    side: SideQueue | None = None
    is_first: bool = False  # whether it goes to the front of its queue; requires Driver.can_release, and no delay

    def later(self, seconds: float) -> Outgoing:
        """Return this message for publishing ``seconds`` from now.

        The delay is reduced by that amount, so the message still reaches its queue at the same time.
        """
        return dataclasses.replace(self, delay=max(0.0, self.delay - seconds)) if self.delay else self


@record
class Replacement:
    """A message to publish in place of a delivery: a retry, a dead letter, or a task to be parked until its ETA.

    ``parks`` means that it is the delivery's own message, whose task has not run, going to another queue or coming back
    later. It also ``moves`` if it is unchanged.
    """

    delivery: Delivery
    outgoing: Outgoing
    moves: bool = False
    parks: bool = False


class Publisher(Protocol):
    """Publishes all outgoing messages: new tasks, retries, dead letters and events."""

    can_park: bool  # whether the broker can park a message, that is, hold it back for Outgoing.delay seconds

    @property
    def blocked(self) -> str | None:
        """Why the broker is not accepting messages (a RabbitMQ alarm, a full or read-only Redis), or None."""

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        """Publish the messages and wait until the broker has confirmed all of them.

        Raise PublishError if the broker is unavailable, or silent for ``timeout`` seconds (default:
        PublisherOptions.timeout). Messages confirmed by then stay published.

        If ``messages`` is an iterator, publishing may start before it is exhausted. If it raises, the exception
        propagates, and the earlier messages may have been published.
        """

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        """Publish like ``publish``, then ack the deliveries, atomically if the broker supports that.

        A replacement is published even if its delivery is already acked. The ``timeout`` is suspended while RabbitMQ
        blocks publishing because of a memory or disk alarm.
        """

    def is_empty(self, queue: str) -> bool:
        """Return True if ``queue`` is gone, or has no message that is ready or due. When in doubt, return False.

        No message is taken off the queue. Raises BrokerError or StateFolderError.
        """

    def close(self) -> None:
        """Close the connections."""


def publish_then_ack(
    publish: Callable[[Sequence[Outgoing], float | None], None],
    replacements: Sequence[Replacement],
    timeout: float | None,
) -> None:
    """Implement ``Publisher.replace`` for brokers that cannot publish and ack atomically. Raise like ``publish``."""
    try:
        publish([replacement.outgoing for replacement in replacements], timeout)
    except PublishError as exc:
        if exc.unpublished is not None:  # ack those that were published, so that they are not published twice
            unpublished = set(exc.unpublished)
            _ack(replacement for replacement in replacements if replacement.outgoing not in unpublished)
        raise
    _ack(replacements)


def _ack(replacements: Iterable[Replacement]) -> None:
    for replacement in replacements:
        replacement.delivery.ack()


@record
class PublisherOptions:
    """Options for a publisher. Durations are in seconds, and ``connections`` is the pool size.

    The last two apply only to the embedded broker.
    """

    timeout: float = 10.0
    connections: int = 4
    synchronous: str = "normal"
    file_group: str | None = None
