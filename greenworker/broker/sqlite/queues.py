"""The queue file behind the interface of broker/sql: one transaction for each call, and then a wakeup."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from greenworker.broker.sql.store import ClaimedMessage, Publication, QueueDeclaration, unroutable
from greenworker.broker.sqlite.database import CHUNK
from greenworker.broker.sqlite.maintenance import Maintenance
from greenworker.broker.sqlite.store import PARKED, MessageRow, QueueStore, Transaction, declare
from greenworker.broker.sqlite.wakeup import WakeupNotifier, open_notifier

NAME = "the embedded broker"


class SqliteQueues:
    """Implements broker/sql/store.SqlStore. ``options`` are those of QueueStore."""

    name = NAME

    def __init__(self, path: Path, **options: Any) -> None:
        """Open the file. Raise StateFolderError or BrokerError if that fails."""
        self.file = QueueStore(path, **options)
        self.notifier = open_notifier(self.file)
        self._own_wakeup: str | None = None  # of its session, which need not be woken

    def declare_queue(self, queue: QueueDeclaration) -> None:
        with self.file.transaction() as tx:
            self.file.declare_queue(tx, queue)

    def has_queue(self, name: str) -> bool:
        return self.file.has_queue(name)

    def refresh_queue(self, name: str) -> None:
        with self.file.transaction() as tx:
            self.file.refresh_queues(tx, [name])

    def delete_queue(self, name: str) -> None:
        self.file.delete_queue(name)

    def declare_exchange(self, name: str, exchange_type: str) -> None:
        with self.file.transaction() as tx:
            self.file.declare_exchange(tx, name, exchange_type)

    def exchange_type(self, name: str) -> str | None:
        return self.file.exchange_type(name)

    def delete_exchange(self, name: str) -> None:
        with self.file.transaction() as tx:
            self.file.delete_exchange(tx, name)

    def bind(self, queue: str, exchange: str, routing_key: str) -> bool:
        with self.file.transaction() as tx:
            return self.file.bind(tx, queue, exchange, routing_key)

    def unbind(self, queue: str, exchange: str, routing_key: str) -> None:
        with self.file.transaction() as tx:
            self.file.unbind(tx, queue, exchange, routing_key)

    def bindings(self, exchange: str | None = None) -> list[tuple[str, str, str]]:
        query = "SELECT queue, exchange, routing_key FROM bindings WHERE ?1 IS NULL OR exchange = ?1"
        return self.file.read(query, (exchange,))

    def count_consumed(self, exchange: str, *, exclude: str) -> int:
        return self.file.count_consumed(exchange, exclude=exclude)

    def publish(self, publications: Sequence[Publication], timeout: float | None = None) -> list[int | None]:
        with self.file.transaction(timeout) as tx:
            reached = put_publications(self.file, tx, publications)
        if any(reached):
            self.notifier.notify(exclude=self._own_wakeup)
        return reached

    def remove(self, tags: Sequence[str]) -> int:
        with self.file.transaction() as tx:
            return self.file.remove(tx, tags)

    def requeue(self, tags: Sequence[str]) -> int:
        count = 0
        for start in range(0, len(tags), CHUNK):
            with self.file.transaction() as tx:
                count += self.file.requeue(tx, tags[start : start + CHUNK])
        if tags:
            self.notifier.notify(exclude=self._own_wakeup)
        return count

    def browse(self, queue: str, *, parked: bool = False) -> Iterator[ClaimedMessage]:
        return self.file.browse(queue, parked=parked)

    def size(self, queue: str, limit: int | None = None) -> int:
        return self.file.size(queue, limit)

    def is_empty(self, queue: str) -> bool:
        due_at = self.file.poll([queue])[0].due_at  # a due message stays parked until a worker moves it to its queue
        return (due_at is None or due_at > time.time()) and not self.file.size(queue, limit=1)

    def count_parked(self) -> int:
        return int(self.file.read(f"SELECT count(*) FROM messages WHERE {PARKED}")[0][0])

    def purge(self, queue: str, *, parked: bool = False) -> int:
        return self.file.purge_parked(queue) if parked else self.file.purge_ready(queue)

    def open_session(self, lease_timeout: float, redeclare: Callable[[Sequence[str]], None]) -> KombuSession:
        maintenance = Maintenance(self.file, lease_timeout, redeclare)
        self._own_wakeup = maintenance.wakeup.name
        return KombuSession(self.file, maintenance, self.notifier)

    def close(self) -> None:
        self.notifier.close()
        self.file.close()


class KombuSession:
    """Implements broker/sql/store.Session."""

    def __init__(self, file: QueueStore, maintenance: Maintenance, notifier: WakeupNotifier) -> None:
        self._file = file
        self._maintenance = maintenance
        self._notifier = notifier

    @property
    def id(self) -> int:
        return self._maintenance.session.id

    def run(self, consumed: Sequence[str]) -> None:
        self._maintenance.run(consumed)

    def take(self, queue: str, count: int, *, no_ack: bool, is_forced: bool = False) -> list[ClaimedMessage]:
        state = self._file.poll([queue])[0]
        is_due = state.due_at is not None and state.due_at <= time.time()
        if not (state.ready or is_due):
            return []
        with self._file.transaction() as tx:
            self._maintenance.renew_if_due(tx)
            if is_due:
                self._file.promote(tx, queue)
            return self._file.take(tx, queue, count) if no_ack else self._file.claim(tx, queue, self.id, count)

    def wait(self, consumed: Sequence[str], timeout: float) -> None:
        due_times = [state.due_at - time.time() for state in self._file.poll(consumed) if state.due_at is not None]
        self._maintenance.wakeup.wait(self._maintenance.cap_timeout(min([timeout, *due_times])))

    def interrupt(self) -> None:
        self._notifier.notify()

    def keep_alive(self) -> None:
        self._maintenance.keep_alive()

    def close(self) -> None:
        self._maintenance.close()


def put_publications(file: QueueStore, tx: Transaction, publications: Sequence[Publication]) -> list[int | None]:
    """Like ``SqlStore.publish``, in the caller's transaction. The caller must then wake the consumers."""
    routes: dict[tuple[str, str, str | None], list[str]] = {}  # each destination is looked up once
    rows = []
    reached: list[int | None] = []
    for each in publications:
        if each.replaces is not None and not file.remove(tx, [each.replaces]):
            reached.append(None)
            continue
        destination = each.exchange, each.routing_key, None if each.queue is None else each.queue.name
        queues = routes.get(destination)
        if queues is None:
            queues = routes[destination] = _route(file, tx, each)
        rows += [
            MessageRow(name, each.priority, each.head, each.body, each.delay, each.time_to_live) for name in queues
        ]
        reached.append(len(queues))
    file.put(tx, rows)
    return reached


def _route(file: QueueStore, tx: Transaction, publication: Publication) -> list[str]:
    if publication.queue is not None and not file.route(tx, "", publication.queue.name):
        declare(file, tx, publication.queue)
    if publication.exchange_type:
        file.declare_exchange(tx, publication.exchange, publication.exchange_type)
    queues = file.route(tx, publication.exchange, publication.routing_key)
    if publication.mandatory and not queues:
        raise unroutable(publication, NAME, file.queue_names(tx))
    return queues
