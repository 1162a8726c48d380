"""Beat's lease and progress in the queue file. One transaction both publishes messages and records the progress.

Like a consumer's lease (maintenance.py), this one uses the monotonic clock, which restarts at each boot.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from uuid import uuid4

from greenworker.base.clock import boot_id
from greenworker.broker.beat import BeatOptions, LeaseExpiredError, Progress, Tick
from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.sql.content import publication_of
from greenworker.broker.sqlite.queues import put_publications
from greenworker.broker.sqlite.store import QueueStore, Transaction
from greenworker.broker.sqlite.wakeup import WakeupNotifier, open_notifier
from greenworker.errors import BrokerError, GreenworkerError, PublishError

# Created whenever beat opens the file rather than with the schema, so that older files get them too.
TABLES = (
    """CREATE TABLE IF NOT EXISTS beat_leases (
        app TEXT PRIMARY KEY,
        node TEXT NOT NULL,
        boot TEXT NOT NULL,
        lease_until REAL NOT NULL          -- CLOCK_MONOTONIC seconds
    ) WITHOUT ROWID""",
    """CREATE TABLE IF NOT EXISTS beat_progress (
        app TEXT NOT NULL,
        name TEXT NOT NULL,
        progress TEXT NOT NULL,            -- str() of broker/beat.Progress
        PRIMARY KEY (app, name)
    ) WITHOUT ROWID""",
)
_LEASE_QUERY = "SELECT node, boot, lease_until FROM beat_leases WHERE app = ?"


class SqliteBeatStore:
    """Implements broker/beat.BeatStore."""

    def __init__(self, path: Path, publishing: PublisherOptions, options: BeatOptions) -> None:
        self._path = path
        self._publishing = publishing
        self._options = options
        self._app = options.app
        self._node = uuid4().hex
        self._opened: tuple[QueueStore, WakeupNotifier] | None = None
        self._was_leader = False  # whether the last ``lead`` call held the lease

    def lead(self) -> bool:
        holder = self._take_lease()
        was_leader, self._was_leader = self._was_leader, holder in ("", self._node)
        if was_leader and not holder:
            raise LeaseExpiredError
        return self._was_leader

    def _take_lease(self) -> str:
        """Acquire or renew the lease unless another node holds it. Return the previous holder, or "" if none."""
        store, _ = self._open()
        if store.moved:
            raise BrokerError(f"embedded broker: {self._path} was replaced by another file")
        holder, remaining = self._lease(store.read(_LEASE_QUERY, (self._app,)))
        if holder != self._node and remaining > 0:
            return holder  # most nodes are on standby, which needs no write transaction
        if holder == self._node and remaining > self._options.lease_timeout * 2 / 3:
            return holder  # too early to renew
        with store.transaction() as tx:
            holder, remaining = self._lease(tx.execute(_LEASE_QUERY, (self._app,)).fetchall())
            if holder != self._node and remaining > 0:
                return holder
            lease_until = time.monotonic() + self._options.lease_timeout
            tx.execute(
                "INSERT OR REPLACE INTO beat_leases VALUES (?, ?, ?, ?)",
                (self._app, self._node, boot_id(), lease_until),
            )
        return holder if holder == self._node else ""

    def has_leader(self) -> bool:
        return self._lease(self._open()[0].read(_LEASE_QUERY, (self._app,)))[1] > 0

    def progress(self) -> dict[str, Progress]:
        store, _ = self._open()
        rows = store.read("SELECT name, progress FROM beat_progress WHERE app = ?", (self._app,))
        return {name: Progress.parse(text) for name, text in rows}

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        store, _ = self._open()
        with store.transaction() as tx:
            if not self._is_leader(tx):
                return False
            tx.execute("DELETE FROM beat_progress WHERE app = ?", (self._app,))
            for name, each in progress.items():
                self._write(tx, name, each)
        return True

    def send(self, ticks: Sequence[Tick]) -> bool:
        store, notifier = self._open()
        messages = [message for tick in ticks for message in tick.messages]
        try:
            with store.transaction(self._publishing.timeout) as tx:
                if not self._is_leader(tx):
                    return False
                put_publications(store, tx, [publication_of(message) for message in messages])
                for tick in ticks:
                    self._write(tx, tick.name, tick.progress)
        except PublishError as exc:
            exc.unpublished = messages
            raise
        notifier.notify()
        return True

    def close(self) -> None:
        self._was_leader = False
        opened, self._opened = self._opened, None
        if opened is None:
            return
        store, notifier = opened
        try:
            with store.transaction() as tx:
                tx.execute("DELETE FROM beat_leases WHERE app = ? AND node = ?", (self._app, self._node))
        except GreenworkerError:
            pass  # the lease expires by itself
        finally:
            notifier.close()
            store.close()

    def _open(self) -> tuple[QueueStore, WakeupNotifier]:
        if self._opened is None:
            publishing = self._publishing
            store = QueueStore(
                self._path,
                create=self._options.create,
                synchronous=publishing.synchronous,
                file_group=publishing.file_group,
            )
            try:
                with store.transaction() as tx:
                    for table in TABLES:
                        tx.execute(table)
            except BaseException:
                store.close()
                raise
            self._opened = store, open_notifier(store)
        return self._opened

    def _lease(self, rows: Sequence[tuple[str, str, float]]) -> tuple[str, float]:
        """Return the lease's holder ("" if none) and its remaining seconds."""
        for node, boot, lease_until in rows:
            remaining = lease_until - time.monotonic()
            # Another boot id alone proves nothing: see maintenance.py.
            is_from_earlier_boot = boot != boot_id() and remaining > self._options.lease_timeout
            return node, 0.0 if is_from_earlier_boot else remaining
        return "", 0.0

    def _is_leader(self, tx: Transaction) -> bool:
        return self._lease(tx.execute(_LEASE_QUERY, (self._app,)).fetchall())[0] == self._node

    def _write(self, tx: Transaction, name: str, progress: Progress) -> None:
        tx.execute("INSERT OR REPLACE INTO beat_progress VALUES (?, ?, ?)", (self._app, name, str(progress)))
