"""The Heart step: sends periodic heartbeat events that report this node's liveness and load."""

from __future__ import annotations

import os
import platform
from typing import TYPE_CHECKING, ClassVar

import greenworker
from greenworker.base.clock import Ticker
from greenworker.bootsteps import ConsumerStep
from greenworker.signals import heartbeat_sent

if TYPE_CHECKING:
    from greenworker.consumer.consumer import Consumer

ON_DEMAND_INTERVAL = 60.0  # the ``freq`` reported, in seconds, when heartbeats are only sent on request


class Heart(ConsumerStep["Consumer"]):
    """Sends ``worker-online``, ``worker-heartbeat`` and ``worker-offline`` with Celery's fields.

    If ``[cluster] heartbeat_interval`` is 0, heartbeats are only sent on request.
    """

    name: ClassVar[str] = "heart"
    requires: ClassVar[tuple[str, ...]] = ("events",)
    _ticker: Ticker | None = None

    def start(self, consumer: Consumer) -> None:
        interval = consumer.parts.settings.cluster.heartbeat_interval
        if interval > 0:
            self.beat(consumer, "worker-online")
            self._ticker = Ticker(consumer.parts.timer, interval, lambda: self.beat(consumer))

    def stop(self, consumer: Consumer) -> None:
        ticker, self._ticker = self._ticker, None
        if ticker is not None:
            ticker.stop()
            if consumer.closing.is_set():
                self.beat(consumer, "worker-offline")

    def beat(self, consumer: Consumer, kind: str = "worker-heartbeat") -> None:
        """Send a heartbeat immediately. Safe to call from any greenlet or thread."""
        parts = consumer.parts
        if heartbeat_sent.receivers:
            heartbeat_sent.send(self)
        if parts.handover.replaced:  # its successor speaks for the node
            return
        fields = {
            "freq": parts.settings.cluster.heartbeat_interval or ON_DEMAND_INTERVAL,
            "active": parts.pool.busy,
            "processed": sum(parts.services.dispatcher.started.values()),
            "loadavg": _load_average(),
            "sw_ident": "greenworker",
            "sw_ver": greenworker.__version__,
            "sw_sys": platform.system(),
        }
        parts.events.send(kind, fields)


def _load_average() -> list[float]:
    """Return the 1, 5 and 15 minute load averages, or zeros if they are hidden (ProcSubset=pid)."""
    try:
        return [round(load, 2) for load in os.getloadavg()]
    except OSError:
        return [0.0, 0.0, 0.0]
