"""The gate of ``concurrency = auto``: each task name's limit, those of its services, and the memory budget."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Sequence

from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Gate
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import Statistics, TaskStats
from greenworker.execution.scheduling.waits import EXPECTED_MEMORY, LIMIT, LOCK, LOOP, MEMORY, QUOTA
from greenworker.execution.subprocesses import count_computing

BACKLOG_INTERVAL = 0.2  # seconds between looks at the running tasks of a name that is at its limit
PEAK_DIVISOR = 16  # a batch exceeds a name's highest concurrency so far by one task, plus that part
SAMPLE_POSITIONS = (1.0, 0.5, 0.0, 1.0, 0.25, 0.75)  # in the line of a paused name, where 1 is its newest request

BringForward = Callable[[TaskStats, Callable[[list[Request]], Request]], Request]  # see Scheduler


class ConcurrencyGate(Gate):
    """Holds the tasks of a name that is at one of its limits. ``auto_concurrency`` has the rules that set those."""

    def __init__(
        self, statistics: Statistics, running: Callable[[], Sequence[Request]], bring_forward: BringForward
    ) -> None:
        self._statistics = statistics
        self._running = running
        self._bring_forward = bring_forward
        self._review_at = 0.0  # monotonic
        self._samples: dict[TaskStats, Request] = {}  # the requests that may start during a pause
        self._positions = itertools.cycle(SAMPLE_POSITIONS)

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        task = stats.task
        limit = task.limit
        if limit is None:
            return None
        if task.services and task.paused_service(batch.now) and request is not self._samples.get(stats):
            return QUOTA
        if task.running + stats.asking >= limit.memory_cap:
            return MEMORY if self._statistics.policy.memory.is_full else EXPECTED_MEMORY
        if task.is_at_limit(batch.now, stats.asking):
            return LOCK if task.locks and task.would_wait_for_lock(batch.now) else LIMIT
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
        if not wanted:
            return
        statistics.memory.check(now)
        self._pick_samples([stats for stats in wanted if stats.waiting], now)
        held = [stats.task for stats in wanted if stats.task.is_at_limit(now)]
        if not held or now < self._review_at:
            return
        self._review_at = now + BACKLOG_INTERVAL
        running = defaultdict(list)
        for request in self._running():
            running[request.message.task].append(request)
        for task in held:
            ages = [now - request.started_at for request in running[task.name]]
            statistics.policy.on_backlog(task, now, ages, count_computing(running[task.name]))

    def _pick_samples(self, waiting: Sequence[TaskStats], now: float) -> None:
        """Let one task of each paused name start, if that is due."""
        self._samples = {stats: each for stats, each in self._samples.items() if each.line or stats.asking}
        for stats in waiting:
            service = stats.task.paused_service(now)
            is_due = service is not None and service.quota.is_sample_due(stats.started_at, now)
            if is_due and stats not in self._samples:
                self._samples[stats] = self._bring_forward(stats, self._choose_sample)

    def _choose_sample(self, requests: list[Request]) -> Request:
        """The oldest may all belong to the refused customer, and one that has been retried may have no retry left."""
        fewest = min(request.message.retries for request in requests)
        candidates = [request for request in requests if request.message.retries == fewest]
        return candidates[round(next(self._positions) * (len(candidates) - 1))]
