"""How far concurrency may grow within the memory budget.

Tasks share a heap, so nobody knows which of them holds what. All task names therefore scale by one factor: if the
running tasks take half of the room in the budget, each name may run twice as many as it does.
"""

from __future__ import annotations

import math

TARGET = 0.9  # of the budget; the rest is for tasks that are larger than the recent ones
MIN_ROOM = 0.05  # of the budget, for tasks, even if the idle worker takes it all
CAUTIOUS_FACTOR = 1.25  # while tasks may be reusing freed memory, which hides their size
FIRST_REVIEW_DELAY = 15.0  # seconds at the budget, after which memory that no task releases is written off
REVIEW_BACKOFF = 4  # each write-off makes room, so a leak must not get many


class MemoryBudget:
    """The ``budget`` and the latest measurement, ``used``, in bytes."""

    def __init__(self, budget: int) -> None:
        self.budget = budget
        self.used = 0
        self._lowest = math.inf  # what the idle worker uses
        self._kept = 0.0  # the same, with the freed memory that Python keeps
        self._review_delay = FIRST_REVIEW_DELAY
        self._began_at = -math.inf  # the period under review, and its lowest and highest measurement
        self._low = self._high = 0

    @property
    def is_full(self) -> bool:
        return self.used >= TARGET * self.budget

    def on_measured(self, used: int) -> None:
        self.used = used
        self._lowest = min(self._lowest, used)
        self._kept = min(self._kept, used)
        self._low = min(self._low, used)
        self._high = max(self._high, used)
        if used < self.budget / 2:
            self._review_delay = FIRST_REVIEW_DELAY

    def cap(self, running: int, used: float) -> float:
        """Return how many tasks of a name fit, if up to ``used`` bytes were in use with ``running`` of them."""
        if used <= self._lowest:
            return math.inf
        cap = int(running * self._factor(used, self._lowest))
        if self._kept > self._lowest:
            cautious = math.ceil(running * CAUTIOUS_FACTOR)
            cap = max(cap, min(cautious, int(running * self._factor(used, self._kept))))
        return cap

    def review(self, now: float, running: int, measured_end_at: float) -> None:
        """Write off the memory that ``running`` tasks cannot account for. Call while tasks wait for the budget.

        Since ``measured_end_at``, a measurement has followed the end of a task of each name that waits. So no such task
        holds more than the difference between the highest and the lowest measurement.
        """
        if now < self._began_at + self._review_delay or measured_end_at < self._began_at:
            return
        kept = self._low - running * (self._high - self._low)
        if kept > max(self._kept, self._lowest) + MIN_ROOM * self.budget / 2:
            self._kept = kept
            self._review_delay *= REVIEW_BACKOFF
        self._began_at = now
        self._low = self._high = self.used

    def _factor(self, used: float, idle: float) -> float:
        room = max(TARGET * self.budget - idle, MIN_ROOM * self.budget)
        return room / max(used - idle, 1)
