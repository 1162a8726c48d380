"""The interface for purging queues and reaching their delayed messages, and its implementation for kombu."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

from greenworker.broker.connection import channel_errors, queue_depth
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.errors import BrokerError, UsageError

type Matches = Callable[[Envelope], bool]  # selects messages to delete. If it raises, the others are unharmed


class QueueUnavailableError(BrokerError):
    """A queue exists, but the node that holds it is down. The connection still works."""


class Purger(Protocol):
    """Purges any number of queues over one connection. Not thread-safe. Raises BrokerError or StateFolderError."""

    republishes: bool  # whether ``purge_matching`` publishes the other messages again, which may change their order

    def count(self, queues: Sequence[str]) -> list[int | None]:
        """Return the number of ready messages in each queue, or None for a queue that does not exist."""

    def purge(self, queues: Sequence[str]) -> list[int]:
        """Delete the ready messages, and return how many each queue had."""

    def purge_matching(self, queue: str, matches: Matches) -> int:
        """Delete the ready messages that match, and return their number."""

    def move(self, side: str, origin: QueueSpec) -> Iterator[int]:
        """Move the ready messages of a side queue to the end of their own queue, and yield the size of each batch.

        Any number of clients may do this at once.
        """

    def purge_delayed(self, queues: Sequence[QueueSpec], matches: Matches | None = None) -> Counter[str]:
        """Delete the delayed messages that the broker holds for these queues, and return the count per queue."""

    def count_delayed(self) -> int:
        """Return the number of delayed messages that the broker holds, for all queues together."""

    def close(self) -> None:
        """Disconnect."""


class KombuPurger:
    """A Purger on an open kombu connection. These brokers hold no delayed messages."""

    republishes = False

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def count(self, queues: Sequence[str]) -> list[int | None]:
        return [queue_depth(self._connection, queue) for queue in queues]

    def purge(self, queues: Sequence[str]) -> list[int]:
        return [self._purge(queue) for queue in queues]

    def _purge(self, queue: str) -> int:
        try:
            with self._connection.channel() as channel:
                return int(channel.queue_purge(queue) or 0)
        except channel_errors(self._connection) as exc:
            raise BrokerError(f"queue {queue!r}: {exc}") from exc

    def purge_matching(self, queue: str, matches: Matches) -> int:
        raise UsageError("single tasks can only be purged from RabbitMQ, Redis, PostgreSQL or the embedded broker")

    def move(self, side: str, origin: QueueSpec) -> Iterator[int]:
        raise UsageError("tasks can only be paused on RabbitMQ, Redis, PostgreSQL or the embedded broker")

    def purge_delayed(self, queues: Sequence[QueueSpec], matches: Matches | None = None) -> Counter[str]:
        return Counter()

    def count_delayed(self) -> int:
        return 0

    def close(self) -> None:
        self._connection.release()
