"""Revoked tasks, by id and by stamped header, and how workers share them through a store on the broker.

Rules:

* A revoke is *in force* in the workers that are running, and in those that start within ``revoke_expires``. It covers
  every message with its id or stamp there, as in Celery.
* In a worker that starts later it is *expired*, so that the id or stamp can be used again. It still covers the messages
  that are known to have existed before it expired, such as a task that was parked until next week.
* Celery forgets revoked stamps at a restart. So in a Celery project, those from before ``stamps_end_at`` cover only the
  messages that are known to be older than that.
* Releases up to 0.11.0 stored no times, neither with revokes nor with the tasks that they parked for an ETA. So a
  revoke that is inherited from them goes on covering any message that has an ETA.

A revoke is forgotten once there are 50,000 newer ones, which bounds memory. The ``unrevoke`` command undoes one, by a
later entry with the prefix UNDO.

A stamp is written as ``header=value``, as on Celery's command line.
"""

from __future__ import annotations

import logging
import math
import time
import zlib
from collections.abc import Callable, Iterable, Sequence

from greenworker.base.threads import QueueThread
from greenworker.broker.delivery import Delivery
from greenworker.broker.task_stores import RevokedTasks, RevokeStore
from greenworker.errors import BrokerError, StateFolderError
from greenworker.execution.outcome import Revoked
from greenworker.execution.state_table import StateTable
from greenworker.protocol.control_state import UNDO
from greenworker.protocol.lineage import PART_OF, ancestor_stamps, wholes_of
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.revoke_times import MARKER, RevokeTime, read_times, with_marker
from greenworker.protocol.stamps import stamps_of
from greenworker.protocol.waiting import exists_since

logger = logging.getLogger(__name__)

BATCH = 10_000  # revoke commands per write to the store
STORE_TIMEOUT = 5.0  # seconds; it usually takes 10 ms, and a worker must not delay consuming for longer


class Revocations:
    """The revoked ids and stamps. Thread-safe.

    ``by_id`` and ``by_stamp`` are read-only, and include expired revokes. While both are empty, callers can skip
    ``covers``.
    """

    def __init__(
        self,
        ids: StateTable | None = None,
        stamps: StateTable | None = None,
        *,
        expires: float = 0.0,
        now: Callable[[], float] = time.time,
    ) -> None:
        """``expires`` is ``[cluster] revoke_expires``."""
        self._ids = ids or StateTable("revoked")
        self._stamps = stamps or StateTable("revoked_stamps")
        # Revokes that were undone, which other nodes must not bring back. They are read from the broker at each start.
        self._undone_ids, self._undone_stamps = StateTable("unrevoked"), StateTable("unrevoked_stamps")
        # Ids that other nodes have reported. They are in force, but keep their times, or restarts would renew them.
        self._reported_ids = StateTable("reported")
        self._expires = expires or math.inf
        self._now = now
        self._in_force_since = now() - self._expires
        self.by_id = self._ids.entries  # the values are RevokeTimes, or lists of their fields
        self.by_stamp = self._stamps.entries
        self.stamps_end_at = 0.0  # a Unix time; worker/state_db writes it
        self.is_syncing = False  # other nodes may know more; consumer/mingle writes it, and ``hello`` reports it

    def inherit(self) -> None:
        """Give a time to the restored entries that have none. Call this once the tables are restored."""
        for table in (self._ids, self._stamps):
            table.remove(*(name for name in table.entries if name.startswith(MARKER)))
            untimed = [name for name, value in table.entries.items() if value is True]
            table.put(dict.fromkeys(untimed, RevokeTime(self._now(), is_inherited=True)))

    def revoke(self, ids: Iterable[str]) -> None:
        """Revoke the tasks with these ids, including their retries."""
        _apply(self._timed(ids), self._ids, self._undone_ids)

    def revoke_stamped(self, stamps: Iterable[str]) -> None:
        """Revoke the tasks that carry one of ``stamps`` (see protocol/stamps.py)."""
        _apply(self._timed(stamps), self._stamps, self._undone_stamps)

    def merge(self, ids: Iterable[str]) -> None:
        """Add revokes learned from another node, except those that were undone."""
        valid = [each for each in ids if not each.startswith((UNDO, MARKER)) and each not in self._undone_ids.entries]
        expired = [each for each in valid if each in self.by_id and not self.has(each)]
        self._reported_ids.put(dict.fromkeys(expired, True))
        self.revoke([each for each in valid if each not in self.by_id])

    def load(self, stored: RevokedTasks) -> None:
        """Apply what is stored on the broker."""
        inherited = RevokeTime(self._now(), is_inherited=True)
        for entries, revoked, undone in (
            (stored.ids, self._ids, self._undone_ids),
            (stored.stamps, self._stamps, self._undone_stamps),
        ):
            latest = {name.removeprefix(UNDO): (name, at) for name, at in read_times(entries, inherited)}
            _apply([(name, at) for name, at in latest.values() if _is_news(name, at, revoked)], revoked, undone)

    def has(self, task_id: str) -> bool:
        """Return whether a revoke of this id is in force."""
        found = self.by_id.get(task_id)
        return found is not None and (found[0] >= self._in_force_since or task_id in self._reported_ids.entries)

    def outcome_for(self, message: TaskMessage, delivery: Delivery) -> Revoked | None:
        """Return the outcome of a task that is revoked, or None."""
        may_have_job = PART_OF in message.headers or self.by_stamp  # this runs for every message
        if may_have_job and (with_job := self.covering_job(message, exists_since(delivery.envelope))):
            return Revoked("revoked", with_job=with_job)
        if self._covers_itself(message, delivery):
            return Revoked("revoked")
        return None

    def covers(self, message: TaskMessage, delivery: Delivery) -> bool:
        """Return whether the task of ``message`` is revoked."""
        return self.outcome_for(message, delivery) is not None

    def covering_job(self, message: TaskMessage, since: float) -> tuple[str, ...]:
        """Return the ids and stamps that revoke a task as a part or a descendant. ``since`` is as in ``covers_any``."""
        found = [each for each in wholes_of(message) if self.covers_any(each, (), since)]
        if self.by_stamp:
            found += [each for each in ancestor_stamps(message) if self.covers_any("", [each], since)]
        return tuple(found)

    def is_job_revoked(self, message: TaskMessage) -> bool:
        """Like ``covering_job``, for a step whose envelope is not at hand, or that is known only by its signature."""
        since = message.sent_at if isinstance(message.sent_at, int) else 0.0
        return bool(self.covering_job(message, since))

    def _covers_itself(self, message: TaskMessage, delivery: Delivery) -> bool:
        stamps = stamps_of(message) if message.stamps and self.by_stamp else ()
        if not stamps and message.id not in self.by_id:
            return False
        since = exists_since(delivery.envelope)
        revokes = self._find(message.id, stamps, since)
        if not revokes:
            return False
        if message.eta is not None and any(each.is_inherited for each in revokes):
            return True
        return self.covers_any(message.id, stamps, since)

    def covers_any(self, task_id: str, stamps: Iterable[str], since: float) -> bool:
        """Like ``covers``, for a task of which the id and the stamps are known, and a Unix time at which it existed."""
        latest = max((each.at for each in self._find(task_id, stamps, since)), default=None)
        if latest is None:
            return False
        if latest >= self._in_force_since or self.has(task_id):
            return True
        return since <= latest + max(0.0, self._expires - 1)  # a message's timestamp is rounded down to a second

    def listing(self) -> list[str]:
        """Return the ids whose revokes are in force, oldest first."""
        return [each for each in list(self.by_id) if self.has(each)]

    def recent(self) -> list[str]:
        """Return the ids that a node which starts now must adopt, oldest first."""
        since = self._now() - self._expires
        return [name for name, (at, _) in self.by_id.copy().items() if at >= since]

    def checksum(self) -> int:
        """Return a checksum of the ``recent`` ids, in any order, for comparing them with another node's."""
        return sum(zlib.crc32(each.encode(errors="replace")) for each in self.recent())

    def stamps(self) -> list[str]:
        """Return the revoked stamps, oldest first."""
        return list(self.by_stamp)

    def _timed(self, names: Iterable[str]) -> list[tuple[str, RevokeTime]]:
        now = RevokeTime(self._now())
        return [(name, now) for name in _latest(names)]

    def _find(self, task_id: str, stamps: Iterable[str], since: float) -> list[RevokeTime]:
        revokes = [RevokeTime(*each) for each in map(self.by_stamp.get, stamps) if each is not None]
        if since >= math.floor(self.stamps_end_at):  # a message's timestamp is rounded down to a second
            revokes = [each for each in revokes if each.at >= self.stamps_end_at]
        if (of_id := self.by_id.get(task_id)) is not None:
            revokes.append(RevokeTime(*of_id))
        return revokes


def _latest(entries: Iterable[str]) -> list[str]:
    """Return the last entry for each id or stamp: either its revoke, or the entry that undoes it."""
    return list({each.removeprefix(UNDO): each for each in entries}.values())


def _is_news(entry: str, revoked_at: RevokeTime, revoked: StateTable) -> bool:
    known = revoked.entries.get(entry)
    return known is None or known[0] < revoked_at.at


def _apply(entries: Sequence[tuple[str, RevokeTime]], revoked: StateTable, undone: StateTable) -> None:
    added = {name: at for name, at in entries if not name.startswith(UNDO)}
    removed = [name.removeprefix(UNDO) for name, _ in entries if name.startswith(UNDO)]
    undone.remove(*added)
    undone.put(dict.fromkeys(removed, True))
    revoked.remove(*removed)
    revoked.put(added)


def _missing_marker(entries: Sequence[str]) -> list[str]:
    """Return the marker to add if an earlier release has written the last revokes in a stored list."""
    last = next((each for each in reversed(entries) if not each.startswith(UNDO)), MARKER)
    return [] if last.startswith(MARKER) else [RevokeTime(time.time(), is_inherited=True).marker]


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
            return
        revocations.load(revokes)
        markers = RevokedTasks(_missing_marker(revokes.ids), _missing_marker(revokes.stamps))
        try:
            if markers.ids or markers.stamps:
                self._store.add(markers, STORE_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            logger.warning("Revokes from an earlier release will expire only after a later start: %s", exc)

    def publish(self, ids: Iterable[str], stamps: Iterable[str]) -> None:
        """Queue these revokes for writing to the store."""
        self._thread.put(RevokedTasks(list(ids), list(stamps)))
        self._thread.start()

    def finish(self) -> None:
        """Wait for queued writes, for at most STORE_TIMEOUT."""
        self._thread.stop(STORE_TIMEOUT)

    def _write(self, revokes: Sequence[RevokedTasks]) -> Sequence[RevokedTasks]:
        # A store need not keep the order of the names within one write.
        ids = _latest(each for command in revokes for each in command.ids)
        stamps = _latest(each for command in revokes for each in command.stamps)
        now = time.time()
        try:
            self._store.add(RevokedTasks(with_marker(ids, now), with_marker(stamps, now)), STORE_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            logger.warning("Workers that start later may still run %d revoked task(s): %s", len(ids), exc)
        return ()
