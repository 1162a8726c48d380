"""What each consumer does about once a second: renew its lease, keep its queues from expiring, clear up the queue file.

No server does this, so all consumers do. Each job first checks with a cheap read whether there is something to do. If
so, it does a bounded part of it in one write transaction.

A session is to the queue file what a connection is to RabbitMQ: a consumer's lease on the messages that it took. While
it lives, these are its own. When it ends, or is not renewed within ``lease_timeout``, they are ready again.

Leases count on CLOCK_MONOTONIC, which all processes of the machine share, and which does not jump when the wall clock
is corrected. It starts anew at each boot, so a session also stores the id of the boot.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from greenworker.base.clock import boot_id
from greenworker.broker.sqlite.database import NO_CHECKPOINTS
from greenworker.broker.sqlite.store import CHUNK, QueueStore, Transaction
from greenworker.broker.sqlite.wakeup import Bell, Ringer
from greenworker.errors import BrokerError
from greenworker.settings.state_files import wake_folder

logger = logging.getLogger(__name__)

ALIVE_TIMEOUT = 0.5  # seconds that keep_alive waits for the file's lock
UPKEEP_INTERVAL = 1.0  # seconds. A consumer whose ring was lost finds its messages after this time


class Upkeep:
    """A consumer's session, bell and share of the upkeep. Used by its loop alone, except for ``keep_alive``."""

    def __init__(
        self, store: QueueStore, lease_timeout: float, redeclare: Callable[[Transaction, Sequence[str]], None]
    ) -> None:
        """``redeclare`` declares consumed queues again that were deleted.

        Raises OSError, StateFolderError or BrokerError.
        """
        folder: Path = wake_folder(store.path)
        self._store = store
        self._redeclare = redeclare
        self._interval = min(UPKEEP_INTERVAL, lease_timeout / 4)  # short leases also mean to notice dead consumers soon
        self._next_at = 0.0  # monotonic time of the next ``run`` that does something
        self._alive_at = 0.0  # the same for ``keep_alive``
        self._consumed: Sequence[str] = ()
        self.bell = Bell(folder)
        try:
            self.ringer = Ringer(folder)
            self.session = Session(store, lease_timeout)
        except BaseException:
            self.close_bells()
            raise

    def ring(self) -> None:
        """Wake every other consumer."""
        self.ringer.ring(but=self.bell.name)

    def wait_limit(self, wanted: float) -> float:
        """How many seconds the loop may wait: ``wanted``, but only until the next upkeep is due."""
        return max(0.0, min(wanted, self._next_at - time.monotonic()))

    def keep_lease(self, tx: Transaction) -> None:
        """Renew the lease if it is due. Every transaction that claims messages must call this first.

        The process may have stood still until its lease ran out. While we have the file's lock, nobody else can end the
        session, so what is claimed in this transaction is claimed for a session that lives.
        """
        if self.session.renew_due and not self.session.renew(tx):
            logger.warning(
                "The lease on this consumer's messages ran out: the process stood still for longer than [broker] "
                "lease_timeout. What it has not finished may run a second time, here or elsewhere."
            )

    def keep_alive(self) -> None:
        """Renew the lease and keep the queues from expiring, if it is due.

        Called by a native thread while a task blocks the loop. It uses a connection of its own. What fails is tried
        again at the next call.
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
            self.session.prolong(connection)
            self._store.keep_queues(connection, self._consumed)

    def run(self, consumed: Sequence[str]) -> None:
        """Do the upkeep if it is due. ``consumed``: the names of the consumed queues. Raises BrokerError."""
        self._consumed = consumed
        now = time.monotonic()
        if now < self._next_at:
            return
        self._next_at = now + self._interval
        if self._store.moved:
            raise BrokerError(f"embedded broker: {self._store.path} was moved away or deleted while it was in use")
        if self.session.renew_due:
            with self._store.transaction() as tx:
                self.keep_lease(tx)
        neglected = self._store.neglected(consumed)
        if neglected:
            with self._store.transaction() as tx:
                gone = self._store.keep_queues(tx, neglected)
                if gone:
                    logger.warning("Consumed queues are gone from the file, making them again: %s", ", ".join(gone))
                    self._redeclare(tx, gone)
        if has_dead_sessions(self._store):
            self._release_dead()
        if self._store.has_expired():
            self._store.expire()
            self._next_at = 0.0  # there may be another chunk

    def release(self, session: int) -> None:
        """End the session of a dead process. The next ``run`` makes its messages ready again."""
        if session != self.session.id:  # ids are used again if the file was deleted
            with self._store.transaction() as tx:
                tx.execute("UPDATE sessions SET lease_until = 0 WHERE id = ?", (session,))
            self._next_at = 0.0

    def _release_dead(self) -> None:
        with self._store.transaction() as tx:
            released = release_dead_sessions(tx)
        self._next_at = 0.0  # there may be another chunk
        if released:
            logger.warning("%d messages of a consumer that died are ready again", released)
            self.ring()

    def close(self) -> None:
        """End the session, which requeues its messages, and remove the bell."""
        try:
            if self.session.end():
                self.ring()
        finally:
            self.close_bells()

    def close_bells(self) -> None:
        """Remove the bell, and leave the session until its lease runs out. Harmless twice."""
        self.bell.close()
        if hasattr(self, "ringer"):
            self.ringer.close()


class Session:
    """One consumer's lease. Used by its loop alone, except for ``prolong``."""

    def __init__(
        self, store: QueueStore, lease_timeout: float, monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        """Begin a session whose lease lasts ``lease_timeout`` seconds from each renewal."""
        self._store = store
        self._lease_timeout = lease_timeout
        self._monotonic = monotonic
        with store.transaction() as tx:
            self.id = self._insert(tx)
        self.renew_at = self._next_renewal()

    @property
    def renew_due(self) -> bool:
        """Whether a third of the lease is over."""
        return self._monotonic() >= self.renew_at

    def renew(self, tx: Transaction) -> bool:
        """Renew the lease. If it had run out and was taken from us, begin a new session, and return False."""
        renewed = self.prolong(tx)
        self.renew_at = self._next_renewal()
        if renewed:
            return True
        self.id = self._insert(tx)
        return False

    def prolong(self, tx: Transaction) -> bool:
        """Renew the lease. Any thread may call it. Returns False if the lease had run out and was taken from us."""
        lease_until = self._monotonic() + self._lease_timeout
        query = "UPDATE sessions SET lease_until = ? WHERE id = ? AND lease_until > 0"
        return tx.execute(query, (lease_until, self.id)).rowcount > 0

    def end(self) -> int:
        """End the session. Its messages are ready again; returns how many there were."""
        released = 0
        while True:
            with self._store.transaction() as tx:
                chunk = _release(tx, self.id)
                if not chunk:
                    tx.execute("DELETE FROM sessions WHERE id = ?", (self.id,))
                    return released
            released += chunk

    def _insert(self, tx: Transaction) -> int:
        lease_until = self._monotonic() + self._lease_timeout
        row = tx.execute("INSERT INTO sessions (boot, lease_until) VALUES (?, ?)", (boot_id(), lease_until))
        assert row.lastrowid is not None
        return row.lastrowid

    def _next_renewal(self) -> float:
        return self._monotonic() + self._lease_timeout / 3


def has_dead_sessions(store: QueueStore, monotonic: Callable[[], float] = time.monotonic) -> bool:
    """Whether ``release_dead_sessions`` has something to do. This is one cheap read."""
    return bool(
        store.read("SELECT 1 FROM sessions WHERE boot <> ? OR lease_until < ? LIMIT 1", (boot_id(), monotonic()))
    )


def release_dead_sessions(tx: Transaction, monotonic: Callable[[], float] = time.monotonic) -> int:
    """Make messages of dead consumers ready again, about CHUNK at a time; returns how many there were."""
    dead = tx.execute("SELECT id FROM sessions WHERE boot <> ? OR lease_until < ?", (boot_id(), monotonic())).fetchall()
    released = 0
    for (session,) in dead:
        # End the lease for good before releasing a part of its messages: its process may only have been stopped for a
        # while, and must not renew the lease now.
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
