"""The interface of the store of failed tasks, and its bounds. protocol/failed_tasks.py has the format.

Rules:

* The store never endangers the broker. When it is full, the oldest tasks are deleted.
* Tasks expire without the help of a worker that knows about them, so a rollback leaves nothing behind.
* It is apart from the queues and their dead letters: nothing that counts or purges those sees it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import field
from typing import Protocol

from greenworker.base.records import record
from greenworker.broker.dead_letters import DeadQueue

MAX_TASKS, MAX_BYTES = 10_000, 32_000_000  # in all; on RabbitMQ, per queue


@record
class StoredFailure:
    """An encoded failed task, to be kept for ``lifetime`` seconds. ``id`` is unique, unlike the task's."""

    value: bytes
    lifetime: float
    id: str = field(default_factory=lambda: os.urandom(8).hex())

    @property
    def milliseconds(self) -> int:
        """The lifetime in the unit of RabbitMQ and Redis."""
        return int(self.lifetime * 1_000)


class FailedStore(Protocol):
    """The failed tasks on one broker. Not thread-safe. Methods may raise BrokerError or StateFolderError."""

    def add(self, queue: str, failures: Sequence[StoredFailure]) -> None:
        """Store tasks of ``queue``, connecting if necessary. Raise RefusedError if trying again will not help."""

    def open(self, queues: Sequence[str]) -> Iterator[DeadQueue]:
        """Yield the lists that hold the failed tasks of ``queues``, for the caller to close.

        The body of each of their messages is a StoredFailure's ``value``.
        """

    def close(self) -> None:
        """Close the connection of ``add``, which reopens it."""
