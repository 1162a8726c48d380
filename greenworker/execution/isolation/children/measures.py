"""Adds up the times that children report for their runs. See ``execution/run_times``."""

from __future__ import annotations

from collections import defaultdict

from greenworker.execution.isolation.children.process import ChildProcess
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request
from greenworker.execution.run_times import RunTimes, TypicalRun


class ChildMeasures(Middleware):
    """The times of each task name. It takes no lock: with native threads, a race at worst loses one run's."""

    def __init__(self) -> None:
        # Each child has a warm-up of its own, so its first run of a name is kept apart.
        self._first: defaultdict[str, RunTimes] = defaultdict(RunTimes)  # no more than there are registered tasks
        self._later: defaultdict[str, RunTimes] = defaultdict(RunTimes)

    def after_run(self, request: Request, outcome: Outcome) -> None:
        child = request.child
        if not isinstance(child, ChildProcess) or child.usage is None:  # it is green, or has crashed
            return
        # With max_tasks_per_child = 1, there are only first runs, and they are what the task usually costs.
        is_usual = request.name in child.names or child.retired
        child.names.add(request.name)
        times = self._later if is_usual else self._first
        total, cpu, core_wait, _ = child.usage
        times[request.name].add(cpu, max(0.0, total - cpu - core_wait))

    def typical(self, name: str) -> TypicalRun | None:
        """Return a name's typical run, or None if none has ended in a child."""
        if later := self._later[name].typical():
            return later
        first = self._first[name].typical()
        return first and first._replace(is_warm=False)
