"""The source of the kombu transports that greenworker has no driver of its own for, made of kombu's own classes.

Most of these transports ask the broker for messages again and again. Between two questions the loop waits here, where
settlements wake it. The pause is short while messages come, and grows to the transport's ``polling_interval``, since
questions may cost money. Other transports wait on their sockets. That wait cannot be ended from outside, and so it is
short.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from kombu.entity import Exchange, Queue
from kombu.messaging import Consumer

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, Settlement
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter

logger = logging.getLogger(__name__)

SHORTEST_PAUSE = 0.05  # seconds between two questions for messages
SHORTEST_WAIT, LONGEST_WAIT = 0.05, 0.5  # on the transport's sockets: with and without messages that may be settled


def kombu_queue(queue: QueueSpec) -> Any:
    """``queue`` as kombu declares it."""
    if queue.declared_as is not None:
        return queue.declared_as
    exchange = Exchange(queue.exchange, type=queue.exchange_type, durable=True)  # type: ignore[no-untyped-call]
    return Queue(  # type: ignore[no-untyped-call]
        queue.name,
        exchange=exchange,
        routing_key=queue.routing_key or queue.name,
        durable=queue.durable,
        max_priority=queue.max_priority,
        queue_arguments=dict(queue.arguments) or None,
        no_declare=not queue.declare,
    )


class KombuSource:
    """The Source (broker/source.py) over kombu's Consumer, one for each queue, on one channel."""

    session = ""

    def __init__(self, connection: Any, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter) -> None:
        self.on_delivery = on_delivery
        self.closed = False
        self._connection = connection
        self._waiter = waiter
        self._channel = connection.channel()
        self._consumers: dict[str, Any] = {}
        self._outbox: deque[tuple[int | str, Settlement]] = deque()  # filled from anywhere, emptied by the loop
        self._unsettled: dict[int | str, Any] = {}  # delivery tag -> kombu's message; used by the loop only
        self._wanted_prefetch = self._prefetch = 0
        self._stopped = False
        # Seconds; None: it waits on its sockets, as its class says. A project may give an interval even then.
        transport = connection.transport
        waits = getattr(type(transport), "polling_interval", None) is None
        self._interval: float | None = None if waits else transport.polling_interval
        self._pause = SHORTEST_PAUSE
        self._ask_at = 0.0  # monotonic
        self._silent_fd = os.eventfd(0, os.EFD_CLOEXEC)  # never readable: what to wait on
        self._troubled = False  # whether the last question for messages has failed

    @property
    def away(self) -> bool:
        return self.closed

    @property
    def unsettled(self) -> int:
        return len(self._unsettled)

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            self._outbox.append((delivery.tag, settlement))
            self._waiter.ring()

    def wake(self) -> None:
        if not self.closed:
            self._waiter.ring()

    def keep_alive(self) -> None:
        """Does nothing: kombu's connections cannot send heartbeats from another thread."""

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        with self._telling_loss():
            self._wanted_prefetch = max(1, prefetch)
            self._apply_prefetch()
            for queue in queues:
                self._consume(queue)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        with self._telling_loss():
            self._consume(queue)

    def cancel_queue(self, name: str) -> None:
        with self._telling_loss():
            consumer = self._consumers.pop(name, None)
            if consumer is not None:
                consumer.cancel()

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        if self._stopped:
            return None
        with self._telling_loss():
            kombu_queue(queue).bind(self._channel).declare()
            for number in range(count):
                message = None if self._stopped else self._channel.basic_get(queue.name)
                if message is None:
                    return number
                self._on_message(origin, message)
            return count

    def discard(self, queue: QueueSpec) -> None:
        with self._telling_loss():
            self._channel.queue_delete(queue.name, if_empty=True)

    def release(self, session: str) -> None:
        """Does nothing: these brokers have their own timeouts."""

    def decode(self, *raw: Any) -> Envelope:
        raise NotImplementedError("kombu delivers messages in decoded form only")

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        self.flush()
        return True

    def set_prefetch(self, count: int) -> None:
        self._wanted_prefetch = max(1, count)

    def set_prefetch_bytes(self, size: int) -> None:
        """Does nothing: most of these brokers allow small messages only."""

    def pump(self, timeout: float) -> None:
        with self._telling_loss():
            self._write()
            self._apply_prefetch()
            if self._interval is None:
                self._receive(min(timeout, SHORTEST_WAIT if self._unsettled else LONGEST_WAIT))
            elif (pause := self._ask_at - time.monotonic()) > 0:
                self._waiter.wait(self._silent_fd, min(timeout, pause))
            else:
                came = self._receive(0.0)
                self._pause = SHORTEST_PAUSE if came else min(self._pause * 2, self._interval)
                self._ask_at = 0.0 if came else time.monotonic() + self._pause
            self._write()

    def _receive(self, timeout: float) -> bool:
        """Have the transport pass on messages that come within ``timeout`` seconds; returns whether there were any."""
        try:
            self._connection.drain_events(timeout=max(timeout, 0.001))  # 0 means for ever to some transports
        except TimeoutError:
            self._troubled = False
            return False
        except self._errors():
            raise
        except Exception as exc:  # most transports raise it for a message that they cannot read, and have removed
            if self._troubled:
                raise ConnectionLostError(f"no messages can be received: {type(exc).__name__}: {exc}") from exc
            self._troubled = True
            logger.exception("A message cannot be read by kombu's transport, and may be lost")
            return True
        self._troubled = False
        return True

    def flush(self) -> None:
        with self._telling_loss():
            self._write()

    def stop(self) -> None:
        if self._stopped:
            return
        self._stopped = True
        with self._telling_loss():
            for name in list(self._consumers):
                self._consumers.pop(name).cancel()

    def close(self) -> None:
        errors: tuple[type[Exception], ...] = (*self._errors(), BrokerError)
        if not self.closed:
            try:
                self.stop()
                self._write()
                for message in self._unsettled.values():
                    message.requeue()  # not every transport does it when its channel is closed
                self._unsettled.clear()
                self._channel.close()
            except errors as exc:
                logger.debug("Closing the broker connection: %s", exc)
        self.closed = True
        self._connection.release()
        self._waiter.close()
        if self._silent_fd >= 0:
            os.close(self._silent_fd)
            self._silent_fd = -1

    def _consume(self, queue: QueueSpec) -> None:
        if queue.name in self._consumers:
            return
        try:
            consumer = Consumer(  # type: ignore[no-untyped-call]
                self._channel,
                queues=[kombu_queue(queue)],
                on_message=lambda message, name=queue.name: self._on_message(name, message),
                accept=None,
            )
            consumer.consume()  # type: ignore[no-untyped-call]
        except self._errors():
            raise
        except Exception as exc:  # transports have their own, such as for a queue that has to exist and does not
            raise BrokerError(f"queue {queue.name}: {type(exc).__name__}: {exc}") from exc
        self._consumers[queue.name] = consumer

    def _on_message(self, queue: str, message: Any) -> None:
        self._unsettled[message.delivery_tag] = message
        if self._stopped:
            self._outbox.append((message.delivery_tag, Settlement.REQUEUE))
            return
        info = message.delivery_info or {}
        delivery = Delivery(
            tag=message.delivery_tag,
            queue=queue,
            content=Envelope(
                message.body,
                message.content_type,
                message.content_encoding,
                message.headers or {},
                message.properties or {},
            ),
            exchange=info.get("exchange") or "",
            routing_key=info.get("routing_key") or queue,
            redelivered=bool(info.get("redelivered")),
            channel=self,
        )
        self.on_delivery(delivery)

    def _write(self) -> None:
        for _ in range(len(self._outbox)):
            tag, settlement = self._outbox.popleft()
            message = self._unsettled.pop(tag, None)
            if message is None:
                continue
            self._ask_at = 0.0  # there may be room for another one now
            if settlement is Settlement.ACK:
                message.ack()
            elif settlement is Settlement.DISCARD:
                message.reject()
            else:
                message.requeue()

    def _apply_prefetch(self) -> None:
        if self._wanted_prefetch != self._prefetch:
            self._prefetch = self._wanted_prefetch
            self._channel.basic_qos(0, self._prefetch, False)

    def _errors(self) -> tuple[type[Exception], ...]:
        return (OSError, *self._connection.connection_errors, *self._connection.channel_errors)

    @contextlib.contextmanager
    def _telling_loss(self) -> Iterator[None]:
        if self.closed:
            raise ConnectionLostError("the broker connection is closed")
        try:
            yield
        except self._errors() as exc:
            self.closed = True
            raise ConnectionLostError(f"{type(exc).__name__}: {exc}" if str(exc) else type(exc).__name__) from exc
