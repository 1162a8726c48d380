"""The gate for the task names that run one at a time, because their authors never said that they can overlap."""

from __future__ import annotations

from collections.abc import Callable, Container

from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Gate
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.execution.scheduling.waits import ONE_AT_A_TIME


class OneAtATimeGate(Gate):
    """Unlike ``max_running``, it needs no store. It leaves a name alone that ``has_max_running``."""

    def __init__(self, names: Container[str], has_max_running: Callable[[str], bool]) -> None:
        self.names = names
        self._has_max_running = has_max_running

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        if stats.running and not self._has_max_running(stats.name):
            return ONE_AT_A_TIME
        return None
