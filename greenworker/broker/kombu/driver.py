"""The driver and publisher for kombu transports that have no native driver, built on kombu's own classes.

They are not tuned for speed, and do not emulate features that a transport lacks, such as confirms or delays. A driver
for a specific transport can subclass KombuDriver and override ``open``.
"""

from __future__ import annotations

import functools
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any
from urllib.parse import quote

from kombu.entity import Exchange
from kombu.messaging import Producer

from greenworker.base.catalog import guard
from greenworker.broker.beat import BeatOptions, BeatStore
from greenworker.broker.connection import KOMBU_PREFIX, ConnectionOptions, open_kombu, queue_depth
from greenworker.broker.connection_pool import not_confirmed, not_published
from greenworker.broker.delivery import Delivery
from greenworker.broker.driver import Driver
from greenworker.broker.health import ServerHealth
from greenworker.broker.kombu.beat import LocalBeatStore
from greenworker.broker.kombu.pgmq_channel import corrected_pgmq_channel
from greenworker.broker.kombu.source import KombuSource, kombu_queue
from greenworker.broker.publisher import Outgoing, Publisher, PublisherOptions, Replacement, publish_then_ack
from greenworker.broker.source import Source, SourceOptions
from greenworker.errors import BrokerError, RefusedError
from greenworker.green.base import LoopWaiter
from greenworker.settings.urls import scheme_of

logger = logging.getLogger(__name__)

RETRY_DELAY = 0.2  # seconds between attempts to publish
# ``expiration`` is omitted because kombu takes it in seconds. Workers honor the ``expires`` header.
_PROPERTIES = frozenset({"correlation_id", "reply_to", "priority", "delivery_mode", "message_id", "type"})
_PROPERTIES |= {"MessageGroupId", "message_attributes"}  # for SQS


class KombuDriver(Driver):
    """The driver for any other URL, and for URLs that start with ``kombu+``."""

    can_browse = False
    stores_beat_lease = False

    @staticmethod
    def has_priority_lists(url: str) -> bool:
        return any(word in scheme_of(url) for word in ("redis", "valkey", "sentinel"))

    @staticmethod
    def open(url: str, connecting: ConnectionOptions) -> Any:
        return open_kombu(url, lambda: _make_connection(url, connecting))

    def source(self, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions) -> Source:
        connection = self.open(self.urls[0], self.connecting)
        transport = connection.transport
        if transport.driver_type == "sqs" and guard.is_usable("kombu_sqs"):
            from greenworker.broker.kombu.sqs import SqsSource  # needs boto3

            return SqsSource(connection, on_delivery, waiter)
        source = KombuSource(connection, on_delivery, waiter)
        if (timeout := source.visibility_timeout()) is not None:
            _warn_of_redelivery(transport.driver_name, timeout)
        if transport.driver_type == "sql":
            _warn_of_lost_messages()
        return source

    def publisher(self, options: PublisherOptions) -> Publisher:
        return KombuPublisher(self.connect, options)

    def health(self) -> ServerHealth:
        with self.connect() as connection:
            has_broadcasts = bool(getattr(connection.default_channel, "supports_fanout", True))
        return ServerHealth(scheme_of(self.urls[0]), has_broadcasts=has_broadcasts)

    def beat_store(self, publishing: PublisherOptions, options: BeatOptions) -> BeatStore:
        path = options.state_directory / f"{quote(options.app, safe='')}.beat"
        return LocalBeatStore(self.publisher(publishing), path)


DRIVER = KombuDriver


def _make_connection(url: str, connecting: ConnectionOptions) -> Any:
    connection = connecting.make_kombu(url.removeprefix(KOMBU_PREFIX), connect_timeout=connecting.connect_timeout)
    transport = connection.transport
    if transport.driver_type == "sqs":
        from greenworker.broker.kombu.sqs_channel import corrected_channel  # needs boto3

        transport.Channel = corrected_channel(transport.Channel)
    elif transport.driver_type == "pgmq":
        transport.Channel = corrected_pgmq_channel(transport.Channel)
    return connection


@functools.cache  # once, not after each reconnect
def _warn_of_lost_messages() -> None:
    logger.warning(
        "On kombu's SQLAlchemy transport, late acks do not hold: a message leaves its queue when it is received, so a "
        "worker that is killed loses its running and prefetched tasks. Use RabbitMQ, Redis, PostgreSQL or the "
        "embedded broker for tasks that must not be lost"
    )


@functools.cache  # once, not after each reconnect
def _warn_of_redelivery(transport: str, timeout: float) -> None:
    logger.warning(
        "On kombu's %s transport, a message's visibility timeout of %s s is not extended. A task runs twice if it "
        "waits in the worker for longer, as for an ETA, or is acked late and finishes later. Set visibility_timeout "
        "(for Azure, use_lock_renewal) in the transport options to cover your longest task",
        transport,
        timeout,
    )


class KombuPublisher:
    """A Publisher (broker/publisher.py) with a single connection, used by one caller at a time.

    Messages are confirmed only if the transport supports it.
    """

    can_park = False
    blocked: str | None = None  # these transports do not report it

    def __init__(self, connect: Callable[[float], Any], options: PublisherOptions) -> None:
        """``connect`` is Driver.connect."""
        self._connect = connect
        self._timeout = options.timeout
        self._lock = threading.Lock()  # guards the fields below
        self._connection: Any = None
        self._producer: Any = None  # one per connection, because kombu's producers never close their channels
        self._declared: set[str] = set()  # queues
        self._exchanges: set[str] = set()

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        deadline = time.monotonic() + (self._timeout if timeout is None else timeout)
        pending = deque(messages)
        error = not_published
        while pending:
            if not self._lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
                raise not_published("other callers kept the producer connection busy", pending)
            try:
                self._publish(pending, deadline)
            except RefusedError as exc:
                self._drop()  # the next attempt declares the queue again, and reads the credentials again
                exc.unpublished = pending
                raise
            except BaseException as exc:  # includes a time limit raised in this greenlet halfway through a write
                errors = self._errors()
                if self._connection is not None:  # the first message in ``pending`` may have been written
                    error = not_confirmed
                self._drop()
                if not isinstance(exc, errors):
                    raise
                if time.monotonic() >= deadline:
                    raise error(str(exc), pending) from exc
                logger.debug("Publishing failed, retrying: %s", exc)
            finally:
                self._lock.release()
            if pending:
                time.sleep(min(RETRY_DELAY, max(0.0, deadline - time.monotonic())))

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        publish_then_ack(self.publish, replacements, timeout)

    def is_empty(self, queue: str) -> bool:
        with self._lock:
            try:
                self._ensure_connection(time.monotonic() + self._timeout)
                return not queue_depth(self._connection, queue)
            except BaseException:
                self._drop()
                raise

    def close(self) -> None:
        with self._lock:
            self._drop()

    def _ensure_connection(self, deadline: float) -> None:
        if self._connection is None:
            self._connection = self._connect(deadline)
            self._producer = Producer(self._connection.channel())  # type: ignore[no-untyped-call]

    def _publish(self, pending: deque[Outgoing], deadline: float) -> None:
        """Publish the ``pending`` messages in order, removing each once it is published."""
        self._ensure_connection(deadline)
        while pending:
            message = pending[0]
            queue = message.queue
            if queue is not None and queue.name not in self._declared and not queue.private:
                kombu_queue(queue).bind(self._producer.channel).declare()
                self._declared.add(queue.name)
                self._exchanges.update(binding.exchange for binding in queue.bindings)
            if message.exchange_type and message.exchange not in self._exchanges:
                exchange: Any = Exchange(message.exchange, type=message.exchange_type)  # type: ignore[no-untyped-call]
                exchange.bind(self._producer.channel).declare()
                self._exchanges.add(message.exchange)
            envelope = message.envelope
            self._producer.publish(
                envelope.body,
                routing_key=message.routing_key,
                exchange=message.exchange,
                content_type=envelope.content_type or "application/data",
                content_encoding=envelope.content_encoding or "binary",
                headers=dict(envelope.headers),
                **{key: value for key, value in envelope.properties.items() if key in _PROPERTIES},
            )
            pending.popleft()

    def _errors(self) -> tuple[type[BaseException], ...]:
        if self._connection is None:
            return (OSError, BrokerError)
        return (OSError, BrokerError, *self._connection.connection_errors, *self._connection.channel_errors)

    def _drop(self) -> None:
        connection, self._connection, self._producer = self._connection, None, None
        self._declared.clear()
        self._exchanges.clear()
        if connection is not None:
            connection.collect()
