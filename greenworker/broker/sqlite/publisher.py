"""The embedded broker's publisher: one transaction inserts the messages, and then idle consumers are woken."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

from greenworker.broker.delivery import Delivery, Settlement
from greenworker.broker.publisher import Outgoing, PublisherOptions, Replacement, publish_then_ack
from greenworker.broker.sqlite.content import pack_envelope, priority_of, time_to_live_of
from greenworker.broker.sqlite.database import CHUNK, FILES_CLOSED
from greenworker.broker.sqlite.source import SqliteSource
from greenworker.broker.sqlite.store import MessageRow, QueueStore, Transaction, declare
from greenworker.broker.sqlite.wakeup import WakeupNotifier, open_notifier
from greenworker.errors import BrokerError, PublishError, StateFolderError

logger = logging.getLogger(__name__)

Result = TypeVar("Result")


class SqlitePublisher:
    """Implements broker/publisher.Publisher. It opens the queue file on first use, and never creates it."""

    can_park = True
    blocked: str | None = None  # the embedded broker never blocks publishers

    def __init__(self, path: Path, options: PublisherOptions | None = None) -> None:
        self._path = path
        self._options = options or PublisherOptions()
        self._opening = threading.Lock()
        self._opened: tuple[QueueStore, WakeupNotifier] | None = None

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        """See Publisher.publish. Also raise StateFolderError if the file cannot be opened, or EncodeError."""
        packed = [(message, _head(message)) for message in messages]
        for start in range(0, len(packed), CHUNK):
            chunk = packed[start : start + CHUNK]
            unpublished = [message for message, _ in packed[start:]]
            with _marking_unpublished(unpublished):
                self._write(partial(_put, chunk), timeout)

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        """See Publisher.replace. One transaction deletes the delivery's row and inserts the new message.

        If a delivery's lease has expired and another consumer has claimed its message, it is not replaced and stays
        unsettled: that consumer decides what happens to it.
        """
        ours = [each for each in replacements if self._is_ours(each)]
        others = [each for each in replacements if not self._is_ours(each)]
        packed = [(each, _head(each.outgoing)) for each in ours]
        for start in range(0, len(packed), CHUNK):
            chunk, unpublished = packed[start : start + CHUNK], [each.outgoing for each in (*ours[start:], *others)]
            with _marking_unpublished(unpublished):
                replaced, lost = self._write(partial(_replace, chunk), timeout)
            for delivery in replaced:
                delivery.settle(Settlement.REPLACED)
            for delivery in lost:
                logger.warning("Not replacing a message of queue %s: another consumer has it", delivery.queue)
                delivery.channel.settle(delivery, Settlement.REPLACED)  # only frees its share of the prefetch
        if others:
            publish_then_ack(self.publish, others, timeout)

    def is_empty(self, queue: str) -> bool:
        store = self._open()[0]
        due_at = store.poll([queue])[0].due_at  # a due message stays parked until a worker moves it to its queue
        return (due_at is None or due_at > time.time()) and not store.size(queue, limit=1)

    def close(self) -> None:
        """Close the file. Idempotent; a later ``publish`` reopens it."""
        with self._opening:
            self._close()

    def __del__(self) -> None:
        opened: tuple[QueueStore, WakeupNotifier] | None = getattr(self, "_opened", None)
        if opened is not None and opened[1].is_lost:
            _never_close(opened)

    def _close(self) -> None:
        opened, self._opened = self._opened, None
        if opened is not None and opened[1].is_lost:
            _never_close(opened)
        elif opened is not None:
            opened[1].close()
            opened[0].close()

    def _is_ours(self, replacement: Replacement) -> bool:
        """Return whether the delivery came from this queue file, so that one transaction can replace it."""
        source = replacement.delivery.channel
        return isinstance(source, SqliteSource) and source.path == self._path

    def _open(self) -> tuple[QueueStore, WakeupNotifier]:
        with self._opening:
            if self._opened is not None and self._opened[1].is_lost:
                raise StateFolderError(f"embedded broker: {FILES_CLOSED.format(self._path)}")
            if self._opened is not None and self._opened[0].moved:
                logger.warning("%s was replaced by another file; reopening it", self._path)
                self._close()
            if self._opened is None:
                store = QueueStore(self._path, synchronous=self._options.synchronous)
                self._opened = store, open_notifier(store)
            return self._opened

    def _write(self, work: Callable[[QueueStore, Transaction], Result], timeout: float | None) -> Result:
        """Call ``work`` in a transaction, and wake the consumers.

        Raise StateFolderError if the file cannot be opened, and PublishError for any later failure.
        """
        store, notifier = self._open()
        try:
            with store.transaction(self._options.timeout if timeout is None else timeout) as tx:
                result = work(store, tx)
        except PublishError:
            raise
        except (BrokerError, StateFolderError) as exc:
            raise PublishError(f"not published: {exc}") from exc
        notifier.notify()
        return result


def _put(packed: Sequence[tuple[Outgoing, str]], store: QueueStore, tx: Transaction) -> None:
    """Insert messages, each given with its head."""
    routes = _TransactionRouter(store, tx)
    store.put(tx, [row for message, head in packed for row in routes.rows(message, head)])


def _replace(
    packed: Sequence[tuple[Replacement, str]], store: QueueStore, tx: Transaction
) -> tuple[list[Delivery], list[Delivery]]:
    """Insert messages in place of deliveries. Return the replaced deliveries, and those that are no longer ours."""
    routes = _TransactionRouter(store, tx)
    replaced: list[Delivery] = []
    lost: list[Delivery] = []
    for each, head in packed:
        early = each.delivery.settled is Settlement.ACK  # acked when its task started
        if early or (each.delivery.settled is None and store.remove(tx, [each.delivery.tag])):
            store.put(tx, routes.rows(each.outgoing, head))
            replaced.append(each.delivery)
        elif each.delivery.settled is None:
            lost.append(each.delivery)
    return replaced, lost


def _never_close(opened: tuple[QueueStore, WakeupNotifier]) -> None:
    """Leak the connection. Closing it would make SQLite write to whatever now has its file descriptors."""
    import ctypes  # only for this rare case

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(opened))


class _TransactionRouter:
    """Routes the messages of one transaction. Each exchange and routing key is looked up once."""

    def __init__(self, store: QueueStore, tx: Transaction) -> None:
        self._store = store
        self._tx = tx
        self._found: dict[tuple[str, str, str | None], list[str]] = {}

    def rows(self, message: Outgoing, head: str) -> list[MessageRow]:
        """Return one row for each queue of ``message``. Raise PublishError if it is mandatory and unroutable."""
        target = (message.exchange, message.routing_key, message.queue.name if message.queue else None)
        queues = self._found.get(target)
        if queues is None:
            queues = self._found[target] = self._look_up(message)
        properties, body = message.envelope.properties, message.envelope.body
        priority, time_to_live = priority_of(properties), time_to_live_of(properties)
        return [MessageRow(queue, priority, head, body, message.delay, time_to_live) for queue in queues]

    def _look_up(self, message: Outgoing) -> list[str]:
        store, tx = self._store, self._tx
        if message.queue is not None and not store.route(tx, "", message.queue.name):
            declare(store, tx, message.queue)
        if message.exchange_type:
            store.declare_exchange(tx, message.exchange, message.exchange_type)
        queues = store.route(tx, message.exchange, message.routing_key)
        if queues or not message.mandatory:
            return queues
        known = ", ".join(store.queue_names(tx)) or "none yet"
        raise PublishError(
            f"not published: no queue is bound to exchange {message.exchange!r}, routing key {message.routing_key!r}; "
            f"the embedded broker's queues are: {known}"
        )


def put_messages(store: QueueStore, tx: Transaction, messages: Sequence[Outgoing]) -> None:
    """Insert messages in the caller's transaction. The caller must then wake the consumers.

    Raise PublishError or EncodeError if a message cannot be published.
    """
    _put([(message, _head(message)) for message in messages], store, tx)


def _head(message: Outgoing) -> str:
    return pack_envelope(message.envelope, message.exchange, message.routing_key)


@contextlib.contextmanager
def _marking_unpublished(messages: Sequence[Outgoing]) -> Iterator[None]:
    """Set the ``unpublished`` attribute of a PublishError to ``messages``.

    Earlier messages are already committed, and must not be published again.
    """
    try:
        yield
    except PublishError as exc:
        exc.unpublished = messages
        raise
