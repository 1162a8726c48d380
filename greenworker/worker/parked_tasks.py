"""Keeps a Celery project's parked tasks within its reach, as if the worker held them like Celery's.

* On RabbitMQ, each gets a copy from which ``inspect scheduled`` lists it. The broker itself delivers it to any worker.
* On Redis, only greenworker's workers deliver them. So the last one to stop returns them to their queues.

Holding them as Celery does was rejected. RabbitMQ closes a channel that keeps a message for 30 minutes, and a prefetch
that grows by thousands would take the other workers' share of a backlog.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence

from greenworker.app.services import driver_for, publisher_options
from greenworker.base.threads import QueueThread
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BrokerError
from greenworker.execution.middleware.base import Middleware
from greenworker.settings import Settings

logger = logging.getLogger(__name__)

BATCH = 1_000  # copies for each connection
BATCH_DELAY = 0.2  # seconds for the next batch to fill
COPY_TIMEOUT = 5.0  # seconds for a batch
REFUSED_DELAY = 60.0  # seconds without copies after an error, each of which RabbitMQ logs
RETURN_TIMEOUT = 10.0  # seconds; it must fit into HANG_TIMEOUT (worker/shutdown.py)


class ParkedTasks(Middleware):
    """Thread-safe."""

    def __init__(self, settings: Settings, is_restarting: Callable[[], bool]) -> None:
        self._driver = driver_for(settings)
        self._options = publisher_options(settings)
        self._is_restarting = is_restarting
        self._thread = QueueThread("parked-copies", self._copy, max_batch=BATCH, persistent=False)
        self._refused_until = 0.0  # monotonic; written by the thread
        self._is_started = False

    def start(self) -> None:
        """Note that this worker may park tasks."""
        self._is_started = True

    def on_moved(self, outgoing: Outgoing) -> None:
        is_permanent = outgoing.queue is None  # the copies of a temporary queue would outlive it
        if outgoing.delay and is_permanent and self._driver.has_delay_exchanges:
            self._thread.put(outgoing)
            self._thread.start()

    def stop(self) -> None:
        """Call this once the consumer has closed its connection. Idempotent."""
        self._thread.stop(COPY_TIMEOUT)
        was_started, self._is_started = self._is_started, False
        if not was_started or self._is_restarting():
            return
        try:
            count = self._driver.return_parked(self._options, time.monotonic() + RETURN_TIMEOUT)
        except BrokerError as exc:
            logger.warning(
                "Delayed tasks may still wait where only greenworker's workers find them: %s. If you go back to "
                "Celery's workers, run: greenworker unpark",
                exc,
            )
            return
        if count:
            logger.info("Returned %d delayed task(s) to their queues, because no other greenworker worker runs", count)

    def _copy(self, parked: Sequence[Outgoing]) -> Sequence[Outgoing]:
        if time.monotonic() < self._refused_until:
            return ()
        try:
            self._driver.list_as_parked(parked, COPY_TIMEOUT)
        except BrokerError as exc:
            self._refused_until = time.monotonic() + REFUSED_DELAY
            logger.warning(
                "inspect scheduled will not list the tasks that are parked in this minute, but they will run: %s. The "
                "user must be allowed to configure and read QUEUE.greenworker.scheduled",
                exc,
            )
        if len(parked) < BATCH:
            self._thread.pause(BATCH_DELAY)
        return ()
