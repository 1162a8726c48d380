"""Publishes events: callers put them into a buffer of limited size, and one thread publishes many at a time.

The rule this file keeps: to send an event never takes time. While the broker cannot be reached, events wait in the
buffer. If there are too many, the oldest are dropped, counted, and mentioned in the log.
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
from greenworker.broker.drivers import driver_behind
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.errors import BrokerError, PublishError, RefusedError, StateFolderError
from greenworker.protocol.events import EXCHANGE, EncodedEvent, encode_event, encode_events, is_of_task

logger = logging.getLogger(__name__)

BATCH = 500  # events in one message
# Events that are confirmed together, and how long their text may be. A confirm takes some turns of the loop: if each
# message waited for its own, a busy worker would publish fewer events than it makes.
ROUND, ROUND_BYTES = 20 * BATCH, 4 * units.MIB
GATHER_TIME = 0.05  # seconds that events wait for others to share a message with
PUBLISH_TIMEOUT = 5.0  # seconds for one round to be confirmed
RETRY_DELAY = 1.0
STOP_TIMEOUT = 0.5  # seconds to publish the last events, worker-offline among them

_KIND = re.compile(r"[\w.-]+", re.ASCII)

MakeLock = Callable[[], AbstractContextManager[Any]]


class EventBuffer:
    """Events that wait to be published. Any greenlet or thread may use it.

    When there are more than ``limit`` events or ``limit_bytes`` of text, it drops the oldest; ``dropped`` counts them.
    """

    def __init__(self, limit: int, limit_bytes: int, make_lock: MakeLock) -> None:
        self.dropped = 0
        self._limit, self._limit_bytes = limit, limit_bytes
        self._events: deque[EncodedEvent] = deque()
        self._bytes = 0
        self._lock = make_lock()  # for all of the above

    def __len__(self) -> int:
        return len(self._events)

    def put(self, event: EncodedEvent) -> bool:
        """Append one; True if none was waiting. Does not wait."""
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
        """Take out the oldest events: up to ``count``, or fewer if these have ``count_bytes`` of text."""
        taken: list[EncodedEvent] = []
        taken_bytes = 0
        with self._lock:
            while self._events and len(taken) < count and taken_bytes < count_bytes:
                taken.append(event := self._events.popleft())
                taken_bytes += len(event)
            self._bytes -= taken_bytes
        return taken


class EventDispatcher:
    """Sends the events of one node. Any greenlet or thread may call ``send`` and ``tell``.

    ``task_events``: whether events of tasks are wanted, as the settings and remote control say. Callers look at it
    before they make such an event. ``on_switch`` is called when it changes.
    """

    def __init__(
        self,
        publisher: Publisher,
        broker_url: str,
        hostname: str,
        clock: LamportClock,
        *,
        task_events: bool,
        buffer: EventBuffer,
    ) -> None:
        self.on_switch: Callable[[], None] = lambda: None
        self._task_events = task_events
        self._publisher = publisher
        self._exchange_type = driver_behind(broker_url).events_exchange
        self._hostname = hostname
        self._clock = clock
        self._buffer = buffer
        self._unconfirmed: Sequence[Outgoing] = ()  # messages that the thread could not publish yet
        self._trouble = False  # whether the log says that events cannot be published
        self._told_dropped = 0  # the number of dropped events that the log has last mentioned
        self._hurry = threading.Event()  # ends GATHER_TIME
        self._thread = LoopThread("events", self._run)

    @property
    def task_events(self) -> bool:
        """See above."""
        return self._task_events

    @task_events.setter
    def task_events(self, wanted: bool) -> None:
        self._task_events = wanted
        self.on_switch()

    @property
    def running(self) -> bool:
        """Whether events are being published; else they only wait in the buffer."""
        return self._thread.running

    @property
    def dropped(self) -> int:
        """How many events were dropped because the buffer was full."""
        return self._buffer.dropped

    def send(self, kind: str, fields: Mapping[str, Any] | None = None, *, at_once: bool = False, **more: Any) -> None:
        """Send an event; ``kind`` is its type, such as ``worker-online``. Does not wait.

        ``more`` has fields, too, as Celery takes them. An event that cannot be encoded is dropped, and logged.
        ``at_once``: other nodes wait for this one, so it does not wait for more events to share a message with.
        """
        if not _KIND.fullmatch(kind):
            logger.warning("The event %r is not sent: expected a type of words and dashes, such as task-progress", kind)
            return
        try:
            event = encode_event(kind, {**(fields or {}), **more})
        except (TypeError, ValueError, RecursionError) as exc:
            logger.warning("The event %s is not sent: expected fields that JSON can hold: %s", kind, exc)
            return
        self.tell(event)
        if at_once:
            self._hurry.set()

    def tell(self, event: EncodedEvent) -> None:
        """Send an event that is encoded already (see protocol/events.py). Does not wait."""
        if self._buffer.put(event):
            self._thread.ring()

    def message(self, kind: str, fields: Mapping[str, Any]) -> Outgoing:
        """The message for an event, for callers that publish it themselves, together with something else."""
        return self._message([encode_event(kind, fields)])

    def start(self) -> None:
        """Begin to publish. Harmless twice."""
        self._thread.start()

    def stop(self) -> None:
        """Publish what waits, for up to STOP_TIMEOUT, and stop. Harmless twice."""
        self._hurry.set()
        self._thread.stop(STOP_TIMEOUT)

    # --- in the thread ------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._thread.stopping:
            self._thread.wait(IDLE_INTERVAL)
            if len(self._buffer):
                self._hurry.wait(GATHER_TIME)
            self._hurry.clear()
            while not self._published(PUBLISH_TIMEOUT) and not self._thread.pause(RETRY_DELAY):
                pass
        self._published(STOP_TIMEOUT)

    def _published(self, timeout: float) -> bool:
        """Publish all events that wait; False if the broker does not take them now. ``timeout`` is for each round."""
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
                self._tell_trouble(exc)
                return False
            self._unconfirmed = ()
        if self._trouble:
            logger.warning("Events are sent again")
            self._trouble = False
        self._tell_dropped()
        return True

    def _drop_largest(self, refusal: RefusedError) -> None:
        """The broker will never take one of the unconfirmed messages: it is the size that RabbitMQ refuses for good."""
        largest = max(self._unconfirmed, key=lambda message: len(message.envelope.body))
        self._unconfirmed = [message for message in self._unconfirmed if message is not largest]
        logger.warning(
            "Events of %d bytes (%s) are dropped, since the broker will never take them; give them smaller fields: %s",
            len(largest.envelope.body),
            largest.routing_key,
            refusal,
        )

    def _tell_trouble(self, exc: Exception) -> None:
        if not self._trouble:
            logger.warning("Events wait until they can be sent: %s", exc)
            self._trouble = True

    def _tell_dropped(self) -> None:
        """Log how many events were dropped: at the first one, and whenever the number has doubled, so that a broker
        that is always too slow does not fill the log.
        """
        if self.dropped > 2 * self._told_dropped:
            self._told_dropped = self.dropped
            logger.warning(
                "%d events were dropped so far: they came faster than the broker took them, and the buffer was full "
                "([events] buffer_limit and buffer_bytes)",
                self.dropped,
            )

    def _messages(self, events: Sequence[EncodedEvent]) -> list[Outgoing]:
        """The messages for ``events``: adjacent events of tasks travel together, and each other event alone.

        The events stay in order, so that a node's worker-offline is the last one.
        """
        messages: list[Outgoing] = []
        for of_tasks, neighbours in itertools.groupby(events, is_of_task):
            together, size = list(neighbours), BATCH if of_tasks else 1
            messages += [self._message(together[at : at + size]) for at in range(0, len(together), size)]
        return messages

    def _message(self, events: Sequence[EncodedEvent]) -> Outgoing:
        return event_message(events, self._hostname, self._clock, self._exchange_type)


def event_message(events: Sequence[EncodedEvent], hostname: str, clock: LamportClock, exchange_type: str) -> Outgoing:
    """The message for ``events``: one event, or several of tasks. ``hostname`` is the sender's name."""
    last = clock.adjust(clock.value + len(events) - 1)  # a logical time for each, with one use of the clock's lock
    routing_key, envelope = encode_events(events, hostname, os.getpid(), last - len(events) + 1)
    return Outgoing(envelope, routing_key, EXCHANGE, mandatory=False, exchange_type=exchange_type)
