"""``app.events()``: the live stream of events that nodes and clients send about tasks and themselves.

An event is a dict with a ``type`` such as ``task-received`` or ``worker-heartbeat``. As in Celery, a message holds one
event or a list of them. Each receiver has its own queue, which is deleted with it: events are not stored.
"""

from __future__ import annotations

import logging
import math
import time
import uuid
from collections import deque
from collections.abc import Iterator
from typing import Any

from kombu.entity import Exchange, Queue

from greenworker.app.options import HasSettings
from greenworker.app.remote.broadcast import Broadcast, drain, listening, send_command
from greenworker.app.services import connect
from greenworker.base.clock import backoff
from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.drivers import connection_driver_class
from greenworker.broker.schema_changes import NoSchemaError
from greenworker.errors import BrokerError
from greenworker.protocol.events import Event
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

EVENT_TTL = 5.0  # seconds that an event is kept for a receiver that is not consuming
QUEUE_EXPIRES = 60.0  # seconds that a queue outlives its receiver
READ_TIMEOUT = 1.0  # seconds per read; heartbeats are sent between reads
SUBSCRIBE_WAIT = 0.01  # seconds for the first read, during which kombu subscribes on Redis
MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY = 0.2, 5.0  # seconds between reconnect attempts


def event_queue(connection: Any, settings: Settings, routing_key: str, **bounds: float) -> Any:
    """Return a private queue for the events with ``routing_key``, on a kombu connection.

    ``bounds`` are kombu Queue limits, such as ``max_length``. As in Celery, the exchange is a fanout on Redis.
    """
    kind = connection_driver_class(connection).events_exchange
    return Queue(  # type: ignore[no-untyped-call]
        f"{settings.event_queue_prefix}.{uuid.uuid4()}",
        exchange=Exchange(settings.events.exchange, type=kind),  # type: ignore[no-untyped-call]
        routing_key=routing_key,
        durable=False,
        exclusive=True,
        auto_delete=True,
        expires=QUEUE_EXPIRES,
        **bounds,
    )


class Events:
    """Iterates over events, forever or until none has arrived for ``timeout`` seconds.

    It starts by asking all nodes for a heartbeat, so that idle nodes show up too. It reconnects if the connection is
    lost, and misses the events sent in the meantime. Only one thread or greenlet may iterate; others may read
    ``connection_error``.
    """

    def __init__(self, app: HasSettings, timeout: float | None = None) -> None:
        self.connection_error: str | None = None  # why it is disconnected; None while connected
        self._app = app
        self._timeout = math.inf if timeout is None else timeout
        self._deadline = math.inf  # the monotonic time at which the timeout expires
        self._has_connected = False

    def __iter__(self) -> Iterator[Event]:
        """Raise BrokerError or StateFolderError if the first connection fails; after that, only LoginRefusedError."""
        self._reset_deadline()
        try:
            connection = connect(self._app.settings)
        except NoSchemaError as exc:
            logger.warning("Waiting for the first worker: %s", exc)
            connection = self._reconnect()
        while connection is not None:
            try:
                yield from self._receive(connection)
                return
            except BrokerError as exc:
                if not self._has_connected:
                    raise
                self.connection_error = str(exc)
                logger.warning("Events will be missed until the broker is reachable again: %s", exc)
            finally:
                connection.collect()  # release() could block on a dead broker
            connection = self._reconnect()

    def _reset_deadline(self) -> None:
        self._deadline = time.monotonic() + self._timeout

    def _reconnect(self) -> Any:
        """Retry until connected, and return the connection. Return None if the timeout expires first."""
        delays = backoff(MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY)
        while (remaining := self._deadline - time.monotonic()) > 0:
            time.sleep(min(next(delays), remaining))
            try:
                connection = connect(self._app.settings)
            except LoginRefusedError:
                raise
            except BrokerError as exc:
                self.connection_error = str(exc)
            else:
                self.connection_error = None
                return connection
        return None

    def _receive(self, connection: Any) -> Iterator[Event]:
        """Yield events from ``connection`` until the timeout expires. Raise BrokerError if the connection is lost."""
        received: deque[Event] = deque()  # one message's events; the next is read once they are consumed
        settings = self._app.settings
        queue = event_queue(connection, settings, "#", message_ttl=EVENT_TTL)
        accept = (*settings.broker.accept, settings.event_content_type)
        with listening(connection, queue, lambda body: received.extend(_events_in(body)), accept, _drop):
            self._has_connected = True
            drain(connection, SUBSCRIBE_WAIT)
            send_command(connection, Broadcast("heartbeat"), settings)
            while (remaining := self._deadline - time.monotonic()) > 0:
                drain(connection, min(remaining, READ_TIMEOUT))
                connection.heartbeat_check()
                while received:
                    self._reset_deadline()
                    yield received.popleft()


def _events_in(body: Any) -> list[Event]:
    """Return the events in a message, which holds one or a list. Log and drop anything else."""
    events = body if isinstance(body, list) else [body]
    valid = [event for event in events if isinstance(event, dict) and isinstance(event.get("type"), str)]
    if len(valid) < len(events):
        _drop(f"expected an object with a type, got {body!r:.200}")
    return valid


def _drop(reason: object) -> None:
    logger.warning("Dropping an event: %s", reason)
