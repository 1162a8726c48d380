"""Publishing with the broker's confirmation: when ``publish`` returns, the messages are on their queues.

Any greenlet or thread may publish. Publishers have a few connections of their own, each used by one caller at a time:
the loop's connection stays free for consuming, and a thousand tasks that publish do not need a thousand sockets.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from greenworker.base.records import record
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
from greenworker.errors import PublishError


@dataclass(slots=True, eq=False)
class Outgoing:
    """A message and where to publish it. Compared by identity, since PublishError lists those that were not published.
    Nobody changes one, as with an Envelope.

    If ``queue`` is given, it is declared before the first message to it. If ``exchange_type`` is given, the exchange
    is. (On Redis, "fanout" makes it a broadcast: only those who listen at that moment receive it.) ``instead`` makes
    the message that the replacer publishes if the broker will never take this one.
    """

    envelope: Envelope
    routing_key: str
    exchange: str = ""
    queue: QueueSpec | None = None
    delay: float = 0.0  # seconds that the broker holds it back from its queue; only if Publisher.can_park
    mandatory: bool = True  # whether it is an error if no queue takes it; else nobody needs to be there
    exchange_type: str = ""
    instead: Callable[[], Outgoing] | None = None

    def later(self, seconds: float) -> Outgoing:
        """The same message to be published ``seconds`` from now: its delay is shorter by as much, so that it still
        reaches its queue at the same time.
        """
        return dataclasses.replace(self, delay=max(0.0, self.delay - seconds)) if self.delay else self


@record
class Replacement:
    """A message to publish in place of a delivery: a retry, a dead letter, a task that the broker keeps until its ETA.

    ``moves``: it is the delivery's own message, unchanged, that goes to another queue or is to come again later.
    """

    delivery: Delivery
    outgoing: Outgoing
    moves: bool = False


class Publisher(Protocol):
    """Publishes everything: new tasks, retries, dead letters, events."""

    can_park: bool  # whether the broker can hold a message back for Outgoing.delay seconds

    @property
    def blocked(self) -> str | None:
        """Why the broker takes no messages at the moment (an alarm of RabbitMQ, a full or read-only Redis), or None."""

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        """Publish all and wait until the broker has confirmed each.

        Raises PublishError if the broker is unavailable or silent for ``timeout`` seconds (None: the timeout of
        PublisherOptions). Messages that were confirmed by then stay published.

        If ``messages`` is an iterator, the first may be published while the last are being made. When it raises an
        error, so does this; messages before that one may be published then.
        """

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        """Publish as ``publish`` does, then ack the deliveries. Brokers that can do both in one atomic step do so.

        If a delivery is acked already, its message is published all the same. While RabbitMQ takes no messages because
        it is short of memory or disk, the ``timeout`` is suspended.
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
    """``Publisher.replace`` for brokers that cannot publish and ack in one step. Raises what ``publish`` raises."""
    try:
        publish([replacement.outgoing for replacement in replacements], timeout)
    except PublishError as exc:
        if exc.unpublished is not None:  # the others are published: ack them, so that they are not published twice
            unpublished = set(exc.unpublished)
            _ack(replacement for replacement in replacements if replacement.outgoing not in unpublished)
        raise
    _ack(replacements)


def _ack(replacements: Iterable[Replacement]) -> None:
    for replacement in replacements:
        replacement.delivery.ack()


@record
class PublisherOptions:
    """Settings of a publisher. Times in seconds; ``connections``: how many there may be.

    The last three are only for the file of the embedded broker.
    """

    timeout: float = 10.0
    connections: int = 4
    synchronous: str = "normal"
    file_group: str | None = None
    lease_timeout: float = 60.0
