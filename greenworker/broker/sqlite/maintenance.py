"""Periodic maintenance of the queue file: renewing leases, keeping consumed queues alive, deleting what has expired.

There is no server, so every consumer does this, about once a second. Each job first checks with a cheap read whether it
has work, and then does a bounded amount of it in one write transaction.

A session is to the queue file what a connection is to RabbitMQ: a consumer's lease on the messages that it has claimed.
When the session ends, or is not renewed within ``lease_timeout``, they become ready again.

Leases use CLOCK_MONOTONIC, which all processes on the machine share and which does not jump with the wall clock. It
restarts at each boot, so a session also stores the boot id. But running processes can disagree about that id: in a
system container, a service with systemd's sandbox reads the host's, and a shell reads the container's. So a session
with another id is from an earlier boot only if it also has more time left than a lease lasts.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
import time
from collections.abc import Callable, Sequence

from greenworker.base.clock import boot_id
from greenworker.broker.sqlite.database import CHUNK, NO_CHECKPOINTS
from greenworker.broker.sqlite.store import QueueStore, Transaction
from greenworker.broker.sqlite.wakeup import WakeupNotifier, WakeupSocket
from greenworker.errors import BrokerError
from greenworker.settings.state_files import wakeup_directory

logger = logging.getLogger(__name__)

ALIVE_TIMEOUT = 0.5  # seconds that keep_alive waits for the write lock
MAINTENANCE_INTERVAL = 1.0  # seconds; also the longest delay that a lost wakeup causes
# The parameters are the monotonic time, the boot id, and the seconds that a lease lasts.
_DEAD_SESSIONS = "SELECT id FROM sessions WHERE lease_until < ?1 OR (boot <> ?2 AND lease_until > ?1 + ?3)"


class Maintenance:
    """A consumer's session, wakeup socket and periodic jobs. Only its loop may use it, except for ``keep_alive``."""

    def __init__(self, store: QueueStore, lease_timeout: float, redeclare: Callable[[Sequence[str]], None]) -> None:
        """Start a session. ``redeclare`` recreates consumed queues that were deleted.

        Raise OSError, StateFolderError or BrokerError if that fails.
        """
        directory = wakeup_directory(store.path)
        self._store = store
        self._lease_timeout = lease_timeout
        self._redeclare = redeclare
        # A short lease means that dead consumers should be detected quickly.
        self._interval = min(MAINTENANCE_INTERVAL, lease_timeout / 4)
        self._next_at = 0.0  # monotonic time at which ``run`` is next due
        self._alive_at = 0.0  # the same for ``keep_alive``
        self._consumed: Sequence[str] = ()
        self.wakeup = WakeupSocket(directory)
        try:
            self.notifier = WakeupNotifier(directory)
            self.session = SqliteSession(store, lease_timeout)
        except BaseException:
            self.close_sockets()
            raise

    def wake_others(self) -> None:
        """Wake every other consumer."""
        self.notifier.notify(exclude=self.wakeup.name)

    def cap_timeout(self, timeout: float) -> float:
        """Return ``timeout``, capped at the seconds until maintenance is due."""
        return max(0.0, min(timeout, self._next_at - time.monotonic()))

    def renew_if_due(self, tx: Transaction) -> None:
        """Renew the lease if that is due. Every transaction that claims messages must call this first.

        The process may have been stalled until its lease expired. No one else can end the session while we hold the
        write lock, so this transaction's claims then belong to a live session.
        """
        if self.session.renew_due and not self.session.renew(tx):
            logger.warning(
                "This consumer's lease expired: the process was stalled for longer than [broker] lease_timeout. "
                "Its unfinished tasks may run a second time, here or elsewhere."
            )

    def keep_alive(self) -> None:
        """Renew the lease and keep the queues from expiring, if that is due.

        A native thread calls this while a task blocks the loop, so it uses its own connection. After a failure, the
        next call tries again.
        """
        if time.monotonic() < self._alive_at:
            return
        self._alive_at = time.monotonic() + self._interval
        with (
            contextlib.suppress(sqlite3.Error),
            contextlib.closing(sqlite3.connect(self._store.path, timeout=ALIVE_TIMEOUT)) as connection,
            connection,
        ):
            connection.execute(NO_CHECKPOINTS)
            self.session.extend(connection)
            self._store.refresh_queues(connection, self._consumed)

    def run(self, consumed: Sequence[str]) -> None:
        """Run the jobs if they are due. ``consumed`` are the consumed queues. Raise BrokerError on failure."""
        self._consumed = consumed
        now = time.monotonic()
        if now < self._next_at:
            return
        self._next_at = now + self._interval
        if self._store.moved:
            raise BrokerError(f"embedded broker: {self._store.path} was moved or deleted while in use")
        if self.session.renew_due:
            with self._store.transaction() as tx:
                self.renew_if_due(tx)
        stale = self._store.needing_refresh(consumed)
        if stale:
            with self._store.transaction() as tx:
                deleted = self._store.refresh_queues(tx, stale)
            if deleted:
                logger.warning("Recreating consumed queues that were deleted: %s", ", ".join(deleted))
                self._redeclare(deleted)
        if has_dead_sessions(self._store, self._lease_timeout):
            self._release_dead()
        if self._store.has_expired():
            self._store.expire()
            self._next_at = 0.0  # there may be another chunk

    def release(self, session: int) -> None:
        """End the session of a dead process. The next ``run`` requeues its messages."""
        if session != self.session.id:  # ids are reused if the file was deleted
            with self._store.transaction() as tx:
                tx.execute("UPDATE sessions SET lease_until = 0 WHERE id = ?", (session,))
            self._next_at = 0.0

    def _release_dead(self) -> None:
        with self._store.transaction() as tx:
            released = release_dead_sessions(tx, self._lease_timeout)
        self._next_at = 0.0  # there may be another chunk
        if released:
            logger.warning("Requeued %d message(s) of a dead consumer", released)
            self.wake_others()

    def close(self) -> None:
        """End the session, which requeues its messages, and remove the wakeup socket."""
        try:
            if self.session.end():
                self.wake_others()
        finally:
            self.close_sockets()

    def close_sockets(self) -> None:
        """Remove the wakeup socket, and leave the session to expire. Idempotent."""
        self.wakeup.close()
        if hasattr(self, "notifier"):
            self.notifier.close()


class SqliteSession:
    """One consumer's lease. Used only by its loop, except ``extend``."""

    def __init__(self, store: QueueStore, lease_timeout: float) -> None:
        """Begin a session whose lease lasts ``lease_timeout`` seconds from each renewal."""
        self._store = store
        self._lease_timeout = lease_timeout
        with store.transaction() as tx:
            self.id = self._insert(tx)
        self.renew_at = self._next_renewal()

    @property
    def renew_due(self) -> bool:
        """Whether a third of the lease has passed."""
        return time.monotonic() >= self.renew_at

    def renew(self, tx: Transaction) -> bool:
        """Renew the lease and return True. If it has expired and was released, begin a new session and return False."""
        renewed = self.extend(tx)
        self.renew_at = self._next_renewal()
        if renewed:
            return True
        self.id = self._insert(tx)
        return False

    def extend(self, tx: Transaction) -> bool:
        """Extend the lease, and return False if it has expired and was released. Thread-safe."""
        lease_until = time.monotonic() + self._lease_timeout
        query = "UPDATE sessions SET lease_until = ? WHERE id = ? AND lease_until > 0"
        return tx.execute(query, (lease_until, self.id)).rowcount > 0

    def end(self) -> int:
        """End the session, requeue its messages, and return their number."""
        released = 0
        while True:
            with self._store.transaction() as tx:
                chunk = _release(tx, self.id)
                if not chunk:
                    tx.execute("DELETE FROM sessions WHERE id = ?", (self.id,))
                    return released
            released += chunk

    def _insert(self, tx: Transaction) -> int:
        lease_until = time.monotonic() + self._lease_timeout
        row = tx.execute("INSERT INTO sessions (boot, lease_until) VALUES (?, ?)", (boot_id(), lease_until))
        assert row.lastrowid is not None
        return row.lastrowid

    def _next_renewal(self) -> float:
        return time.monotonic() + self._lease_timeout / 3


def has_dead_sessions(store: QueueStore, lease_timeout: float) -> bool:
    """Return whether ``release_dead_sessions`` has work. This is one cheap read."""
    return bool(store.read(f"{_DEAD_SESSIONS} LIMIT 1", (time.monotonic(), boot_id(), lease_timeout)))


def release_dead_sessions(tx: Transaction, lease_timeout: float) -> int:
    """Requeue about CHUNK messages of dead consumers, and return their number."""
    dead = tx.execute(_DEAD_SESSIONS, (time.monotonic(), boot_id(), lease_timeout)).fetchall()
    released = 0
    for (session,) in dead:
        # End the lease for good before releasing some of its messages: its process may only have been suspended, and
        # must not renew the lease halfway through.
        tx.execute("UPDATE sessions SET lease_until = 0 WHERE id = ?", (session,))
        chunk = _release(tx, session)
        released += chunk
        if not chunk:
            tx.execute("DELETE FROM sessions WHERE id = ?", (session,))
        if released >= CHUNK:
            break
    return released


def _release(tx: Transaction, session: int) -> int:
    return tx.execute(
        "UPDATE messages SET owner = NULL WHERE id IN (SELECT id FROM messages WHERE owner = ? LIMIT ?)",
        (session, CHUNK),
    ).rowcount
