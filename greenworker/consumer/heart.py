"""The Heart step: sends a regular event that says that this node is alive, and how busy it is."""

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

ASKED_INTERVAL = 60.0  # the interval in seconds that heartbeats name when they are sent only on request


class Heart(ConsumerStep["Consumer"]):
    """Sends ``worker-online``, ``worker-heartbeat`` and ``worker-offline``, with Celery's fields.

    With ``[cluster] heartbeat_interval`` 0 it does so only when asked.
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
        """Send a heartbeat now, besides the regular ones. Any greenlet or thread may call it."""
        parts = consumer.parts
        if heartbeat_sent.receivers:
            heartbeat_sent.send(self)
        fields = {
            "freq": parts.settings.cluster.heartbeat_interval or ASKED_INTERVAL,
            "active": parts.pool.busy,
            "processed": sum(parts.services.dispatcher.started.values()),
            "loadavg": _load_average(),
            "sw_ident": "greenworker",
            "sw_ver": greenworker.__version__,
            "sw_sys": platform.system(),
        }
        parts.events.send(kind, fields)


def _load_average() -> list[float]:
    """The machine's load over the last 1, 5 and 15 minutes; zeros where it is hidden from us (ProcSubset=pid)."""
    try:
        return [round(load, 2) for load in os.getloadavg()]
    except OSError:
        return [0.0, 0.0, 0.0]
