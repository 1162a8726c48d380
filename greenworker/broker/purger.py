"""The interface for purging queues and reaching their delayed messages, and its implementation for kombu."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Protocol

from greenworker.broker.connection import channel_errors, queue_depth
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError


class Purger(Protocol):
    """Purges any number of queues over one connection. Not thread-safe. Raises BrokerError or StateFolderError."""

    def count(self, queues: Sequence[str]) -> list[int | None]:
        """Return the number of ready messages in each queue, or None for a queue that does not exist."""

    def purge(self, queues: Sequence[str]) -> list[int]:
        """Delete the ready messages, and return how many each queue had."""

    def purge_delayed(self, queues: Sequence[QueueSpec]) -> Counter[str]:
        """Delete the delayed messages that the broker holds for these queues, and return the count per queue."""

    def count_delayed(self) -> int:
        """Return the number of delayed messages that the broker holds, for all queues together."""

    def close(self) -> None:
        """Disconnect."""


class KombuPurger:
    """A Purger on an open kombu connection. These brokers hold no delayed messages."""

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

    def purge_delayed(self, queues: Sequence[QueueSpec]) -> Counter[str]:
        return Counter()

    def count_delayed(self) -> int:
        return 0

    def close(self) -> None:
        self._connection.release()
