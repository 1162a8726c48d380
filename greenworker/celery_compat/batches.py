"""Support for strategies that collect messages and run them together, such as that of celery-batches.

Such a strategy never passes a request on. It holds the messages, submits a function to the pool, and acks them itself.
So they are not in the ledger, and no middleware sees them. Those that it has not acked return to their queue when the
connection closes.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from greenworker.celery_compat.worker_facades import Facade
from greenworker.consumer.consumer import Consumer
from greenworker.integrations.django.release import close_django_connections, uses_django
from greenworker.pool.base import Run

logger = logging.getLogger(__name__)


class StrategyPool(Facade):
    """The pool that a strategy sees."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer

    def apply_async(
        self,
        target: Callable[..., Any],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        accept_callback: Callable[[int, float], object] | None = None,
        callback: Callable[[Any], object] | None = None,
        **options: Any,
    ) -> None:
        """Run ``target`` in a slot, unless a shutdown begins first. Only the consumer loop may call this."""
        consumer = self._consumer
        services = consumer.parts.services

        def job(run: Run) -> None:
            try:
                if consumer.closing.is_set():
                    return
                if accept_callback is not None:
                    accept_callback(os.getpid(), services.clock.monotonic())
                result = target(*args, **(kwargs or {}))
                if callback is not None:
                    callback(result)
            finally:
                services.ledger.end_batch(job)
                if uses_django():  # batches pass through no middleware
                    close_django_connections()

        if not consumer.closing.is_set():
            services.ledger.begin_batch(job)
            consumer.pool.submit(job)


def prepare_batches(task: Any, consumer: Consumer) -> None:
    """Adapt to a task of celery-batches. Call this for its first message on each connection."""
    if not hasattr(task, "flush_every"):
        return
    logger.info("Task %s: its batches run in the worker's own process, without time limits", task.name)
    # Otherwise a batch might never fill: projects rely on worker_prefetch_multiplier = 0, which is unlimited in Celery.
    consumer.prefetch.adjustment += task.flush_every
    consumer.wake()

    def flush(requests: Collection[Any]) -> Any:
        """Leave out the messages of a lost connection, which the broker delivers again."""
        current = [request for request in requests if not request.message.delivery.channel.closed]
        return type(task).flush(task, current) if current else None

    task.flush = flush
