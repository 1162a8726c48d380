"""The driver for every kombu transport that has no native greenworker driver.

A driver for a specific transport can subclass it and override ``open``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from greenworker.broker.connection import KOMBU_PREFIX, ConnectionOptions, open_kombu
from greenworker.broker.driver import Driver

if TYPE_CHECKING:
    from greenworker.broker.delivery import Delivery
    from greenworker.broker.publisher import Publisher, PublisherOptions
    from greenworker.broker.source import Source, SourceOptions
    from greenworker.green.base import LoopWaiter


class KombuDriver(Driver):
    """See Driver."""

    @staticmethod
    def open(url: str, connecting: ConnectionOptions) -> Any:
        plain = url.removeprefix(KOMBU_PREFIX)
        return open_kombu(url, lambda: connecting.make_kombu(plain, connect_timeout=connecting.connect_timeout))

    def source(self, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions) -> Source:
        from greenworker.broker.kombu.source import KombuSource

        return KombuSource(self.open(self.urls[0], self.connecting), on_delivery, waiter)

    def publisher(self, options: PublisherOptions) -> Publisher:
        from greenworker.broker.kombu.publisher import KombuPublisher

        return KombuPublisher(self.connect, options)


DRIVER = KombuDriver
