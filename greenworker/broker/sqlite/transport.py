"""The embedded broker as a kombu transport, for everything but tasks: remote control, events and plain consumers.

kombu keeps a virtual transport's exchanges and bindings in one process's memory. Here they are rows in the queue file,
shared between processes. kombu restores unacked messages by republishing them. Here they are leased: when a consumer
requeues them, closes or dies, their rows become ready again, unchanged.

Transport options: ``create`` (create a missing file; off by default, so that producers never do), ``lease_timeout``,
``synchronous``, ``file_group``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import sqlite3
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from queue import Empty
from typing import Any, ClassVar
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from greenworker.broker.listening import ListeningConnection
from greenworker.broker.sqlite.content import pack_head, priority_of, time_to_live_of
from greenworker.broker.sqlite.database import CHUNK
from greenworker.broker.sqlite.maintenance import Maintenance
from greenworker.broker.sqlite.store import (
    ClaimedMessage,
    MessageRow,
    QueueDeclaration,
    QueueStore,
    Transaction,
    parse_declaration,
)
from greenworker.broker.sqlite.wakeup import WakeupNotifier, open_notifier
from greenworker.broker.virtual import decode_message
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

# Typed as Any because kombu's annotations are incomplete: even its own subclasses would fail a type check.
_QoS: Any = virtual.QoS
_Channel: Any = virtual.Channel
_Transport: Any = virtual.Transport

LEASE_TIMEOUT = 60.0
MAX_WAIT = 3600.0  # seconds; in practice, maintenance ends every wait much sooner
ABANDONED_AFTER = 60.0  # seconds after which an exclusive or auto-delete queue without a consumer is deleted
BATCH = 20  # messages claimed at once if the prefetch limit allows; kombu gets them one by one
MAX_DECLARE_COUNT = 10_000  # a declare counts at most this many messages: a million would block the event loop


class QoS(_QoS):  # type: ignore[misc]
    """kombu's tracking of unacked messages, extended to write acks and rejects to the queue file."""

    def ack(self, delivery_tag: str) -> None:
        self.channel.settle(delivery_tag, QueueStore.remove)
        super().ack(delivery_tag)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if not requeue:
            self.ack(delivery_tag)
            return
        self.channel.settle(delivery_tag, QueueStore.requeue)
        super().ack(delivery_tag)
        self.channel.connection.wake_consumers()

    def restore_unacked(self) -> list[Any]:
        """Requeue all unsettled messages. kombu calls this when a channel closes."""
        self._flush()
        tags = list(self._delivered)
        self._delivered.clear()
        self.channel.requeue(tags)
        return []


class SqliteChannel(_Channel):  # type: ignore[misc]
    """A channel over the connection's queue file."""

    QoS = QoS
    supports_fanout = True
    body_encoding = None  # bodies are stored as they are, text or bytes
    max_priority = 255
    connection: SqliteTransport

    def __init__(self, connection: SqliteTransport, **kwargs: Any) -> None:
        self._no_ack: set[str] = set()
        self._declared: dict[str, QueueDeclaration] = {}
        self._exclusive: set[str] = set()
        # For each queue: the session that claimed messages, and those not yet handed to kombu.
        self._claimed: dict[str, tuple[int, deque[ClaimedMessage]]] = {}
        super().__init__(connection, **kwargs)

    @property
    def store(self) -> QueueStore:
        return self.connection.store

    # --- publishing ---------------------------------------------------------------------------------------------

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Put ``message`` on every queue that the exchange routes it to, in one transaction."""
        self._inplace_augment_message(message, exchange, routing_key)
        head, body, properties = pack_head(message), message["body"], message["properties"]
        priority, time_to_live = priority_of(properties), time_to_live_of(properties)
        with self.store.transaction() as tx:
            queues = self.store.route(tx, exchange or "", routing_key)
            self.store.put(tx, [MessageRow(queue, priority, head, body, time_to_live=time_to_live) for queue in queues])
        if queues:
            self.connection.wake_consumers()
        elif not exchange:
            logger.warning("Dropping a message: the embedded broker has no queue %r", routing_key)

    # --- consuming ----------------------------------------------------------------------------------------------

    def basic_consume(self, queue: str, no_ack: bool, *args: Any, **kwargs: Any) -> Any:
        if no_ack:
            self._no_ack.add(queue)
        else:
            self._no_ack.discard(queue)
        with self.store.transaction() as tx:
            self.store.refresh_queues(tx, [queue])
        return super().basic_consume(queue, no_ack, *args, **kwargs)

    @property
    def consumed(self) -> list[str]:
        """The queues that this channel consumes."""
        return list(self._active_queues)

    def _get(self, queue: str, timeout: float | None = None) -> dict[str, Any]:
        maintenance = self.connection.maintenance()
        session, rows = self._claimed.get(queue) or (0, None)
        if not rows or session != maintenance.session.id:  # the earlier session lost its lease, and so its messages
            rows = self._claim(queue, maintenance)
            self._claimed[queue] = (maintenance.session.id, rows)
        if not rows:
            raise Empty
        return _message(rows.popleft())

    def _claim(self, queue: str, maintenance: Maintenance) -> deque[ClaimedMessage]:
        """Claim up to BATCH messages, within the prefetch limit."""
        state = self.store.poll([queue])[0]
        due = state.due_at is not None and state.due_at <= time.time()
        if not state.ready and not due:
            return deque()
        capacity = self.qos.can_consume_max_estimate()
        waiting = sum(len(rows) for _, rows in self._claimed.values())
        count = BATCH if capacity is None else max(1, min(BATCH, capacity - waiting))
        with self.store.transaction() as tx:
            maintenance.renew_if_due(tx)
            if due:
                self.store.promote(tx, queue)
            if queue in self._no_ack:
                return deque(self.store.take(tx, queue, count))
            return deque(self.store.claim(tx, queue, maintenance.session.id, count))

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        """Return one message, or None if the queue is empty."""
        maintenance = self.connection.maintenance()
        with self.store.transaction() as tx:
            maintenance.renew_if_due(tx)
            self.store.promote(tx, queue)
            rows = self.store.take(tx, queue, 1) if no_ack else self.store.claim(tx, queue, maintenance.session.id, 1)
        if not rows:
            return None
        message = self.Message(_message(rows[0]), channel=self)
        if not no_ack:
            self.qos.append(message, message.delivery_tag)
        return message

    def basic_cancel(self, consumer_tag: str) -> None:
        queue = self._tag_to_queue.get(consumer_tag)
        super().basic_cancel(consumer_tag)
        if queue is not None and queue not in self._active_queues:
            self._requeue_claimed(queue)

    def close(self) -> None:
        if not self.closed:
            for queue in list(self._claimed):
                self._requeue_claimed(queue)
            for queue in list(self._exclusive):
                with contextlib.suppress(BrokerError):  # if it cannot be deleted, it expires
                    self.queue_delete(queue)
        super().close()

    def _requeue_claimed(self, queue: str) -> None:
        """Requeue claimed messages that have not been handed to kombu. Those of a no_ack consumer are lost."""
        session, rows = self._claimed.pop(queue, (0, None))
        if rows and queue not in self._no_ack and session == self.connection.maintenance().session.id:
            self.requeue([row.tag for row in rows])

    def settle(self, tag: str, operation: Callable[[QueueStore, Transaction, Sequence[str]], int]) -> None:
        """Settle one message with ``operation``: QueueStore.remove or QueueStore.requeue."""
        with self.store.transaction() as tx:
            if not operation(self.store, tx, [tag]):
                logger.warning("A message was settled after its lease expired; it may have been delivered twice")

    def requeue(self, tags: Sequence[str]) -> None:
        """Requeue the messages of these delivery tags."""
        for start in range(0, len(tags), CHUNK):
            with self.store.transaction() as tx:
                self.store.requeue(tx, tags[start : start + CHUNK])
        if tags:
            self.connection.wake_consumers()

    # --- declarations -------------------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: Mapping[str, Any] | None, **kwargs: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments or {}, **kwargs)

    def exchange_declare(
        self, exchange: str | None = None, type: str = "direct", *args: Any, passive: bool = False, **kwargs: Any
    ) -> None:
        name = exchange or f"amq.{type or 'direct'}"
        if passive:
            if self.store.exchange_type(name) is None:
                raise ChannelError(f"NOT_FOUND - no exchange {name!r}", (50, 10), "Channel.exchange_declare", "404")
            return
        super().exchange_declare(exchange, type, *args, **kwargs)
        with self.store.transaction() as tx:
            self.store.declare_exchange(tx, name, type or "direct")

    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        self.state.exchanges.pop(exchange, None)
        with self.store.transaction() as tx:
            self.store.delete_exchange(tx, exchange)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        name, key = exchange or "amq.direct", routing_key or ""
        self.state.binding_declare(queue, name, key, arguments)
        with self.store.transaction() as tx:
            self.store.bind(tx, queue, name, key)

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        name, key = exchange or "amq.direct", routing_key or ""
        self.state.binding_delete(queue, name, key)
        with self.store.transaction() as tx:
            self.store.unbind(tx, queue, name, key)

    def redeclare(self, tx: Transaction, queue: str) -> None:
        """Redeclare a consumed queue, with the bindings that this process made."""
        if queue not in self._declared:
            return  # another process declared it, with arguments that we do not know
        self.store.declare_queue(tx, self._declared[queue])
        for binding in self.state.queue_bindings(queue):
            self.store.bind(tx, queue, binding.exchange, binding.routing_key)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **kwargs: Any) -> queue_declare_ok_t:
        """Declare a queue. The message count is capped at MAX_DECLARE_COUNT unless the declare is passive."""
        name = queue or f"amq.gen-{uuid4()}"
        if not passive:
            self._new_queue(name, **kwargs)
        elif not self.store.has_queue(name):
            raise ChannelError(f"NOT_FOUND - no queue {name!r}", (50, 10), "Channel.queue_declare", "404")
        return queue_declare_ok_t(name, self.store.size(name, None if passive else MAX_DECLARE_COUNT), 0)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: Any) -> None:
        if if_empty and self.store.size(queue, 1):
            return
        self._declared.pop(queue, None)
        self._exclusive.discard(queue)
        self.state.queue_bindings_delete(queue)
        self.store.delete_queue(queue)

    def list_bindings(self) -> Iterator[tuple[str, str, str]]:
        """Yield ``(queue, exchange, routing_key)`` for each binding."""
        return iter(self.store.read("SELECT queue, exchange, routing_key FROM bindings"))

    def get_table(self, exchange: str) -> list[tuple[str, None, str]]:
        return [(routing_key, None, queue) for routing_key, queue in self.store.bindings(exchange)]

    def typeof(self, exchange: str, default: str = "direct") -> Any:
        return self.exchange_types[self.store.exchange_type(exchange) or default]

    def _new_queue(self, queue: str, **kwargs: Any) -> None:
        declared = parse_declaration(queue, kwargs.get("arguments") or {})
        exclusive = bool(kwargs.get("exclusive"))
        if declared.expires_after is None and (exclusive or kwargs.get("auto_delete")):
            declared = dataclasses.replace(declared, expires_after=ABANDONED_AFTER, expires_unused=exclusive)
        self._declared[queue] = declared
        if exclusive:
            self._exclusive.add(queue)
        with self.store.transaction() as tx:
            self.store.declare_queue(tx, declared)

    def _size(self, queue: str) -> int:
        return self.store.size(queue)

    def _purge(self, queue: str) -> int:
        return self.store.purge(queue)

    def _put(self, queue: str, message: dict[str, Any], **kwargs: Any) -> None:
        with self.store.transaction() as tx:
            row = MessageRow(queue, priority_of(message["properties"]), pack_head(message), message["body"])
            self.store.put(tx, [row])
        self.connection.wake_consumers()


class SqliteTransport(_Transport):  # type: ignore[misc]
    """One process's connection to a queue file."""

    Channel = SqliteChannel
    driver_type = driver_name = "sqlite"
    default_port = None
    default_connection_params: ClassVar[dict[str, Any]] = {}  # with kombu's defaults, it logs a missing host
    implements = _Transport.implements.extend(exchange_type=frozenset(["direct", "topic", "fanout"]))
    connection_errors = (*_Transport.connection_errors, BrokerError)
    recoverable_connection_errors = connection_errors

    store: QueueStore
    _notifier: WakeupNotifier
    _maintenance: Maintenance | None = None
    _interrupted = False  # written by any thread

    def driver_version(self) -> str:
        return sqlite3.sqlite_version

    def establish_connection(self) -> SqliteTransport:
        """Open the file. Raise StateFolderError or BrokerError if that fails."""
        options = self.client.transport_options
        path = Path("/" + (self.client.virtual_host or "").lstrip("/"))
        self.store = QueueStore(
            path,
            create=bool(options.get("create", False)),
            synchronous=options.get("synchronous", "normal"),
            file_group=options.get("file_group"),
        )
        self._notifier = open_notifier(self.store)
        super().establish_connection()
        return self

    def close_connection(self, connection: SqliteTransport) -> None:
        try:
            super().close_connection(connection)
            if self._maintenance is not None:
                self._maintenance.close()
        finally:
            self._maintenance = None
            self._notifier.close()
            self.store.close()

    def maintenance(self) -> Maintenance:
        """Return this connection's session and wakeup socket, created on first use: producers need neither."""
        if self._maintenance is None:
            timeout = float(self.client.transport_options.get("lease_timeout", LEASE_TIMEOUT))
            self._maintenance = Maintenance(self.store, timeout, self._redeclare)
        return self._maintenance

    def keep_alive(self) -> None:
        """See Maintenance.keep_alive."""
        if self._maintenance is not None:
            self._maintenance.keep_alive()

    def wake_consumers(self) -> None:
        """Wake all other consumers of the file."""
        self._notifier.notify(exclude=None if self._maintenance is None else self._maintenance.wakeup.name)

    def interrupt(self) -> None:
        """Make the current and all later ``drain_events`` calls raise ConnectionResetError. Thread-safe."""
        self._interrupted = True
        self._notifier.notify()

    def drain_events(self, connection: SqliteTransport, timeout: float | None = None) -> None:
        """Deliver one message. Raise TimeoutError if none arrives within ``timeout`` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        maintenance = self.maintenance()
        while True:
            if self._interrupted:
                raise ConnectionResetError("interrupted")
            consumed = [queue for channel in self.channels for queue in channel.consumed]
            maintenance.run(consumed)
            try:
                self.cycle.get(self._deliver, timeout=timeout)
            except Empty:
                pass
            else:
                return
            remaining = MAX_WAIT if deadline is None else deadline - time.monotonic()
            if remaining <= 0:
                raise TimeoutError
            maintenance.wakeup.wait(maintenance.cap_timeout(min(remaining, self._until_due(consumed))))

    def _until_due(self, consumed: Sequence[str]) -> float:
        """Return the seconds until the next parked message of the consumed queues is due."""
        due = min((state.due_at for state in self.store.poll(consumed) if state.due_at is not None), default=None)
        return MAX_WAIT if due is None else max(0.0, due - time.time())

    def _redeclare(self, tx: Transaction, queues: Sequence[str]) -> None:
        for channel in self.channels:
            for queue in queues:
                channel.redeclare(tx, queue)


class SqliteListening(ListeningConnection):
    """Implements ListeningConnection for the embedded broker."""

    polling_interval = 0.0

    def claim(self, channel: Any, queue: Any) -> bool:
        """Bind the queue to its fanout exchange, atomically, and return whether this call was the first to do so."""
        with channel.store.transaction() as tx:
            return bool(channel.store.bind(tx, queue.name, queue.exchange.name, ""))

    def count_others(self, mailbox: Any) -> int:
        store: QueueStore = self.kombu.default_channel.store
        return store.count_consumed(mailbox.exchange.name, exclude=mailbox.name)

    def interrupt(self) -> None:
        if self.kombu.connected:  # otherwise kombu would connect again
            self.kombu.transport.interrupt()


def _message(row: ClaimedMessage) -> dict[str, Any]:
    """Convert a message of the queue file to kombu's virtual message."""
    message = decode_message(row.head)
    properties = message["properties"]
    properties["delivery_tag"] = row.tag
    properties.setdefault("delivery_info", {})["redelivered"] = row.attempt > 1
    message["body"] = row.body
    return message
