"""Which tasks are revoked, by id and by stamped header, and how workers share that through a store on the broker.

Unlike Celery's, which ends after three hours, a revoke does not end with time: the task may have an ETA next week, or
wait in a queue that nobody serves today. It is forgotten when there are 50,000 newer ones, which also limits the
memory.

A stamp is written as ``header=value``, as on Celery's command line.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from greenworker.base.threads import QueueThread
from greenworker.broker.task_stores import RevokedTasks, RevokeStore
from greenworker.errors import BrokerError, StateFolderError
from greenworker.execution.state_table import StateTable
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.stamps import stamps_of

logger = logging.getLogger(__name__)

BATCH = 10_000  # remote commands whose revokes are written together
STORE_TIMEOUT = 5.0  # seconds; usually it takes 10 ms, and a worker must not wait longer before it takes tasks


class Revocations:
    """The revoked ids and stamps. Any greenlet or thread may use it.

    ``by_id`` and ``by_stamp`` are for reading: while both are empty, ``covers`` need not be asked.
    """

    def __init__(self, ids: StateTable | None = None, stamps: StateTable | None = None) -> None:
        self._ids = ids or StateTable("revoked")
        self._stamps = stamps or StateTable("revoked_stamps")
        self.by_id = self._ids.entries
        self.by_stamp = self._stamps.entries

    def revoke(self, ids: Iterable[str]) -> None:
        """Keep the tasks with these ids, and their retries, from running."""
        self._ids.put(dict.fromkeys(ids, True))

    def revoke_stamped(self, stamps: Iterable[str]) -> None:
        """The same for tasks that carry one of ``stamps`` (protocol/stamps)."""
        self._stamps.put(dict.fromkeys(stamps, True))

    def merge(self, ids: Iterable[str], stamps: Iterable[str] = ()) -> None:
        """Add what another node or the broker knows to be revoked."""
        self.revoke([task_id for task_id in ids if task_id not in self.by_id])
        self.revoke_stamped([stamp for stamp in stamps if stamp not in self.by_stamp])

    def covers(self, message: TaskMessage) -> bool:
        """Whether the task of ``message`` is revoked."""
        if message.id in self.by_id:
            return True
        return bool(message.stamps and self.by_stamp) and any(stamp in self.by_stamp for stamp in stamps_of(message))

    def listing(self) -> list[str]:
        """The revoked ids, the oldest first."""
        return list(self.by_id)

    def stamps(self) -> list[str]:
        """The revoked stamps, the oldest first."""
        return list(self.by_stamp)


class SharedRevokes:
    """Exchanges revoked tasks with the store on the broker. Any greenlet or thread may use it.

    Before it takes the first task, a node reads what was revoked while it was away. It adds to the store what it is
    told itself, since Celery's clients only broadcast a revoke and know nothing of the store.

    Writing is done in the background, many revokes at a time: a client may revoke a thousand tasks one by one, while
    others wait for answers from this node.
    """

    def __init__(self, store: RevokeStore) -> None:
        self._store = store
        self._thread = QueueThread("revokes", self._tell, most=BATCH, stays=False)

    def learn(self, revocations: Revocations) -> None:
        """Add what the store has to ``revocations``."""
        try:
            revokes = self._store.read(STORE_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            logger.warning("Tasks that were revoked while this worker was away may run: %s", exc)
        else:
            revocations.merge(revokes.ids, revokes.stamps)

    def tell(self, ids: Iterable[str], stamps: Iterable[str]) -> None:
        """Add these to the store, soon."""
        self._thread.put(RevokedTasks(list(ids), list(stamps)))
        self._thread.start()

    def finish(self) -> None:
        """Wait until everything is written, for a few seconds at most."""
        self._thread.stop(STORE_TIMEOUT)

    def _tell(self, revokes: Sequence[RevokedTasks]) -> Sequence[RevokedTasks]:
        together = RevokedTasks(
            [each for command in revokes for each in command.ids],
            [each for command in revokes for each in command.stamps],
        )
        try:
            self._store.add(together, STORE_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            logger.warning("Workers that start later may run %d tasks revoked now: %s", len(together.ids), exc)
        return ()
