"""Revoked tasks, by id and by stamped header, and how workers share them through a store on the broker.

Celery's revokes expire after three hours. These do not expire: the task may have an ETA next week, or wait in a queue
that has no consumer today. A revoke is forgotten once there are 50,000 newer ones, which also bounds memory.
The ``unrevoke`` command undoes one, by a later entry with the prefix UNDO.

A stamp is written as ``header=value``, as on Celery's command line.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterable, Sequence

from greenworker.base.threads import QueueThread
from greenworker.broker.task_stores import RevokedTasks, RevokeStore
from greenworker.errors import BrokerError, StateFolderError
from greenworker.execution.state_table import StateTable
from greenworker.protocol.control_state import UNDO
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.stamps import stamps_of

logger = logging.getLogger(__name__)

BATCH = 10_000  # revoke commands per write to the store
STORE_TIMEOUT = 5.0  # seconds; it usually takes 10 ms, and a worker must not delay consuming for longer


class Revocations:
    """The revoked ids and stamps. Thread-safe.

    ``by_id`` and ``by_stamp`` are read-only. While both are empty, callers can skip ``covers``.
    """

    def __init__(self, ids: StateTable | None = None, stamps: StateTable | None = None) -> None:
        self._ids = ids or StateTable("revoked")
        self._stamps = stamps or StateTable("revoked_stamps")
        # Revokes that were undone, which other nodes must not bring back. They are read from the broker at each start.
        self._undone_ids, self._undone_stamps = StateTable("unrevoked"), StateTable("unrevoked_stamps")
        self.by_id = self._ids.entries
        self.by_stamp = self._stamps.entries
        self.is_syncing = False  # other nodes may know more; consumer/mingle writes it, and ``hello`` reports it

    def revoke(self, ids: Iterable[str]) -> None:
        """Revoke the tasks with these ids, including their retries."""
        _apply(ids, self._ids, self._undone_ids)

    def revoke_stamped(self, stamps: Iterable[str]) -> None:
        """Revoke the tasks that carry one of ``stamps`` (see protocol/stamps.py)."""
        _apply(stamps, self._stamps, self._undone_stamps)

    def merge(self, ids: Iterable[str]) -> None:
        """Add revokes learned from another node, except those that were undone."""
        new = [each for each in ids if each not in self.by_id and each not in self._undone_ids.entries]
        self.revoke([each for each in new if not each.startswith(UNDO)])

    def load(self, stored: RevokedTasks) -> None:
        """Apply what is stored on the broker."""
        self.revoke([each for each in _latest(stored.ids) if each not in self.by_id])
        self.revoke_stamped([each for each in _latest(stored.stamps) if each not in self.by_stamp])

    def covers(self, message: TaskMessage) -> bool:
        """Return whether the task of ``message`` is revoked."""
        if message.id in self.by_id:
            return True
        return bool(message.stamps and self.by_stamp) and any(stamp in self.by_stamp for stamp in stamps_of(message))

    def covers_any(self, task_id: str, stamps: Iterable[str]) -> bool:
        """Like ``covers``, for a task of which only the id and the stamps are known."""
        return task_id in self.by_id or any(stamp in self.by_stamp for stamp in stamps)

    def listing(self) -> list[str]:
        """Return the revoked ids, oldest first."""
        return list(self.by_id)

    def checksum(self) -> int:
        """Return a checksum of the revoked ids, in any order, for comparing them with another node's."""
        return sum(zlib.crc32(each.encode(errors="replace")) for each in self.listing())

    def stamps(self) -> list[str]:
        """Return the revoked stamps, oldest first."""
        return list(self.by_stamp)


def _latest(entries: Iterable[str]) -> list[str]:
    """Return the last entry for each id or stamp: either its revoke, or the entry that undoes it."""
    return list({each.removeprefix(UNDO): each for each in entries}.values())


def _apply(entries: Iterable[str], revoked: StateTable, undone: StateTable) -> None:
    latest = _latest(entries)
    added = [each for each in latest if not each.startswith(UNDO)]
    removed = [each.removeprefix(UNDO) for each in latest if each.startswith(UNDO)]
    undone.remove(*added)
    undone.put(dict.fromkeys(removed, True))
    revoked.remove(*removed)
    revoked.put(dict.fromkeys(added, True))


class SharedRevokes:
    """Synchronizes revokes with the store on the broker. Thread-safe.

    Before it consumes its first task, a node reads the revokes issued while it was offline. It also writes the revokes
    that it receives, because Celery's clients only broadcast them and do not know about the store.

    Writes are batched in the background: a client may revoke a thousand tasks one by one while other clients wait for
    replies from this node.
    """

    def __init__(self, store: RevokeStore) -> None:
        self._store = store
        self._thread = QueueThread("revokes", self._write, max_batch=BATCH, persistent=False)

    def load_into(self, revocations: Revocations) -> None:
        """Merge the store's contents into ``revocations``."""
        try:
            revokes = self._store.read(STORE_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            logger.warning("Tasks revoked while this worker was offline may still run: %s", exc)
        else:
            revocations.load(revokes)

    def publish(self, ids: Iterable[str], stamps: Iterable[str]) -> None:
        """Queue these revokes for writing to the store."""
        self._thread.put(RevokedTasks(list(ids), list(stamps)))
        self._thread.start()

    def finish(self) -> None:
        """Wait for queued writes, for at most STORE_TIMEOUT."""
        self._thread.stop(STORE_TIMEOUT)

    def _write(self, revokes: Sequence[RevokedTasks]) -> Sequence[RevokedTasks]:
        batch = RevokedTasks(  # a store need not keep the order within one write
            _latest(each for command in revokes for each in command.ids),
            _latest(each for command in revokes for each in command.stamps),
        )
        try:
            self._store.add(batch, STORE_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            logger.warning("Workers that start later may still run %d revoked task(s): %s", len(batch.ids), exc)
        return ()
