"""A source that a test drives by hand, in native threads."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import Delivery, QueueSpec
from greenworker.broker.drivers import make_source
from greenworker.broker.source import SourceOptions
from greenworker.green.native import NativeWaiter
from tests.support.broker.amqp_scenes import number_of
from tests.support.polling import wait_until

QUEUE = QueueSpec("q")
DEADLINE = 20.0


class PumpedSource:
    """A source of any broker that the test pumps, and its deliveries."""

    def __init__(
        self,
        url: str,
        queues: Sequence[QueueSpec] = (QUEUE,),
        prefetch: int = 100,
        *,
        connecting: ConnectionOptions | None = None,
        **options: Any,
    ) -> None:
        self.got: list[Delivery] = []
        waiter = NativeWaiter()
        self.source = make_source(
            url, connecting or ConnectionOptions(), self.got.append, waiter, SourceOptions(**options)
        )
        self.source.start(queues, prefetch)

    @property
    def numbers(self) -> list[int]:
        return [number_of(delivery) for delivery in self.got]

    def pump_until(self, condition: Callable[[], object], timeout: float = DEADLINE) -> None:
        """Pump until ``condition`` holds. Fail after ``timeout`` seconds."""
        wait_until(condition, timeout, state=lambda: f"{len(self.got)} delivered", step=lambda: self.source.pump(0.2))

    def pump_for(self, seconds: float) -> None:
        """Pump for ``seconds``, to check that nothing more arrives or to keep the source working."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            self.source.pump(min(left, 0.1))

    def take(self, count: int, timeout: float = DEADLINE) -> list[Delivery]:
        """Wait for the next ``count`` deliveries, and remove and return them."""
        self.pump_until(lambda: len(self.got) >= count, timeout)
        taken, self.got[:] = self.got[:count], self.got[count:]
        return taken

    def ack_all(self) -> None:
        for delivery in self.got:
            delivery.ack()
        self.got.clear()
        self.source.flush()

    def close(self) -> None:
        self.source.close()
