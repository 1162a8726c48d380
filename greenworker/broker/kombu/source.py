"""The source for kombu transports that have no native driver."""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from kombu.entity import Exchange, Queue
from kombu.messaging import Consumer

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, Settlement
from greenworker.broker.source import Source
from greenworker.broker.unsettled import Outbox
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter

logger = logging.getLogger(__name__)

MIN_PAUSE = 0.05  # seconds between polls
MIN_WAIT, MAX_WAIT = 0.05, 0.5  # seconds on the transport's sockets, with and without unsettled messages


def kombu_queue(queue: QueueSpec) -> Any:
    """Return the kombu Queue for ``queue``."""
    if queue.kombu_queue is not None:
        return queue.kombu_queue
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


class KombuSource(Source):
    """A source with one kombu Consumer per queue, all on one channel.

    Most transports poll the broker. Between polls the consumer loop waits here, where a settlement can wake it. The
    pause is short while messages arrive, and backs off to the transport's ``polling_interval``, because polls may cost
    money. Other transports block on their sockets. That wait cannot be interrupted, so it is kept short.
    """

    def __init__(self, connection: Any, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter) -> None:
        self._on_delivery = on_delivery
        self.closed = False
        self._connection = connection
        self._waiter = waiter
        self._channel = connection.channel()
        self._consumers: dict[str, Any] = {}
        self._outbox: Outbox[tuple[int | str, Settlement]] = Outbox()
        self._unsettled: dict[int | str, Any] = {}  # delivery tag -> kombu message; used only by the loop
        self._wanted_prefetch = self._prefetch = 0
        self._stopped = False
        # Seconds, or None if the transport class blocks on its sockets, even if the project has set an interval.
        transport = connection.transport
        blocks = getattr(type(transport), "polling_interval", None) is None
        self._interval: float | None = None if blocks else transport.polling_interval
        self._pause = MIN_PAUSE
        self._poll_at = 0.0  # monotonic
        self._dummy_fd = os.eventfd(0, os.EFD_CLOEXEC)  # never readable; gives the waiter something to wait on
        self._poll_failed = False  # whether the last poll failed

    @property
    def unsettled(self) -> int:
        return len(self._unsettled)

    def visibility_timeout(self) -> float | None:
        """Return the seconds after which the broker redelivers a message that is still held, or None if it does not."""
        if getattr(self._channel, "use_lock_renewal", False):  # Azure Service Bus
            return None
        return getattr(self._channel, "visibility_timeout", getattr(self._channel, "peek_lock_seconds", None))

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            self._outbox.append((delivery.tag, settlement))
            self._waiter.notify()

    def priority_level(self, queue: str, priority: int) -> int:
        if hasattr(self._channel, "priority_steps"):  # Redis
            return int(self._channel.priority(max(0, priority)))
        return 0  # SQS has no priorities, and for the others the order of arrival is what Celery uses

    def keep_alive(self) -> None:
        """Do nothing: kombu's connections cannot send heartbeats from another thread."""

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        with self._detect_loss():
            self._wanted_prefetch = max(1, prefetch)
            self._apply_prefetch()
            for queue in queues:
                self._consume(queue)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        with self._detect_loss():
            self._consume(queue)

    def check_queues(self, queues: Sequence[QueueSpec]) -> None:
        with self._detect_loss():
            for queue in queues:
                with self._as_refusal(queue):
                    kombu_queue(queue).bind(self._channel).declare()

    def cancel_queue(self, name: str) -> None:
        with self._detect_loss():
            consumer = self._consumers.pop(name, None)
            if consumer is not None:
                consumer.cancel()

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        if self._stopped:
            return None
        with self._detect_loss():
            kombu_queue(queue).bind(self._channel).declare()
            for number in range(count):
                message = None if self._stopped else self._channel.basic_get(queue.name)
                if message is None:
                    return number
                self._on_message(origin, message, queue.name)
            return count

    def discard(self, queue: QueueSpec) -> bool:
        with self._detect_loss():
            kombu_queue(queue).bind(self._channel).declare()
            message = self._channel.basic_get(queue.name)  # some transports only estimate the length of a queue
            if message is not None:
                message.requeue()
                return False
            self._channel.queue_delete(queue.name, if_empty=True)
        return True  # kombu does not tell, but a message that has arrived since changes the side queue's mark

    def decode(self, *raw: Any) -> Envelope:
        raise NotImplementedError("kombu delivers messages in decoded form only")

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        self.flush()
        return True

    def set_prefetch(self, count: int) -> None:
        self._wanted_prefetch = max(1, count)

    def set_prefetch_bytes(self, size: int) -> None:
        """Do nothing: most of these brokers only allow small messages."""

    def pump(self, timeout: float) -> None:
        with self._detect_loss():
            self._write()
            self._apply_prefetch()
            received = False
            if self._interval is None:
                received = self._receive(min(timeout, MIN_WAIT if self._unsettled else MAX_WAIT))
            elif (pause := self._poll_at - time.monotonic()) > 0:
                self._waiter.wait(self._dummy_fd, min(timeout, pause))
            else:
                received = self._receive(0.0)
                self._pause = MIN_PAUSE if received else min(self._pause * 2, self._interval)
                self._poll_at = 0.0 if received else time.monotonic() + self._pause
            if received:  # a transport that reads files, or has a backlog, may never wait
                self._waiter.yield_now()
            self._write()

    def _receive(self, timeout: float) -> bool:
        """Deliver the messages that arrive within ``timeout`` seconds, and return whether there were any."""
        try:
            self._connection.drain_events(timeout=max(timeout, 0.001))  # some transports treat 0 as no timeout
        except TimeoutError:
            self._poll_failed = False
            return False
        except self._errors():
            raise
        except Exception as exc:  # usually a message that the transport has removed but cannot decode
            if self._poll_failed:
                raise ConnectionLostError(f"cannot receive messages: {type(exc).__name__}: {exc}") from exc
            self._poll_failed = True
            logger.exception("kombu's transport cannot decode a message, which may be lost")
            return True
        self._poll_failed = False
        return True

    def flush(self) -> None:
        with self._detect_loss():
            self._write()

    def stop(self) -> None:
        if self._stopped:
            return
        self._stopped = True
        with self._detect_loss():
            for name in list(self._consumers):
                self._consumers.pop(name).cancel()

    def close(self) -> None:
        errors: tuple[type[Exception], ...] = (*self._errors(), BrokerError)
        if not self.closed:
            try:
                self.stop()
                self._write()
                for message in self._unsettled.values():
                    message.requeue()  # not every transport requeues when its channel closes
                self._unsettled.clear()
                self._channel.close()
                self.has_closed_cleanly = True
            except errors as exc:
                logger.debug("Error while closing the broker connection: %s", exc)
        self.closed = True
        self._connection.release()
        self._waiter.close()
        if self._dummy_fd >= 0:
            os.close(self._dummy_fd)
            self._dummy_fd = -1

    def _consume(self, queue: QueueSpec) -> None:
        if queue.name in self._consumers:
            return
        with self._as_refusal(queue):
            consumer = Consumer(  # type: ignore[no-untyped-call]
                self._channel,
                queues=[kombu_queue(queue)],
                on_message=lambda message, name=queue.name: self._on_message(name, message),
                accept=None,
            )
            consumer.consume()  # type: ignore[no-untyped-call]
        self._consumers[queue.name] = consumer

    @contextlib.contextmanager
    def _as_refusal(self, queue: QueueSpec) -> Iterator[None]:
        try:
            yield
        except self._errors():
            raise
        except BrokerError:
            raise
        except Exception as exc:  # transports have their own types, for example for a missing predefined queue
            raise BrokerError(f"queue {queue.name}: {type(exc).__name__}: {exc}") from exc

    def _on_message(self, queue: str, message: Any, fetched_from: str = "") -> None:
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
            fetched_from=fetched_from,
        )
        self._on_delivery(delivery)

    def _write(self) -> None:
        for _ in range(len(self._outbox)):
            tag, settlement = self._outbox.popleft()
            message = self._unsettled.pop(tag, None)
            if message is None:
                continue
            self._poll_at = 0.0  # the prefetch may allow another message now
            self._settle(message, settlement)

    @staticmethod
    def _settle(message: Any, settlement: Settlement) -> None:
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
    def _detect_loss(self) -> Iterator[None]:
        if self.closed:
            raise ConnectionLostError("the broker connection is closed")
        try:
            yield
        except self._errors() as exc:
            self.closed = True
            raise ConnectionLostError(f"{type(exc).__name__}: {exc}" if str(exc) else type(exc).__name__) from exc
