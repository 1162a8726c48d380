"""Publishing with the broker's confirmation: when ``publish`` returns, the messages are on their queues.

Any greenlet or thread may publish. Publishers have a few connections of their own, each used by one caller at a time:
the loop's connection stays free for consuming, and a thousand tasks that publish do not need a thousand sockets.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

from greenworker.base.records import record
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
from greenworker.errors import PublishError

logger = logging.getLogger(__name__)

CLOCKS_DIFFER = 1.0  # seconds, at most, between two machines
LATE = 2.0  # seconds by which a message may reach its queue later than its lock says
SEARCH_TIMEOUT = 2.0  # seconds for which a queue is searched for a task
PEEK_TIMEOUT = 5.0  # seconds for that with all before and after it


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


@record
class Sought:
    """A task that was put on ``queue`` at ``sent_at`` (Unix time), and is asked for since ``asked_at`` (monotonic)."""

    queue: QueueSpec
    task_id: str
    sent_at: float
    asked_at: float


#: Waits so many seconds for the sole right to look into a queue. The block is told whether it has come.
Turn = Callable[[float], AbstractContextManager[bool]]


class Peek(Protocol):
    def __call__(self, sought: Sought, turn: Turn, /) -> bool:
        """As ``Publisher.may_wait``, of a broker that shows messages only by handing them over.

        It does so for a moment, about PEEK_TIMEOUT at most, if that cannot cost any. Meanwhile nobody else sees or
        counts them.
        """


class Doubts:
    """Says once for each queue that it could not be searched for a task."""

    def __init__(self) -> None:
        self._told: set[str] = set()

    def tell(self, queue: str, reason: str) -> None:
        if queue not in self._told:
            self._told.add(queue)
            logger.warning(
                "A unique task counts as waiting in queue %s, although that cannot be checked: %s. If others have "
                "deleted it, equal calls are not sent all the same. Delete by `greenworker purge`, which tells senders",
                queue,
                reason,
            )


class Publisher(Protocol):
    """Publishes everything: new tasks, retries, dead letters, events."""

    can_park: bool  # whether the broker can hold a message back for Outgoing.delay seconds
    shows_messages: bool  # whether ``may_wait`` looks at them; otherwise it is False only while the queue is empty

    @property
    def peek(self) -> Peek | None:
        """None if nothing knows more than ``may_wait``."""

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

    def may_wait(self, queue: str, task_id: str, sent_at: float) -> bool:
        """Whether the message of a task that was put on ``queue`` at ``sent_at`` (Unix time) may still wait there.

        Only False is sure: then no message waits there, or only other ones. Raises BrokerError or StateFolderError.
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
