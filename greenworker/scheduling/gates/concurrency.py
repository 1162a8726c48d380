"""The gate of ``concurrency = auto``: each task name's limit, those of its services, and the memory budget."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence

from greenworker.execution.request import Request
from greenworker.execution.subprocesses import count_computing
from greenworker.scheduling.gates.base import Answer, Gate
from greenworker.scheduling.pacer import Batch
from greenworker.scheduling.stats import Statistics, TaskStats
from greenworker.scheduling.waits import LIMIT, LOOP, MEMORY

BACKLOG_INTERVAL = 0.2  # seconds between looks at the running tasks of a name that is at its limit
PEAK_DIVISOR = 16  # a batch exceeds a name's highest concurrency so far by one task, plus that part


class ConcurrencyGate(Gate):
    """Holds the tasks of a name that is at one of its limits. ``adaptive/`` has the rules that set those."""

    def __init__(self, statistics: Statistics, running: Callable[[], Sequence[Request]]) -> None:
        self._statistics = statistics
        self._running = running
        self._review_at = 0.0  # monotonic

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        task = stats.task
        limit = task.limit
        if limit is None:
            return None
        if task.running + stats.asking >= limit.limit:
            return MEMORY if limit.is_capped_by_memory else LIMIT
        if task.full_service(batch.now) is not None:
            return LIMIT
        if task.running > stats.peak + stats.peak // PEAK_DIVISOR:
            return LOOP  # a server that refuses the first of a large batch would refuse the rest too
        return None

    def room(self, stats: TaskStats, now: float) -> int:
        limit, _, _ = self._statistics.policy.explain(stats.task, now)
        return limit - stats.task.running

    def check(self, now: float) -> None:
        """Tell the policy about the names that wait for their limits, so that it can raise them."""
        statistics = self._statistics
        wanted = [stats for stats in statistics.by_name.values() if stats.waiting or statistics.is_prefetch_full]
        held = [stats.task for stats in wanted if stats.task.is_at_limit(now)]
        if not held:
            return
        statistics.memory.check(now)
        if now < self._review_at:
            return
        self._review_at = now + BACKLOG_INTERVAL
        running = defaultdict(list)
        for request in self._running():
            running[request.message.task].append(request)
        for task in held:
            ages = [now - request.started_at for request in running[task.name]]
            statistics.policy.on_backlog(task, now, ages, count_computing(running[task.name]))
