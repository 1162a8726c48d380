"""Early acks: a task starts only after its message is in the in-flight file and the broker has stored the ack.

A crash of the process therefore neither runs the task twice nor loses it silently (see worker/execution.py). The
consumer loop acks for all waiting slots at once, at the cost of one round trip per batch.

If the connection is lost while an ack is in transit, it is unknown whether the broker still has the message. The task
then runs, as it does in Celery.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from greenworker.base.clock import Timer
from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import Envelope, Settlement
from greenworker.broker.source import Source
from greenworker.broker.virtual import encode_message, message_properties
from greenworker.errors import EncodeError
from greenworker.execution.inflight import ACK_SENT, ACK_STORED, SESSION, STARTED, InflightEntry, InflightFile
from greenworker.execution.outcome import Rejected
from greenworker.execution.request import Request
from greenworker.green.base import SlotHandle

logger = logging.getLogger(__name__)

RETRY_INTERVAL = 0.05  # seconds between attempts while the broker is unavailable
# The outcome of a task that must not start, because the broker will redeliver its message.
DISCONNECTED = Rejected("the connection to the broker was lost before the task could start", requeue=True)


class EarlyAcks:
    """Batches early acks. Slots call ``ack``; everything else runs in the consumer loop."""

    def __init__(
        self,
        directory: Path,
        key: str,
        timer: Timer,
        call_soon: Callable[[Callable[[], None]], None],
        source: Callable[[], Source | None],
        *,
        on_acked: Callable[[], None],
    ) -> None:
        """``directory`` and ``key`` locate the in-flight file. ``on_acked`` is called when no slot waits any longer."""
        self._directory = directory
        self._key = key
        self._timer = timer
        self._call_soon = call_soon
        self._source = source
        self._file: InflightFile | None = None
        self._session: InflightEntry | None = None
        self._waiting: dict[Request, SlotHandle | None] = {}  # slots add to these two; the loop removes
        self._new: deque[Request] = deque()
        self._sent: list[Request] = []  # acked, but not yet confirmed
        self._scheduled = False
        self._warned = False
        self._on_acked = on_acked

    def pending(self) -> int:
        """Return the number of slots that wait for their acks."""
        return len(self._waiting)

    def record_session(self) -> None:
        """Record the session of a new connection, so that another worker can release it after a crash."""
        source = self._source()
        self._forget_session()
        if source is not None and source.session:
            try:
                self._session = self._open().add(SESSION, source.session)
            except OSError as exc:
                logger.debug("After a crash, this worker's messages will wait for their lease to expire: %s", exc)

    def close(self) -> None:
        """Delete the in-flight file, unless it still contains tasks."""
        self._forget_session()
        if self._file is not None:
            self._file.close()

    def ack(self, request: Request) -> None:
        """Ack the message and wait until the broker has stored the ack. Set ``request.stopping`` if it must not run.

        The wait ends at the latest when the source drops its connection, or at the shutdown timeout.
        """
        # Parking the slot costs a fraction of a green lock or event.
        run: Any = request.run
        slot = run.handle
        self._waiting[request] = slot
        self._new.append(request)
        if slot is None:  # the solo pool runs tasks in the loop itself
            while not self._flush():
                time.sleep(RETRY_INTERVAL)
        else:
            if not self._scheduled:
                self._scheduled = True
                self._call_soon(self._flush_or_retry)
            slot.park()  # at least once, to consume the wakeup of a thread slot
            while request in self._waiting:
                slot.park()
        if request.inflight is not None:
            request.inflight.mark(STARTED)

    def _flush_or_retry(self) -> None:
        self._scheduled = False
        is_done = self._flush()
        if not is_done and not self._scheduled:
            self._scheduled = True
            self._timer.call_later(RETRY_INTERVAL, lambda: self._call_soon(self._flush_or_retry))

    def _flush(self) -> bool:
        """Ack for the waiting slots and wake them. Return False if some still have to wait for the broker."""
        source = self._source()
        unavailable = source is None or source.unavailable
        postponed = False
        for _ in range(len(self._new)):
            request = self._new.popleft()
            must_not_start = request.stopping is not None or request.delivery.channel.closed
            if must_not_start:
                if request.stopping is None:
                    request.stopping = DISCONNECTED
                self._wake(request)
            elif unavailable:
                self._new.append(request)
                postponed = True
            else:
                self._record(request)
                request.settle(Settlement.ACK)
                self._sent.append(request)
        stored = False
        if source is not None:
            try:
                stored = source.confirm_acks([request.delivery for request in self._sent])
            except ConnectionLostError as exc:  # the next loop iteration will notice it too
                logger.debug("%d early ack(s) are not confirmed: %s", len(self._sent), exc)
        sent = self._sent
        self._sent = []
        for request in sent:
            if request.delivery.channel.closed:
                logger.warning("Task %s starts though its ack is not confirmed; it may also run elsewhere", request)
            elif not stored:
                self._sent.append(request)
                continue
            elif request.inflight is not None:
                request.inflight.mark(ACK_STORED)
            self._wake(request)
        if not self._waiting:
            self._on_acked()
        return not (postponed or self._sent)

    def _wake(self, request: Request) -> None:
        slot = self._waiting.pop(request)
        if slot is not None:
            slot.wake()

    def _record(self, request: Request) -> None:
        delivery = request.delivery
        content = delivery.content
        try:
            message: Sequence[str | bytes]
            if isinstance(content, Envelope):
                message = _as_list(content)
            else:
                message = content.raw
            route = (delivery.queue, delivery.exchange, delivery.routing_key)
            file = self._file
            if file is None:
                file = self._open()
            request.inflight = file.add(ACK_SENT, (request.message.id, request.message.task, *route, message))
        except (OSError, ValueError, EncodeError) as exc:
            level = logging.DEBUG if self._warned else logging.WARNING
            logger.log(
                level,
                "Task %s cannot be recorded in %s, so a crash would lose it without a trace: %s. Check [worker] "
                "state_directory, or use acks_late",
                request,
                self._directory,
                exc,
            )
            self._warned = True

    def _open(self) -> InflightFile:
        if self._file is None:
            self._file = InflightFile.create(self._directory, self._key)
        return self._file

    def _forget_session(self) -> None:
        if self._session is not None:
            self._session.remove()
            self._session = None


def _as_list(envelope: Envelope) -> list[str | bytes]:
    """Return the head and body of a message that exists only in decoded form. Raw messages are tuples instead."""
    head = {
        "content-type": envelope.content_type,
        "content-encoding": envelope.content_encoding,
        "headers": envelope.headers,
        "properties": message_properties(envelope.properties),
    }
    return [encode_message(head), envelope.body]
