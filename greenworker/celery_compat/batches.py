"""Support for strategies that collect messages and run them together, such as that of celery-batches.

Such a strategy never passes a request on. It holds the messages, submits a function to the pool, and acks them itself.
So they are not in the ledger, and no middleware sees them. Those that it has not acked return to their queue when the
connection closes.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from greenworker.celery_compat.worker_facades import Facade
from greenworker.consumer.consumer import Consumer
from greenworker.errors import WorkerLostError
from greenworker.integrations.django.release import close_django_connections, uses_django
from greenworker.pool.base import Run

if TYPE_CHECKING:
    from greenworker.execution.scheduling.gates.child import ChildGate

logger = logging.getLogger(__name__)

type Callback = Callable[[Any], object]


class StrategyPool(Facade):
    """The pool that a strategy sees."""

    def __init__(self, name: str, consumer: Consumer) -> None:
        """``name`` is that of the strategy's task, whose isolation applies."""
        self._name = name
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
        children = services.children
        function = partial(target, *args, **(kwargs or {}))

        def on_start(pid: int) -> None:
            if accept_callback is not None:
                accept_callback(pid, services.clock.monotonic())

        def job(run: Run) -> None:
            on_return = callback or (lambda result: None)
            try:
                if children is not None and self._name in children.names:
                    self._run_in_child(children, function, on_start, on_return)
                else:
                    self._run_here(function, on_start, on_return)
            finally:
                services.ledger.end_batch(job)
                services.scheduler.wake()  # tasks may be waiting for the child

        if not consumer.closing.is_set():
            services.ledger.begin_batch(job)
            consumer.pool.submit(job)

    def _run_here(self, function: Callable[[], Any], on_start: Callback, on_return: Callback) -> None:
        if self._consumer.closing.is_set():
            return
        try:
            on_start(os.getpid())
            on_return(function())
        finally:
            if uses_django():  # batches pass through no middleware
                close_django_connections()

    def _run_in_child(
        self, children: ChildGate, function: Callable[[], Any], on_start: Callback, on_return: Callback
    ) -> None:
        with children.borrow(self._name, self._consumer.closing) as child:
            if child is None:
                return
            try:
                result = child.call(function, on_start)
            except WorkerLostError as exc:
                logger.error(
                    "A batch of task %s crashed its child process %d. %s With late acks, its messages return to their "
                    "queue when the worker stops",
                    self._name,
                    child.pid,
                    exc,
                )
                return
        on_return(result)


def prepare_batches(task: Any, consumer: Consumer) -> None:
    """Adapt to a task of celery-batches. Call this for its first message on each connection."""
    if not hasattr(task, "flush_every"):
        return
    logger.info("Task %s: its batches run without time limits", task.name)
    # Otherwise a batch might never fill: projects rely on worker_prefetch_multiplier = 0, which is unlimited in Celery.
    consumer.prefetch.adjustment += task.flush_every
    consumer.wake()

    def flush(requests: Collection[Any]) -> Any:
        """Leave out the messages of a lost connection, which the broker delivers again."""
        current = [request for request in requests if not request.message.delivery.channel.closed]
        return type(task).flush(task, current) if current else None

    task.flush = flush
