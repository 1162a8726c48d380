"""Keeps failed tasks in the queue file, as expiring messages of queues that are never declared.

They need no table of their own, and are deleted like other messages when they expire. A row's ``priority``
holds its size: that column is in an index, so adding up the sizes reads no body.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from greenworker.broker.failed_tasks import MAX_BYTES, MAX_TASKS, StoredFailure
from greenworker.broker.sql.admin import SqlDeadQueue
from greenworker.broker.sqlite.queues import SqliteQueues
from greenworker.broker.sqlite.store import READY, MessageRow, QueueStore, Transaction

PREFIX = "greenworker.failed."
_HEAD = '{"properties":{}}'
_KEPT = f"messages INDEXED BY messages_ready WHERE queue > '{PREFIX}' AND queue < 'greenworker.failed/' AND {READY}"


class SqliteFailedStore:
    """Implements broker/failed_tasks.FailedStore for a queue file, which must exist."""

    def __init__(self, path: Path, synchronous: str) -> None:
        self._path = path
        self._synchronous = synchronous
        self._store: QueueStore | None = None

    def add(self, queue: str, failures: Sequence[StoredFailure]) -> None:
        if self._store is None or self._store.moved:
            self.close()
            self._store = QueueStore(self._path, synchronous=self._synchronous)
        rows = [MessageRow(PREFIX + queue, len(each.value), _HEAD, each.value, 0.0, each.lifetime) for each in failures]
        with self._store.transaction() as tx:
            self._store.put(tx, rows)
            _delete_oldest(tx)

    def open(self, queues: Sequence[str]) -> Iterator[SqlDeadQueue]:
        return (SqlDeadQueue(SqliteQueues(self._path), PREFIX + queue) for queue in queues)

    def close(self) -> None:
        store, self._store = self._store, None
        if store is not None:
            store.close()


def _delete_oldest(tx: Transaction) -> None:
    """Delete the tasks that exceed the bounds."""
    count, size = tx.execute(f"SELECT count(*), total(priority) FROM {_KEPT}").fetchone()
    while count > MAX_TASKS or size > MAX_BYTES:
        for row, row_size in tx.execute(f"SELECT id, priority FROM {_KEPT} ORDER BY id LIMIT 200").fetchall():
            if count > MAX_TASKS or size > MAX_BYTES:
                tx.execute("DELETE FROM messages WHERE id = ?", (row,))
                count, size = count - 1, size - row_size
