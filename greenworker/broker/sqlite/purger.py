"""Purging of the embedded broker's queues."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.sqlite.store import QueueStore, StoreOptions


class SqlitePurger:
    """Implements broker/purger.Purger for the embedded broker."""

    def __init__(self, path: Path) -> None:
        self._store = QueueStore(path, StoreOptions())

    def count(self, queues: Sequence[str]) -> list[int | None]:
        return [self._store.size(queue) if self._store.has_queue(queue) else None for queue in queues]

    def purge(self, queues: Sequence[str]) -> list[int]:
        return [self._store.purge_ready(queue) for queue in queues]

    def purge_delayed(self, queues: Sequence[QueueSpec]) -> Counter[str]:
        return Counter({queue.name: deleted for queue in queues if (deleted := self._store.purge_parked(queue.name))})

    def close(self) -> None:
        self._store.close()
