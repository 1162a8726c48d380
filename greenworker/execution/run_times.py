"""Measures for how long a task name's typical run keeps its thread busy, and for how long it waits.

Rule: the same figures describe runs in children and in green threads, so that ``control/diagnosis/behavior`` can judge
both by one rule. They leave out the time in which a run was ready, but had to wait for a core or for the event loop.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

MIN_RUNS = 3  # with fewer, a warm-up cannot be told from the usual work


class TypicalRun(NamedTuple):
    """Seconds. A run is ``busy`` while it computes, or blocks the event loop.

    Unless it ``is_warm``, that may be too high, because first runs also import, connect and fill caches.
    """

    busy: float
    waited: float
    is_warm: bool = False


@dataclass(slots=True)
class RunTimes:
    """The total seconds of some runs. ``longest`` is the most for which one of them was busy."""

    runs: int = 0
    busy: float = 0.0
    waited: float = 0.0
    longest: float = 0.0

    def add(self, busy: float, waited: float) -> None:
        self.runs += 1
        self.busy += busy
        self.waited += waited
        self.longest = max(self.longest, busy)

    def typical(self) -> TypicalRun | None:
        """Return the mean, without the busiest run, which may have been a warm-up. Return None without runs."""
        if not self.runs:
            return None
        waited = self.waited / self.runs
        if self.runs < MIN_RUNS:
            return TypicalRun(self.busy / self.runs, waited)
        usual_busy = max(0.0, self.busy - self.longest)
        return TypicalRun(usual_busy / (self.runs - 1), waited, is_warm=True)
