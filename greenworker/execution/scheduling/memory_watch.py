"""Decides when to measure memory for the budget of ``concurrency = auto``. An idle worker never does."""

from __future__ import annotations

import time
from collections.abc import Callable

from greenworker.base.tree_memory import trim_memory
from greenworker.execution.auto_concurrency.policy import ConcurrencyPolicy
from greenworker.execution.auto_concurrency.task_state import TaskState

INTERVAL = 0.1  # seconds
END_INTERVAL = 1.0  # seconds between the measurements at the end of a name's tasks, while memory limits it
CPU_SHARE = 0.02  # that measuring may take, with hundreds of processes
MAX_INTERVAL = 2.0  # seconds


class MemoryWatch:
    """Reports to the policy what ``measure`` returns. It never yields."""

    def __init__(self, policy: ConcurrencyPolicy, measure: Callable[[], int]) -> None:
        self._policy = policy
        self._measure = measure
        self._due_at = 0.0

    def check(self, now: float, ended: TaskState | None = None) -> None:
        """Measure if that is due. A task of ``ended`` has just freed its memory."""
        is_capped = ended is not None and ended.limit is not None and ended.limit.is_capped_by_memory
        if is_capped and ended is not None and now >= ended.measured_end_at + END_INTERVAL:
            trim_memory()
            self._policy.on_memory_measured(self._measure(), now, ended)
        elif now >= self._due_at:
            began = time.thread_time()
            self._policy.on_memory_measured(self._measure(), now)
            cost = time.thread_time() - began
            self._due_at = now + min(max(INTERVAL, cost / CPU_SHARE), MAX_INTERVAL)
