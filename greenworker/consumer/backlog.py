"""The ``backlog`` agent: measures how many messages are waiting in this worker's queues, and for how long.

The depths come from the broker. The ages are estimated from the messages in this worker: the oldest one that is waiting
for a slot, or got one since the last measurement, determines the age. The send time comes from the message's
``timestamp`` property, which greenworker sets and Celery does not.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any, ClassVar

from greenworker.app.services import connection_options
from greenworker.base.records import record
from greenworker.broker.connection import queue_depth
from greenworker.broker.drivers import open_any
from greenworker.consumer.actor import Actor
from greenworker.execution.request import Stage

logger = logging.getLogger(__name__)


@record
class Gauges:
    """One measurement.

    ``depths``: queue -> messages not yet delivered to any worker. ``ages``: queue -> the longest wait in seconds, or
    None if nothing is waiting or the send time is unknown. ``pressure``: waiting messages, here or on the broker, per
    slot of this worker. If it stays above 1, there is enough work for more slots or more workers.
    """

    depths: Mapping[str, int]
    ages: Mapping[str, float | None]
    pressure: float


class Backlog(Actor):
    """``gauges`` holds the latest measurement. It is None before the first one and while disconnected."""

    interval: ClassVar[float] = 5.0
    gauges: Gauges | None = None
    _connection: Any = None
    _measured_at = 0.0  # monotonic

    def act(self) -> None:
        depths = self._depths()
        waiting = self.consumer.parts.pool.waiting + sum(depths.values())
        pressure = waiting / self.consumer.parts.pool.size
        self.gauges = gauges = Gauges(depths, self._ages(list(depths)), round(pressure, 3))
        logger.debug("Backlog: %s", gauges)
        self.measured(gauges)

    def measured(self, gauges: Gauges) -> None:
        """Called in the agent's thread after each measurement. Override it to scale workers, for example."""

    def stop(self) -> None:
        self.gauges = None
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.collect()

    def info(self) -> Mapping[str, Any]:
        return {} if self.gauges is None else asdict(self.gauges)

    def _depths(self) -> dict[str, int]:
        parts = self.consumer.parts
        if self._connection is None:
            # No heartbeats: nothing would send them between measurements, so the broker would close the connection.
            options = replace(connection_options(parts.settings), heartbeat=0)
            self._connection = open_any(parts.settings.broker.url, options)
        try:
            # On Redis an empty queue does not exist, so None means 0.
            return {name: queue_depth(self._connection, name) or 0 for name in self.consumer.queues.names}
        except BaseException:
            self.stop()  # so that the next attempt opens a new connection
            raise

    def _ages(self, queues: list[str]) -> dict[str, float | None]:
        clock = self.consumer.parts.services.clock
        now = clock.monotonic()
        wall_clock_offset = clock.utcnow().timestamp() - now
        ages: dict[str, float | None] = dict.fromkeys(queues)
        for request in self.consumer.parts.services.ledger.at(Stage.WAITING, Stage.RUNNING):
            if request.stage is Stage.RUNNING and request.started_at <= self._measured_at:
                continue  # an earlier measurement covered it
            sent_at = request.message.sent_at
            if isinstance(sent_at, (int, float)) and request.message.eta is None:
                until = now if request.stage is Stage.WAITING else request.started_at
                queue = request.delivery.queue
                ages[queue] = round(max(ages.get(queue) or 0.0, until + wall_clock_offset - sent_at), 1)
        self._measured_at = now
        return ages
