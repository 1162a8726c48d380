"""The publisher of the kombu transports that greenworker has no driver of its own for, made of kombu's own classes.

It is not tuned for speed. Nothing is done about what a transport cannot do, such as confirm messages or hold them back.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from kombu.entity import Exchange
from kombu.messaging import Producer

from greenworker.broker.connection import queue_depth
from greenworker.broker.connection_pool import not_confirmed, not_published
from greenworker.broker.kombu.source import kombu_queue
from greenworker.broker.publisher import Outgoing, PublisherOptions, Replacement, publish_then_ack
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

RETRY_DELAY = 0.2


class KombuPublisher:
    """The Publisher (broker/publisher.py) for these transports, with one connection, for one caller at a time.

    Messages are confirmed only if the transport does that.
    """

    can_park = False
    blocked: str | None = None  # these transports do not tell

    def __init__(self, connect: Callable[[float], Any], options: PublisherOptions) -> None:
        """``connect`` is Driver.connect."""
        self._connect = connect
        self._timeout = options.timeout
        self._lock = threading.Lock()  # guards all below
        self._connection: Any = None
        self._producer: Any = None  # only one for each connection, since kombu's producers never close their channels
        self._declared: set[str] = set()  # queues
        self._exchanges: set[str] = set()

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        deadline = time.monotonic() + (self._timeout if timeout is None else timeout)
        left = deque(messages)
        error = not_published
        while left:
            if not self._lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
                raise not_published("other callers kept the producer connection busy", left)
            try:
                self._publish(left, deadline)
            except BaseException as exc:  # also a time limit thrown into this greenlet: half a message may be written
                errors = self._errors()
                if self._connection is not None:  # the first of ``left`` may have been written
                    error = not_confirmed
                self._drop()
                if not isinstance(exc, errors):
                    raise
                if time.monotonic() >= deadline:
                    raise error(str(exc), left) from exc
                logger.debug("Publishing failed, trying again: %s", exc)
            finally:
                self._lock.release()
            if left:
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

    def _publish(self, left: deque[Outgoing], deadline: float) -> None:
        """Publish the messages of ``left`` in order, and remove each from it when it is published."""
        self._ensure_connection(deadline)
        while left:
            message = left[0]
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
            left.popleft()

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


# Without ``expiration``, which kombu takes in seconds; a worker heeds the header ``expires``.
_PROPERTIES = frozenset({"correlation_id", "reply_to", "priority", "delivery_mode", "message_id", "type"})
