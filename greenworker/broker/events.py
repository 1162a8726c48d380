"""Event publishing: callers append to a bounded buffer, and one thread publishes the events in batches.

Invariant: sending an event never blocks. While the broker is unreachable, events accumulate in the buffer. On overflow
the oldest are dropped, counted and reported in the log.
"""

from __future__ import annotations

import itertools
import logging
import os
import re
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from kombu.clocks import LamportClock

from greenworker.base import units
from greenworker.base.threads import IDLE_INTERVAL, LoopThread
from greenworker.broker.drivers import native_driver_class
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.errors import BrokerError, PublishError, RefusedError, StateFolderError
from greenworker.protocol.events import EncodedEvent, encode_event, encode_events, is_task_event

logger = logging.getLogger(__name__)

BATCH = 500  # events per message
# Maximum number and size of the events confirmed in one round. A confirm takes several loop iterations, so if each
# message waited for its own, a busy worker would produce events faster than it publishes them.
ROUND, ROUND_BYTES = 20 * BATCH, 4 * units.MIB
BATCH_DELAY = 0.05  # seconds to wait for more events to share a message
PUBLISH_TIMEOUT = 5.0  # seconds to wait for the confirms of one round
RETRY_DELAY = 1.0
STOP_TIMEOUT = 0.5  # seconds to publish the last events, including worker-offline

_KIND = re.compile(r"[\w.-]+", re.ASCII)

type MakeLock = Callable[[], AbstractContextManager[Any]]


class EventBuffer:
    """Events waiting to be published. Safe to use from any greenlet or thread.

    Above ``limit`` events or ``limit_bytes`` of text, the oldest events are dropped and counted in ``dropped``.
    """

    def __init__(self, limit: int, limit_bytes: int, make_lock: MakeLock) -> None:
        self.dropped = 0
        self._limit, self._limit_bytes = limit, limit_bytes
        self._events: deque[EncodedEvent] = deque()
        self._bytes = 0
        self._lock = make_lock()  # guards all of the above

    def __len__(self) -> int:
        return len(self._events)

    def put(self, event: EncodedEvent) -> bool:
        """Append an event without blocking. Return True if the buffer was empty."""
        events = self._events
        with self._lock:
            first = not events
            events.append(event)
            self._bytes += len(event)
            while len(events) > self._limit or self._bytes > self._limit_bytes:
                self._bytes -= len(events.popleft())
                self.dropped += 1
        return first

    def take(self, count: int, count_bytes: int) -> list[EncodedEvent]:
        """Remove and return up to ``count`` of the oldest events, stopping once they total ``count_bytes``."""
        taken: list[EncodedEvent] = []
        taken_bytes = 0
        with self._lock:
            while self._events and len(taken) < count and taken_bytes < count_bytes:
                taken.append(event := self._events.popleft())
                taken_bytes += len(event)
            self._bytes -= taken_bytes
        return taken


class EventDispatcher:
    """Sends one node's events. Any greenlet or thread may call ``send`` and ``send_encoded``.

    ``task_events`` says whether task events are enabled, by the settings or by remote control. Callers check it before
    they build such an event. ``on_switch`` is called when it changes.
    """

    def __init__(
        self,
        publisher: Publisher,
        broker_url: str,
        hostname: str,
        clock: LamportClock,
        *,
        exchange: str,
        task_events: bool,
        buffer: EventBuffer,
    ) -> None:
        self.on_switch: Callable[[], None] = lambda: None
        self._task_events = task_events
        self._publisher = publisher
        self._exchange = exchange
        self._exchange_type = native_driver_class(broker_url).events_exchange
        self._hostname = hostname
        self._clock = clock
        self._buffer = buffer
        self._unconfirmed: Sequence[Outgoing] = ()  # messages that the thread has not been able to publish yet
        self._failure_logged = False  # whether a publishing failure has been logged
        self._logged_dropped = 0  # the dropped count that was last logged
        self._skip_delay = threading.Event()  # cuts BATCH_DELAY short
        self._thread = LoopThread("events", self._run)

    @property
    def task_events(self) -> bool:
        """Whether task events are enabled."""
        return self._task_events

    @task_events.setter
    def task_events(self, enabled: bool) -> None:
        self._task_events = enabled
        self.on_switch()

    @property
    def running(self) -> bool:
        """Whether events are being published. If not, they stay in the buffer."""
        return self._thread.running

    @property
    def dropped(self) -> int:
        """The number of events dropped because the buffer was full."""
        return self._buffer.dropped

    def send(self, kind: str, fields: Mapping[str, Any] | None = None, *, at_once: bool = False, **more: Any) -> None:
        """Send an event of type ``kind``, such as ``worker-online``, without blocking.

        Fields may also be passed as keyword arguments, as in Celery. An event that cannot be encoded is logged and
        dropped. ``at_once`` skips the batching delay, for events that other nodes are waiting for.
        """
        if not _KIND.fullmatch(kind):
            logger.warning("Event %r not sent: expected a type made of words and dashes, such as task-progress", kind)
            return
        try:
            event = encode_event(kind, {**(fields or {}), **more})
        except (TypeError, ValueError, RecursionError) as exc:
            logger.warning("Event %s not sent: expected JSON-serializable fields: %s", kind, exc)
            return
        self.send_encoded(event)
        if at_once:
            self._skip_delay.set()

    def send_encoded(self, event: EncodedEvent) -> None:
        """Send an already encoded event (see protocol/events.py) without blocking."""
        if self._buffer.put(event):
            self._thread.notify()

    def message(self, kind: str, fields: Mapping[str, Any]) -> Outgoing:
        """Return the message for an event, for callers that publish it themselves along with other messages."""
        return self._message([encode_event(kind, fields)])

    def start(self) -> None:
        """Start publishing. Idempotent."""
        self._thread.start()

    def stop(self) -> None:
        """Flush the buffer for up to STOP_TIMEOUT, then stop. Idempotent."""
        self._skip_delay.set()
        self._thread.stop(STOP_TIMEOUT)

    # --- publishing thread ------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._thread.stopping:
            self._thread.wait(IDLE_INTERVAL)
            if len(self._buffer):
                self._skip_delay.wait(BATCH_DELAY)
            self._skip_delay.clear()
            while not self._flush(PUBLISH_TIMEOUT) and not self._thread.pause(RETRY_DELAY):
                pass
        self._flush(STOP_TIMEOUT)

    def _flush(self, timeout: float) -> bool:
        """Publish all buffered events, with ``timeout`` per round. Return False if the broker does not accept them."""
        while self._unconfirmed or len(self._buffer):
            self._unconfirmed = self._unconfirmed or self._messages(self._buffer.take(ROUND, ROUND_BYTES))
            try:
                self._publisher.publish(self._unconfirmed, timeout)
            except (BrokerError, StateFolderError) as exc:
                if isinstance(exc, PublishError) and exc.unpublished is not None:
                    self._unconfirmed = list(exc.unpublished)
                if isinstance(exc, RefusedError) and exc.final and self._unconfirmed:
                    self._drop_largest(exc)
                    continue
                self._log_failure(exc)
                return False
            self._unconfirmed = ()
        if self._failure_logged:
            logger.warning("Sending events has resumed")
            self._failure_logged = False
        self._log_dropped()
        return True

    def _drop_largest(self, refusal: RefusedError) -> None:
        """Drop the largest unconfirmed message. RabbitMQ refuses a message permanently only for its size."""
        largest = max(self._unconfirmed, key=lambda message: len(message.envelope.body))
        self._unconfirmed = [message for message in self._unconfirmed if message is not largest]
        logger.warning(
            "Dropping %d bytes of events (%s) that the broker will never accept; use smaller fields: %s",
            len(largest.envelope.body),
            largest.routing_key,
            refusal,
        )

    def _log_failure(self, exc: Exception) -> None:
        if not self._failure_logged:
            logger.warning("Cannot send events, buffering them: %s", exc)
            self._failure_logged = True

    def _log_dropped(self) -> None:
        """Log the number of dropped events at the first drop and whenever it doubles.

        This keeps a permanently slow broker from flooding the log.
        """
        if self.dropped > 2 * self._logged_dropped:
            self._logged_dropped = self.dropped
            logger.warning(
                "%d event(s) dropped so far: they were produced faster than the broker accepted them, and the buffer "
                "was full ([events] buffer_limit and buffer_bytes)",
                self.dropped,
            )

    def _messages(self, events: Sequence[EncodedEvent]) -> list[Outgoing]:
        """Return the messages for ``events``. Consecutive task events share a message; other events get one each.

        The order is preserved, so worker-offline is always a node's last event.
        """
        messages: list[Outgoing] = []
        for are_task_events, run in itertools.groupby(events, is_task_event):
            group, size = list(run), BATCH if are_task_events else 1
            messages += [self._message(group[at : at + size]) for at in range(0, len(group), size)]
        return messages

    def _message(self, events: Sequence[EncodedEvent]) -> Outgoing:
        return event_message(events, self._hostname, self._clock, self._exchange, self._exchange_type)


def event_message(
    events: Sequence[EncodedEvent], hostname: str, clock: LamportClock, exchange: str, exchange_type: str
) -> Outgoing:
    """Return the message for one event or for several task events. ``hostname`` is the sender's node name."""
    last = clock.adjust(clock.value + len(events) - 1)  # one tick per event, taking the clock's lock only once
    routing_key, envelope = encode_events(events, hostname, os.getpid(), last - len(events) + 1)
    return Outgoing(envelope, routing_key, exchange, mandatory=False, exchange_type=exchange_type, is_event=True)
