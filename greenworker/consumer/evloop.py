"""The Evloop step: the receive loop.

There is a single implementation. It blocks in the source's waiter, which is based on gevent, eventlet, plain threads or
kombu's Hub (``worker/hub``). As in Celery, it is reported as ``asynloop`` with the Hub and ``synloop`` without.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.bootsteps import ConsumerStep

if TYPE_CHECKING:
    from collections.abc import Mapping

    from greenworker.consumer.consumer import Consumer

MAX_WAIT = 5.0  # seconds per wait; only a safety net, because the socket or ``wake`` interrupts it


class Evloop(ConsumerStep["Consumer"]):
    """Installs the receive loop, which runs once all steps have started."""

    name: ClassVar[str] = "evloop"
    requires: ClassVar[tuple[str, ...]] = ("tasks",)
    last: ClassVar[bool] = True

    def start(self, consumer: Consumer) -> None:
        consumer.loop = functools.partial(receive, consumer)

    def stop(self, consumer: Consumer) -> None:
        consumer.loop = None

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        return {"loop": "synloop" if consumer.parts.hub is None else "asynloop"}


def receive(consumer: Consumer) -> None:
    """Pump the source until the consumer is stopped. Raises ConnectionLostError."""
    source, parts = consumer.source, consumer.parts
    pool, results, dispatcher, ledger = parts.pool, parts.results, parts.services.dispatcher, parts.services.ledger
    assert source is not None
    seen: object = None
    while not consumer.stopping.is_set():
        # The inputs to the prefetch and the set of consumed queues. They are unchanged in most iterations.
        state = pool.size, dispatcher.deferred, ledger.moving, results.full, not dispatcher.started
        if consumer.called or state != seen:
            seen = state
            consumer.run_calls()
        busy = pool.run_waiting()
        source.pump(0.0 if busy else MAX_WAIT)
    source.flush()
