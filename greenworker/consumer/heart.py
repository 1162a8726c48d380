"""The Heart step: sends periodic heartbeat events that report this node's liveness and load."""

from __future__ import annotations

import math
import os
import platform
import time
from typing import TYPE_CHECKING, ClassVar

import greenworker
from greenworker.base.clock import Ticker
from greenworker.bootsteps import ConsumerStep
from greenworker.signals import heartbeat_sent

if TYPE_CHECKING:
    from greenworker.consumer.consumer import Consumer

ON_DEMAND_INTERVAL = 60.0  # the ``freq`` reported, in seconds, when heartbeats are only sent on request
MAX_RATE = 5.0  # heartbeats a second from all nodes together, each of which receives them all


class Heart(ConsumerStep["Consumer"]):
    """Sends ``worker-online``, ``worker-heartbeat`` and ``worker-offline`` with Celery's fields.

    If ``[cluster] heartbeat_interval`` is 0, heartbeats are only sent on request. If it is not set, a node in a large
    cluster skips heartbeats to stay within MAX_RATE, and announces that in ``freq``.
    """

    name: ClassVar[str] = "heart"
    requires: ClassVar[tuple[str, ...]] = ("events",)
    _ticker: Ticker | None = None
    _skips = 0  # intervals that remain without an event
    due_at = math.inf  # monotonic; after that, StandIn repeats the last ``fields`` and advances this

    def start(self, consumer: Consumer) -> None:
        interval = consumer.parts.settings.cluster.heartbeat_interval
        if interval > 0:
            self.beat(consumer, "worker-online")
            self._ticker = Ticker(consumer.parts.timer, interval, lambda: self._tick(consumer))

    def stop(self, consumer: Consumer) -> None:
        ticker, self._ticker = self._ticker, None
        if ticker is not None:
            ticker.stop()
            if consumer.closing.is_set():
                self.beat(consumer, "worker-offline")

    def _tick(self, consumer: Consumer) -> None:
        if self._skips <= 0:
            self.beat(consumer)
            return
        self._skips -= 1
        heartbeat_sent.send(self)  # liveness probes depend on it

    def beat(self, consumer: Consumer, kind: str = "worker-heartbeat") -> None:
        """Send a heartbeat immediately. Safe to call from any greenlet or thread."""
        parts = consumer.parts
        if heartbeat_sent.receivers:
            heartbeat_sent.send(self)
        if not parts.handover.speaks_for(parts.hostname):
            return
        interval, intervals = parts.settings.cluster.heartbeat_interval, 1
        if interval and parts.settings.origin("cluster", "heartbeat_interval").is_default:
            intervals = math.ceil(consumer.cluster.members.count / (MAX_RATE * interval))
        self._skips = intervals - 1
        self.fields = {
            "freq": interval * intervals or ON_DEMAND_INTERVAL,
            "active": parts.pool.busy,
            "processed": sum(parts.services.dispatcher.started.values()),
            "loadavg": _load_average(),
            "sw_ident": "greenworker",
            "sw_ver": greenworker.__version__,
            "sw_sys": platform.system(),
        }
        self.due_at = time.monotonic() + (interval * intervals or math.inf)
        parts.events.send(kind, self.fields)


def _load_average() -> list[float]:
    """Return the 1, 5 and 15 minute load averages, or zeros if they are hidden (ProcSubset=pid)."""
    try:
        return [round(load, 2) for load in os.getloadavg()]
    except OSError:
        return [0.0, 0.0, 0.0]
