"""``app.events()``: the live stream of events that nodes and clients send about tasks and themselves.

An event is a dictionary with a ``type`` such as ``task-received`` or ``worker-heartbeat``. As in Celery, a message
holds one event or a list of them. Each receiver has its own queue, which disappears with it: events are not kept.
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
from greenworker.app.remote.broadcast import Broadcast, drain, listening, tell
from greenworker.app.services import connection_options
from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.drivers import driver_over, open_any
from greenworker.errors import BrokerError
from greenworker.protocol.events import EXCHANGE, Event

logger = logging.getLogger(__name__)

EVENT_TTL = 5.0  # seconds that an event waits for a receiver that does not read
QUEUE_EXPIRES = 60.0  # seconds that a queue outlives its receiver
ONE_WAIT = 1.0  # seconds of one read; heartbeats are sent between two reads
SUBSCRIBE_WAIT = 0.01  # seconds of the first read, during which kombu subscribes if the broker is Redis
SHORTEST_PAUSE, LONGEST_PAUSE = 0.2, 5.0  # seconds between tries to connect again


def event_queue(connection: Any, routing_key: str, **bounds: float) -> Any:
    """A queue for one receiver, bound to the events with this ``routing_key``, on a kombu connection.

    ``bounds`` are limits of a kombu Queue, such as ``max_length``. As in Celery, the exchange is a fanout one on Redis.
    """
    kind = driver_over(connection).events_exchange
    return Queue(  # type: ignore[no-untyped-call]
        f"{EXCHANGE}.{uuid.uuid4()}",
        exchange=Exchange(EXCHANGE, type=kind),  # type: ignore[no-untyped-call]
        routing_key=routing_key,
        durable=False,
        exclusive=True,
        auto_delete=True,
        expires=QUEUE_EXPIRES,
        **bounds,
    )


class Events:
    """Iterates over events: forever, or until none has come for ``timeout`` seconds.

    At the start it asks all nodes for a heartbeat, so that idle nodes show up too. A lost connection is opened again;
    the events sent in between are missed. Only one thread or greenlet may iterate; others may read ``trouble``.
    """

    def __init__(self, app: HasSettings, timeout: float | None = None) -> None:
        self.trouble: str | None = None  # why there is no connection at the moment; None if there is one
        self._app = app
        self._timeout = math.inf if timeout is None else timeout
        self._quiet_at = math.inf  # when the timeout ends, on the monotonic clock
        self._began = False  # whether it has connected once

    def __iter__(self) -> Iterator[Event]:
        """Raises BrokerError or StateFolderError if the first connection fails; later on, only LoginRefusedError."""
        self._heard()
        connection = self._connect()
        while connection is not None:
            try:
                yield from self._received(connection)
                return
            except BrokerError as exc:
                if not self._began:
                    raise
                self.trouble = str(exc)
                logger.warning("Events are missed until the broker is back: %s", exc)
            finally:
                connection.collect()  # release() might wait for a broker that is gone
            connection = self._reconnect()

    def _heard(self) -> None:
        self._quiet_at = time.monotonic() + self._timeout

    def _connect(self) -> Any:
        settings = self._app.settings
        return open_any(
            settings.broker.url, connection_options(settings), time.monotonic() + settings.broker.connect_timeout
        )

    def _reconnect(self) -> Any:
        """Try until there is a connection; returns None if the timeout ends first."""
        pause = SHORTEST_PAUSE
        while (left := self._quiet_at - time.monotonic()) > 0:
            time.sleep(min(pause, left))
            pause = min(2 * pause, LONGEST_PAUSE)
            try:
                connection = self._connect()
            except LoginRefusedError:
                raise
            except BrokerError as exc:
                self.trouble = str(exc)
            else:
                self.trouble = None
                return connection
        return None

    def _received(self, connection: Any) -> Iterator[Event]:
        """The events from ``connection``, until the timeout ends. Raises BrokerError when the connection is lost."""
        received: deque[Event] = deque()  # the events of one message; the next message is read once they are used up
        queue = event_queue(connection, "#", message_ttl=EVENT_TTL)
        accept = self._app.settings.broker.accept
        with listening(connection, queue, lambda body: received.extend(_events_in(body)), accept, _drop):
            self._began = True
            drain(connection, SUBSCRIBE_WAIT)
            tell(connection, Broadcast("heartbeat"))
            while (left := self._quiet_at - time.monotonic()) > 0:
                drain(connection, min(left, ONE_WAIT))
                connection.heartbeat_check()
                while received:
                    self._heard()
                    yield received.popleft()


def _events_in(body: Any) -> list[Event]:
    """The events of a message, which holds one or a list of them. Anything else is dropped with a log line."""
    events = body if isinstance(body, list) else [body]
    valid = [event for event in events if isinstance(event, dict) and isinstance(event.get("type"), str)]
    if len(valid) < len(events):
        _drop(f"expected an object with a type, got {body!r:.200}")
    return valid


def _drop(reason: object) -> None:
    logger.warning("An event is dropped: %s", reason)
