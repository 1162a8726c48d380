"""Builds the scheduler's parts from a worker's settings."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

from greenworker.app.task_sections import has_history
from greenworker.broker.drivers import driver_class_for
from greenworker.execution.scheduling.pacer import LoopPacer, Pacer, StartBatch
from greenworker.execution.scheduling.queue import QueueOrder
from greenworker.execution.scheduling.stats import Statistics

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController


MAX_CACHED_WEIGHTS = 1_000


def make_statistics(worker: WorkController, lock: AbstractContextManager[Any]) -> Statistics:
    is_green = worker.capabilities.green
    statistics = Statistics(worker.clock, is_green=is_green, lock=lock)
    statistics.samples = is_green and not has_history(worker.settings)  # which shows the parts of each run
    return statistics


def make_pacer(worker: WorkController, pending_acks: Callable[[], int], start_batch: StartBatch) -> Pacer:
    if not worker.capabilities.green:
        return Pacer(start_batch)
    return LoopPacer(start_batch, worker.pool, worker.clock, worker.backend.make_runner().call_when_idle, pending_acks)


def queue_order(worker: WorkController) -> QueueOrder:
    """Return the order in which the broker delivers the messages of the worker's queues."""
    order = worker.settings.worker.queue_order
    url = worker.settings.broker.url[0]
    has_priority_lists = driver_class_for(url).has_priority_lists(url)
    return QueueOrder(
        strict=worker.queues if order == "strict" else (),
        lowest_first=has_priority_lists,
        across_queues=has_priority_lists and (order == "shared" or worker.app.engine is not None),
        level=partial(_priority_level, worker),
        weight=lru_cache(MAX_CACHED_WEIGHTS)(partial(_weight, worker)),  # it is asked at each start
    )


def _weight(worker: WorkController, queue: str) -> int:
    return worker.queues[queue].weight if queue in worker.queues else 1


def _priority_level(worker: WorkController, queue: str, priority: int) -> int:
    source = worker.consumer.source
    return priority if source is None else source.priority_level(queue, priority)
