"""The connection step: opens the broker connection for the rest of the blueprint, with failover between URLs."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, ClassVar

from greenworker.app.services import connection_options
from greenworker.base.clock import LogThrottle, backoff
from greenworker.bootsteps import ConsumerStep
from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.drivers import make_source
from greenworker.broker.source import Source, SourceOptions
from greenworker.errors import BrokerError, StateFolderError
from greenworker.settings.secrets import mask_url

if TYPE_CHECKING:
    from collections.abc import Mapping

    from greenworker.consumer.consumer import Consumer

logger = logging.getLogger(__name__)


class ClosedWhileConnectingError(BrokerError):
    """The worker was stopped before it could connect."""


class ConnectionStep(ConsumerStep["Consumer"]):
    """Connects to the first reachable broker and sets ``consumer.source``."""

    name: ClassVar[str] = "connection"

    def start(self, consumer: Consumer) -> None:
        consumer.source = self._connect(consumer)

    def stop(self, consumer: Consumer) -> None:
        if consumer.source is not None:
            consumer.source.close()

    def info(self, consumer: Consumer) -> Mapping[str, object]:
        broker = consumer.parts.settings.broker
        return {"broker": [mask_url(url) for url in broker.url], "blocked": consumer.parts.app.publisher.blocked}

    def _connect(self, consumer: Consumer) -> Source:
        """Try each broker URL until one connects.

        On the first start, raise errors that a retry cannot fix: a refused login or an unusable file.
        """
        broker = consumer.parts.settings.broker
        delays = backoff(broker.reconnect_delay, broker.reconnect_delay_max)
        first = consumer.blueprint.restart_count == 0
        reminder = LogThrottle(consumer.parts.services.clock)
        logged: dict[str, str] = {}  # URL -> last error logged
        while True:
            delay = next(delays)
            remind = reminder.is_due()
            for url in broker.url:
                if consumer.closing.is_set():
                    raise ClosedWhileConnectingError("stopped while connecting")
                try:
                    return self._open(consumer, url)
                except (BrokerError, StateFolderError) as exc:
                    permanent = isinstance(exc, StateFolderError) or (
                        isinstance(exc, LoginRefusedError) and len(broker.url) == 1
                    )
                    if first and permanent:
                        raise
                    if remind or logged.get(url) != str(exc):
                        logger.error("Cannot connect to %s (retrying in %.1f s)", exc, delay)
                    logged[url] = str(exc)
            consumer.closing.wait(delay)

    @staticmethod
    def _open(consumer: Consumer, url: str) -> Source:
        parts, settings = consumer.parts, consumer.parts.settings
        return make_source(
            url,
            connection_options(settings),
            consumer.intake.on_delivery,
            parts.make_waiter(),
            SourceOptions(
                strict_order=settings.worker.queue_order == "strict",
                prefetch_bytes=consumer.prefetch.begin_bytes(),
                has_failover=len(settings.broker.url) > 1,
                waits_for_queues=consumer.blueprint.restart_count > 0,
                on_deliveries_requeued=consumer.forget_deliveries,
                on_reconnect=consumer.on_source_reconnected,
                synchronous=settings.broker.synchronous,
                file_group=settings.broker.file_group,
                project=parts.app.project,
                lease_timeout=settings.broker.lease_timeout,
                visibility_timeout=settings.broker.visibility_timeout,
            ),
        )
