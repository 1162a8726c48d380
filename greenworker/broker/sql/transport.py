"""A broker in a SQL database as a kombu transport: for remote control, events, plain consumers and Celery's senders.

kombu keeps a virtual transport's exchanges and bindings in one process's memory. Here they are rows in the database,
shared between processes. kombu restores unacked messages by republishing them. Here they are leased, for the transport
option ``lease_timeout``: when a consumer requeues them, closes or dies, their rows become ready again, unchanged.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from queue import Empty
from typing import Any, ClassVar
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from greenworker.base.catalog import guard
from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.listening import ListeningConnection
from greenworker.broker.sql.content import pack_head, priority_of, time_to_live_of
from greenworker.broker.sql.store import (
    ABANDONED_AFTER,
    ClaimedMessage,
    Publication,
    QueueDeclaration,
    Session,
    SqlStore,
    parse_declaration,
)
from greenworker.broker.virtual import decode_message
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

# Typed as Any because kombu's annotations are incomplete: even its own subclasses would fail a type check.
_QoS: Any = virtual.QoS
_Channel: Any = virtual.Channel
_Transport: Any = virtual.Transport

LEASE_TIMEOUT = 60.0
MAX_WAIT = 3600.0  # seconds; in practice, maintenance ends every wait much sooner
BATCH = 20  # messages claimed at once if the prefetch limit allows; kombu gets them one by one
MAX_DECLARE_COUNT = 10_000  # a declare counts at most this many messages: a million would block the event loop


class QoS(_QoS):  # type: ignore[misc]
    """kombu's tracking of unacked messages, extended to write acks and rejects to the database."""

    def ack(self, delivery_tag: str) -> None:
        self.channel.settle(delivery_tag, self.channel.store.remove)
        super().ack(delivery_tag)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if not requeue:
            self.ack(delivery_tag)
            return
        self.channel.settle(delivery_tag, self.channel.store.requeue)
        super().ack(delivery_tag)

    def restore_unacked(self) -> list[Any]:
        """Requeue all unsettled messages. kombu calls this when a channel closes."""
        self._flush()
        tags = list(self._delivered)
        self._delivered.clear()
        if tags:
            self.channel.store.requeue(tags)
        return []


class SqlChannel(_Channel):  # type: ignore[misc]
    """A channel over the connection's store."""

    QoS = QoS
    supports_fanout = True
    body_encoding = None  # bodies are stored as they are, text or bytes
    max_priority = 255
    connection: SqlTransport

    def __init__(self, connection: SqlTransport, **kwargs: Any) -> None:
        self._no_ack: set[str] = set()
        self._declared: dict[str, QueueDeclaration] = {}
        self._exclusive: set[str] = set()
        # For each queue: the session that claimed messages, and those not yet handed to kombu.
        self._claimed: dict[str, tuple[int, deque[ClaimedMessage]]] = {}
        super().__init__(connection, **kwargs)

    @property
    def store(self) -> SqlStore:
        self._check_open()
        return self.connection.store

    def _check_open(self) -> None:
        """A producer that has reconnected to declare a queue uses its old channel. This error makes it retry."""
        if not self.connection:
            raise ConnectionLostError("the channel is closed")

    # --- publishing ---------------------------------------------------------------------------------------------

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Put ``message`` on every queue that the exchange routes it to, in one transaction."""
        self._check_open()
        self._inplace_augment_message(message, exchange, routing_key)
        properties = message["properties"]
        properties.setdefault("timestamp", int(time.time()))
        publication = Publication(
            pack_head(message),
            message["body"],
            routing_key,
            exchange or "",
            priority=priority_of(properties),
            time_to_live=time_to_live_of(properties),
        )
        headers = message.get("headers") or {}
        reached = self.connection.publish(publication, headers)
        if not reached and "task" in headers:  # kombu declares a queue only once, and a failover may have lost that
            for queue in list(self._declared):
                self.redeclare(queue)
            reached = self.connection.publish(publication, headers)
        if not reached and not exchange:
            logger.warning("Dropping a message: %s has no queue %r", self.store.name, routing_key)

    # --- consuming ----------------------------------------------------------------------------------------------

    def basic_consume(self, queue: str, no_ack: bool, *args: Any, **kwargs: Any) -> Any:
        if no_ack:
            self._no_ack.add(queue)
        else:
            self._no_ack.discard(queue)
        self.store.refresh_queue(queue)
        return super().basic_consume(queue, no_ack, *args, **kwargs)

    @property
    def consumed(self) -> list[str]:
        """The queues that this channel consumes."""
        return list(self._active_queues)

    def _get(self, queue: str, timeout: float | None = None) -> dict[str, Any]:
        session = self.connection.session()
        session_id, rows = self._claimed.get(queue) or (0, None)
        if not rows or session_id != session.id:  # the earlier session lost its lease, and so its messages
            rows = self._claim(queue, session)
            self._claimed[queue] = (session.id, rows)
        if not rows:
            raise Empty
        return _message(rows.popleft())

    def _claim(self, queue: str, session: Session) -> deque[ClaimedMessage]:
        """Claim up to BATCH messages, within the prefetch limit."""
        capacity = self.qos.can_consume_max_estimate()
        waiting = sum(len(rows) for _, rows in self._claimed.values())
        count = BATCH if capacity is None else max(1, min(BATCH, capacity - waiting))
        return deque(session.take(queue, count, no_ack=queue in self._no_ack))

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        """Return one message, or None if the queue is empty."""
        rows = self.connection.session().take(queue, 1, no_ack=no_ack, is_forced=True)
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
        session_id, rows = self._claimed.pop(queue, (0, None))
        if rows and queue not in self._no_ack and session_id == self.connection.session().id:
            self.store.requeue([row.tag for row in rows])

    def settle(self, tag: str, operation: Callable[[Sequence[str]], int]) -> None:
        """Settle one message with ``operation``: the store's ``remove`` or ``requeue``."""
        if not operation([tag]):
            logger.warning("A message was settled after its lease expired; it may have been delivered twice")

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
        self.store.declare_exchange(name, type or "direct")

    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        self.state.exchanges.pop(exchange, None)
        self.store.delete_exchange(exchange)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        name, key = exchange or "amq.direct", routing_key or ""
        self.state.binding_declare(queue, name, key, arguments)
        self.store.bind(queue, name, key)

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        name, key = exchange or "amq.direct", routing_key or ""
        self.state.binding_delete(queue, name, key)
        self.store.unbind(queue, name, key)

    def redeclare(self, queue: str) -> None:
        """Redeclare a queue, with the bindings that this process made."""
        if queue not in self._declared:
            return  # another process declared it, with arguments that we do not know
        self.store.declare_queue(self._declared[queue])
        for binding in self.state.queue_bindings(queue):
            self.store.bind(queue, binding.exchange, binding.routing_key)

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
        return iter(self.store.bindings())

    def get_table(self, exchange: str) -> list[tuple[str, None, str]]:
        return [(routing_key, None, queue) for queue, _, routing_key in self.store.bindings(exchange)]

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
        self.store.declare_queue(declared)

    def _size(self, queue: str) -> int:
        return self.store.size(queue)

    def _purge(self, queue: str) -> int:
        return self.store.purge(queue, parked=True) + self.store.purge(queue)

    def _put(self, queue: str, message: dict[str, Any], **kwargs: Any) -> None:
        priority = priority_of(message["properties"])
        self.store.publish(
            [Publication(pack_head(message), message["body"], queue, queue=QueueSpec(queue), priority=priority)]
        )


class SqlTransport(_Transport):  # type: ignore[misc]
    """One connection to a store. A subclass opens that, and names its driver."""

    Channel = SqlChannel
    default_port: int | None = None
    default_connection_params: ClassVar[dict[str, Any]] = {}  # with kombu's defaults, it logs a missing host
    implements = _Transport.implements.extend(exchange_type=frozenset(["direct", "topic", "fanout"]))
    connection_errors = (*_Transport.connection_errors, BrokerError)
    recoverable_connection_errors = connection_errors

    store: SqlStore
    _session: Session | None = None
    _interrupted = False  # written by any thread

    def open_store(self) -> SqlStore:
        """Return the store that ``self.client`` names. Raise StateFolderError or BrokerError if that fails."""
        raise NotImplementedError

    def establish_connection(self) -> SqlTransport:
        guard.require("kombu_sql")
        self.store = self.open_store()
        super().establish_connection()
        return self

    def close_connection(self, connection: SqlTransport) -> None:
        try:
            super().close_connection(connection)
        finally:
            session, self._session = self._session, None
            with contextlib.closing(self.store):
                if session is not None:
                    session.close()

    def publish(self, publication: Publication, headers: Mapping[str, Any]) -> int | None:
        """Publish one message, and return the number of queues that it has reached."""
        return self.store.publish([publication])[0]

    def session(self) -> Session:
        """Return this connection's session, which begins on first use: producers need none."""
        if self._session is None:
            timeout = float(self.client.transport_options.get("lease_timeout", LEASE_TIMEOUT))
            self._session = self.store.open_session(timeout, self._redeclare)
        return self._session

    def keep_alive(self) -> None:
        """See Source.keep_alive."""
        if (session := self._session) is not None:
            session.keep_alive()

    def interrupt(self) -> None:
        """Make the current and all later ``drain_events`` calls raise ConnectionResetError. Thread-safe."""
        self._interrupted = True
        if (session := self._session) is not None:
            session.interrupt()

    def drain_events(self, connection: SqlTransport, timeout: float | None = None) -> None:
        """Deliver one message. Raise TimeoutError if none arrives within ``timeout`` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        session = self.session()
        while True:
            if self._interrupted:
                raise ConnectionResetError("interrupted")
            session.run([queue for channel in self.channels for queue in channel.consumed])
            try:
                self.cycle.get(self._deliver, timeout=timeout)
            except Empty:
                pass
            else:
                return
            remaining = MAX_WAIT if deadline is None else deadline - time.monotonic()
            if remaining <= 0:
                raise TimeoutError
            wanted = [queue for channel in self.channels if channel.qos.can_consume() for queue in channel.consumed]
            session.wait(wanted, remaining)

    def _redeclare(self, queues: Sequence[str]) -> None:
        for channel in self.channels:
            for queue in queues:
                channel.redeclare(queue)


class SqlListening(ListeningConnection):
    """Implements ListeningConnection for a SqlTransport."""

    polling_interval = 0.0

    def claim(self, channel: Any, queue: Any) -> bool:
        """Bind the queue to its fanout exchange, atomically, and return whether this call was the first to do so."""
        return bool(channel.store.bind(queue.name, queue.exchange.name, ""))

    def count_others(self, mailbox: Any) -> int:
        store: SqlStore = self.kombu.default_channel.store
        return store.count_consumed(mailbox.exchange.name, exclude=mailbox.name)

    def interrupt(self) -> None:
        if self.kombu.connected:  # otherwise kombu would connect again
            self.kombu.transport.interrupt()


def _message(row: ClaimedMessage) -> dict[str, Any]:
    """Convert a stored message to kombu's virtual message."""
    message = decode_message(row.head)
    properties = message["properties"]
    properties["delivery_tag"] = row.tag
    properties.setdefault("delivery_info", {})["redelivered"] = row.attempt > 1
    message["body"] = row.body
    return message
