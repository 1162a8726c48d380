"""The embedded broker's source. One transaction also renews the lease, if that is due.

When idle, the source waits for a wakeup or for the next parked message.
"""

from __future__ import annotations

import dataclasses
import sqlite3
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, Settlement
from greenworker.broker.search import Search, SearchResult
from greenworker.broker.source import SourceOptions
from greenworker.broker.sql.source import RETURNING, Settled, SqlSource, as_connection_loss, tags_of, warn_of_late_acks
from greenworker.broker.sql.store import ClaimedMessage
from greenworker.broker.sqlite.database import CHUNK
from greenworker.broker.sqlite.maintenance import Maintenance
from greenworker.broker.sqlite.projects import ForeignMessage, ProjectRouter, reclaim_side_queues
from greenworker.broker.sqlite.store import QueueStore, Transaction, declare
from greenworker.errors import StateFolderError
from greenworker.green.base import LoopWaiter
from greenworker.settings.state_files import BROKER_FILE, cannot_open, wakeup_directory

SIDE_QUEUE_INTERVAL = 0.05  # seconds between polls of our side queues (projects.py) while the source is busy


class SqliteSource(SqlSource):
    """Only workers have a source, so it creates the file if that is missing."""

    batch_size = CHUNK
    store_errors = (*SqlSource.store_errors, sqlite3.Error)

    def __init__(
        self, path: Path, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions
    ) -> None:
        """Open the file. Raise StateFolderError or BrokerError if that fails."""
        super().__init__(path, on_delivery, waiter, options)
        self._due_at: float | None = None  # Unix time at which the next parked message is due
        self._poll_sides_at = 0.0  # monotonic time of the next poll of our side queues
        self._foreign: list[ForeignMessage] = []  # messages of the last batch that belong to other projects
        self._store = QueueStore(path, create=True, synchronous=options.synchronous, file_group=options.file_group)
        try:
            self._maintenance = Maintenance(self._store, options.lease_timeout, self._declare)
            self._projects = ProjectRouter(self._store, options.project) if options.project is not None else None
        except BaseException as exc:
            self._store.close()
            if isinstance(exc, OSError):
                raise StateFolderError(cannot_open(wakeup_directory(path), BROKER_FILE, str(exc.strerror))) from exc
            raise

    # --- called by the consumer's steps -------------------------------------------------------------------------

    @property
    def session(self) -> str:
        return str(self._maintenance.session.id)

    def release(self, session: str) -> None:
        with as_connection_loss():
            self._maintenance.release(int(session))

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        if self._projects is not None:
            with as_connection_loss():
                self._projects.start()
        super().start(queues, prefetch)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        super().add_queue(queue)
        if self._projects is None:
            with as_connection_loss():
                reclaim_side_queues(self._store, queue.name)

    def keep_alive(self) -> None:
        if not self.closed:
            self._maintenance.keep_alive()

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        if self._stopped:
            return None
        with as_connection_loss(), self._store.transaction() as tx:
            self._maintenance.renew_if_due(tx)
            claimed = self._store.claim(tx, queue.name, self._maintenance.session.id, count)
        self._deliver_all([dataclasses.replace(row, queue=origin) for row in claimed], queue.name)
        return len(claimed)

    def fetch_heads(self, origins: Mapping[str, str]) -> Collection[str]:
        if self._stopped:
            return ()
        with as_connection_loss(), self._store.transaction() as tx:
            self._maintenance.renew_if_due(tx)
            claimed = self._store.claim_heads(tx, origins, self._maintenance.session.id)
        return self._deliver_heads(claimed, origins)

    def discard(self, queue: QueueSpec) -> bool:
        with as_connection_loss(), self._store.transaction() as tx:
            return self._store.drop_if_empty(tx, queue.name)

    def search(self, search: Search) -> SearchResult | None:
        with as_connection_loss():
            return super().search(search)

    def _read_names(self, queue: str, start: int, depth: int) -> Sequence[tuple[int, bytes]]:
        sides = {} if self._projects is None else self._projects.side_queues([queue])
        return [row for name in (*sides, queue) for row in self._store.read_names(name, start, depth)]

    def _claim_rows(self, queue: str, ids: Sequence[int]) -> list[ClaimedMessage]:
        with self._store.transaction() as tx:
            self._maintenance.renew_if_due(tx)
            return self._store.claim_rows(tx, queue, ids, self._maintenance.session.id, self._counts.free_bytes)

    def _count_sessions(self) -> int:
        return int(self._store.read("SELECT count(*) FROM sessions")[0][0])

    def _end_session(self) -> None:
        self._maintenance.close()

    def _disconnect(self) -> None:
        self._maintenance.close_sockets()
        self._store.close()

    def _declare(self, names: Sequence[str]) -> None:
        with self._store.transaction() as tx:
            for name in names:
                if name in self._specs:
                    declare(self._store, tx, self._specs[name], is_consumer=True)

    # --- the loop -----------------------------------------------------------------------------------------------

    def _maintain(self) -> None:
        self._maintenance.run(self._order.names)
        if self._projects is not None and self._projects.refresh(self._order.names):
            self._maintenance.wake_others()

    def _wait(self, timeout: float) -> None:
        self._poll_sides_at = 0.0  # a consumer that moves a message to our side queue sends a wakeup
        if self._waiter.wait(
            self._maintenance.wakeup.fileno(), self._maintenance.cap_timeout(self._wait_timeout(timeout))
        ):
            self._maintenance.wakeup.clear()

    def _wait_timeout(self, timeout: float) -> float:
        """Return the seconds to wait: ``timeout``, or until the next parked message is due if it can be claimed."""
        if self._due_at is None or not any(self._capacities(Counter()).values()):
            return timeout
        return min(timeout, max(0.0, self._due_at - time.time()))

    def _settle_and_claim(
        self, settlements: Sequence[Settled], capacities: Mapping[str, int], timeout: float | None = None
    ) -> list[ClaimedMessage]:
        ready: list[str] = []
        due: list[str] = []
        if any(capacities.values()):
            now = time.time()
            open_queues = [name for name, capacity in capacities.items() if capacity]
            sides = self._side_queues_to_poll(open_queues)
            states = self._store.poll([*open_queues, *sides])
            ready = [state.name for state in states if state.ready]
            due = [state.name for state in states if state.due_at is not None and state.due_at <= now]
            self._due_at = min((state.due_at for state in states if state.due_at is not None), default=None)
        if not settlements and not ready and not due:
            return []
        with self._store.transaction(timeout) as tx:
            self._settle(tx, settlements)
            self._maintenance.renew_if_due(tx)
            promoted = sum(self._store.promote(tx, name) for name in due)
            wanted = {name: capacity for name, capacity in capacities.items() if name in {*ready, *due}}
            side = next((name for name in ready if name not in capacities), None)
            if side is not None:  # our side queue goes first: its messages are older than the rest
                claimed = self._claim_from_side_queue(tx, side, sides[side], capacities)
            else:
                claimed = self._claim_in_order(tx, wanted) if self._strict else self._claim_by_weight(tx, wanted)
        if promoted > len(claimed) or any(settlement in RETURNING for _, settlement, _ in settlements):
            self._maintenance.wake_others()
        if ready or due:  # even if nothing was claimed: others may follow an expired or taken message
            self._poll_again = True
        return claimed

    def _side_queues_to_poll(self, queues: Sequence[str]) -> Mapping[str, str]:
        """Return the side queues to poll in this iteration, each mapped to its main queue."""
        now = time.monotonic()
        if self._projects is None or now < self._poll_sides_at:
            return {}
        self._poll_sides_at = now + SIDE_QUEUE_INTERVAL
        return self._projects.side_queues(queues)

    def _claim_from_side_queue(
        self, tx: Transaction, side: str, queue: str, capacities: Mapping[str, int]
    ) -> list[ClaimedMessage]:
        rows = self._claim(tx, side, min(CHUNK, capacities[queue]), [])
        self._poll_sides_at = 0.0  # there may be more
        return [dataclasses.replace(row, queue=queue) for row in rows]

    def _claim_in_order(self, tx: Transaction, capacities: Mapping[str, int]) -> list[ClaimedMessage]:
        claimed: list[ClaimedMessage] = []
        for name, capacity in capacities.items():
            wanted = min(capacity, CHUNK - len(claimed))
            rows = self._claim(tx, name, wanted, claimed)
            claimed += rows
            if len(rows) == wanted:
                break  # this queue may have more, which must not be overtaken by those of later queues
        return claimed

    def _claim_by_weight(self, tx: Transaction, capacities: Mapping[str, int]) -> list[ClaimedMessage]:
        queues = list(capacities)
        capacity = min(CHUNK, *capacities.values()) if capacities else 0
        claimed: list[ClaimedMessage] = []
        while len(claimed) < capacity and queues:
            picks = self._order.plan(capacity - len(claimed), queues)
            rows: dict[str, deque[ClaimedMessage]] = {}
            for name in dict.fromkeys(picks):
                wanted = picks.count(name)
                rows[name] = deque(self._claim(tx, name, wanted, claimed))
                if len(rows[name]) < wanted:
                    queues.remove(name)
                    self._order.reset_credit(name)
            claimed += [rows[name].popleft() for name in picks if rows[name]]
        return claimed

    def _claim(
        self, tx: Transaction, queue: str, count: int, claimed: Sequence[ClaimedMessage]
    ) -> list[ClaimedMessage]:
        """Claim up to ``count`` messages within ``prefetch_bytes``, counting those already ``claimed``."""
        capacity = self._counts.free_bytes - sum(len(row.body) for row in claimed)
        if capacity <= 0:
            return []
        return self._store.claim(tx, queue, self._maintenance.session.id, count, capacity)

    def _settle(self, tx: Transaction, settlements: Sequence[Settled]) -> None:
        acked = tags_of(settlements, Settlement.ACK)
        warn_of_late_acks(len(acked) - self._store.remove(tx, acked))
        self._store.requeue(tx, tags_of(settlements, Settlement.REQUEUE))
        self._store.release_messages(tx, tags_of(settlements, Settlement.RELEASE))

    # --- other projects' messages -------------------------------------------------------------------------------

    def _accepts(self, row: ClaimedMessage, envelope: Envelope) -> bool:
        if self._projects is None or self._projects.is_ours(envelope.headers):
            return True
        with as_connection_loss():
            foreign = self._projects.foreign(row, envelope.headers)
        if foreign is not None:
            self._foreign.append(foreign)
        return foreign is None

    def _deliver_all(self, rows: Sequence[ClaimedMessage], fetched_from: str = "") -> None:
        """Also move other projects' messages to their side queues."""
        super()._deliver_all(rows, fetched_from)
        foreign, self._foreign = self._foreign, []
        if foreign and self._projects is not None:
            with as_connection_loss():
                self._projects.move_to_side_queues(foreign)
            self._maintenance.wake_others()
