"""The agent ``backlog``: measures how many messages wait in the queues of this worker, and for how long.

The broker tells how many. How long is worked out from messages that this worker has: of those that wait for a slot, or
got one since the last look, the one that was sent the longest ago counts. The time of sending is in the message's
property ``timestamp``, which greenworker sets and Celery does not.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from typing import Any, ClassVar

from greenworker.app.services import connection_options
from greenworker.base.records import record
from greenworker.base.threads import let_others_run
from greenworker.broker.connection import queue_depth
from greenworker.broker.drivers import open_any
from greenworker.consumer.actor import Actor
from greenworker.execution.request import Request, Stage

logger = logging.getLogger(__name__)

CHUNK = 100  # messages looked at in one turn


@record
class Gauges:
    """What one look found.

    ``depths``: queue -> messages that no worker has taken. ``ages``: queue -> the longest wait in seconds; None if
    nothing waits, or the time of sending is not known. ``pressure``: messages that wait, here or on the broker, per
    slot of this worker. While it stays above 1, there is work for more slots or more workers.
    """

    depths: Mapping[str, int]
    ages: Mapping[str, float | None]
    pressure: float


class Backlog(Actor):
    """``gauges`` has the last measurement; None before the first one, and while there is no connection."""

    interval: ClassVar[float] = 5.0
    gauges: Gauges | None = None
    _connection: Any = None
    _looked_at = 0.0  # monotonic

    def act(self) -> None:
        depths = self._depths()
        waiting = self.consumer.parts.pool.waiting + sum(depths.values())
        pressure = waiting / self.consumer.parts.pool.size
        self.gauges = gauges = Gauges(depths, self._ages(list(depths)), round(pressure, 3))
        logger.debug("Backlog: %s", gauges)
        self.measured(gauges)

    def measured(self, gauges: Gauges) -> None:
        """Called after every look, in the agent's thread. A subclass may override it, to scale workers for instance."""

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
            # No heartbeats: nobody would send them between two looks, and the broker would close the connection.
            options = replace(connection_options(parts.settings), heartbeat=0)
            self._connection = open_any(parts.settings.broker.url, options)
        try:
            # On Redis an empty queue does not exist, hence 0 for None.
            return {name: queue_depth(self._connection, name) or 0 for name in self.consumer.queues.names}
        except BaseException:
            self.stop()  # so that the next try opens a new connection
            raise

    def _ages(self, queues: list[str]) -> dict[str, float | None]:
        clock = self.consumer.parts.services.clock
        now = clock.monotonic()
        sent_to_now = clock.utcnow().timestamp() - now
        ages: dict[str, float | None] = dict.fromkeys(queues)
        for number, request in enumerate(self._recent(), 1):
            if number % CHUNK == 0:
                let_others_run()  # each message is decoded again, which takes 20 us: let other greenlets run in between
            sent_at = request.delivery.envelope.properties.get("timestamp")
            if isinstance(sent_at, (int, float)) and request.message.eta is None:
                until = now if request.stage is Stage.WAITING else request.started_at
                queue = request.delivery.queue
                ages[queue] = round(max(ages.get(queue) or 0.0, until + sent_to_now - sent_at), 1)
        self._looked_at = now
        return ages

    def _recent(self) -> Iterator[Request]:
        """The requests that wait for a slot, and those that got one since the last look."""
        for request in self.consumer.parts.services.ledger.at(Stage.WAITING, Stage.RUNNING):
            if request.stage is Stage.WAITING or request.started_at > self._looked_at:
                yield request
