"""The index of the side queues on RabbitMQ, which cannot list its queues over AMQP. It is stored like the revokes."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from contextlib import closing

from greenworker.broker.amqp.admin import AmqpPurger
from greenworker.broker.amqp.task_stores import AmqpRevokes
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.limits.store import SideQueue
from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.purger import QueueUnavailableError
from greenworker.broker.task_stores import RevokedTasks

logger = logging.getLogger(__name__)

TOPIC = "side_queues"
TIMEOUT = 5.0


class AmqpSideQueueIndex:
    """Implements SideQueueIndex (broker/limits/store.py)."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        self._urls = urls
        self._connecting = connecting
        self._entries = AmqpRevokes(urls, connecting, TOPIC)

    def add(self, sides: Collection[SideQueue]) -> None:
        self._entries.add(RevokedTasks([side.entry for side in sides]), TIMEOUT)

    def read(self) -> list[SideQueue]:
        sides = []
        for entry in self._entries.read(TIMEOUT).ids:
            try:
                sides.append(SideQueue.of(entry, 0.0))
            except (ValueError, TypeError):
                logger.warning("Skipping an entry of greenworker.%s that names no side queue: %.100r", TOPIC, entry)
        return sides

    def sync(self, listed: Collection[SideQueue]) -> list[SideQueue]:
        indexed = set(self.read())
        deleted = self._find_deleted(indexed.union(listed)) if indexed or listed else set()
        unlisted = indexed.difference(listed)
        if outdated := unlisted & deleted:
            self._entries.read(TIMEOUT, remove={side.entry for side in outdated})
        if new := set(listed) - indexed - deleted:
            self.add(new)
        return list(unlisted - deleted)

    def _find_deleted(self, sides: Collection[SideQueue]) -> set[SideQueue]:
        """Return those that do not exist. To a policy with ``expires``, asking is a use of a classic queue."""
        deleted = set()
        with closing(AmqpPurger(self._urls, self._connecting, PublisherOptions())) as purger:
            for side in sides:
                try:
                    if purger.count([side.name]) == [None]:
                        deleted.add(side)
                except QueueUnavailableError:
                    continue  # it exists, and may have messages
        return deleted
