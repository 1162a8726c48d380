"""Builds the scheduler's parts from a worker's settings."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

from greenworker.app.task_sections import has_history
from greenworker.base.resources import cpu_count, default_memory_budget, limited_cgroup_statistics
from greenworker.base.tree_memory import TreeMemory
from greenworker.broker.drivers import driver_class_for
from greenworker.execution.auto_concurrency.policy import ConcurrencyPolicy
from greenworker.execution.scheduling.pacer import LoopPacer, Pacer, StartBatch
from greenworker.execution.scheduling.queue import QueueOrder
from greenworker.execution.scheduling.stats import Statistics
from greenworker.settings.baseline import has_fixed_concurrency

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

MAX_CACHED_WEIGHTS = 1_000


def make_statistics(
    worker: WorkController, has_max_running: Callable[[str], bool], lock: AbstractContextManager[Any]
) -> Statistics:
    """With several processes, each begins with its share of the cores."""
    settings = worker.settings.worker
    is_green = worker.capabilities.green

    def log(level: int, text: str) -> None:  # later, because a handler may yield
        worker.timer.call_later(0, partial(logger.log, level, "%s", text))

    is_adaptive = is_green and settings.has_auto_concurrency
    is_unused = has_fixed_concurrency(worker.app.settings) or (settings.children is not None and not is_adaptive)
    if settings.min_concurrency is not None and is_unused:
        logger.warning(
            "[worker] min_concurrency (%s) has no effect, because concurrency, autoscale, children or the pool sets "
            "the number of tasks at once. Remove one of them",
            worker.settings.origin("worker", "min_concurrency"),
        )
    baseline = worker.baseline.concurrency
    cores = max(1, cpu_count() // (settings.processes or 1))
    policy = ConcurrencyPolicy(
        floor=min(cores, baseline) if is_adaptive else None,
        baseline=baseline,
        memory_budget=settings.memory_budget or default_memory_budget(),
        clock_offset=worker.clock.utcnow().timestamp() - worker.clock.monotonic(),
        has_max_running=has_max_running,
        log=partial(log, logging.INFO),
        warn=partial(log, logging.WARNING),
    )
    # A worker with a budget of its own may share its cgroup, whose files in tmpfs are then not all its own.
    cgroup = None if settings.memory_budget else limited_cgroup_statistics()
    memory = TreeMemory(os.getppid() if settings.processes else os.getpid(), cgroup)
    statistics = Statistics(policy, memory.measure, worker.clock, worker.pool.size, is_green=is_green, lock=lock)
    statistics.baseline = baseline if is_adaptive else settings.slots.maximum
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
