"""How many child processes fit into the memory budget.

Rule: a new child shares nearly all of its memory, and copies it over its first runs. So at first only those start that
would fit if they shared nothing. From there, the number doubles whenever the children have had time to show their size.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable

from greenworker.base.tree_memory import TreeMemory
from greenworker.base.units import MIB

logger = logging.getLogger(__name__)

TARGET = 0.9  # of the budget
GROWTH_FACTOR = 2
SETTLE_TIME = 6.0  # seconds; longer than TreeMemory takes to count shared pages again


class ChildAllowance:
    """The number of children, from ``least`` to ``most()``. ``memory`` is that of the worker with them."""

    def __init__(
        self, least: int, most: Callable[[], int], budget_bytes: int, count: Callable[[], int], memory: TreeMemory
    ) -> None:
        """Create it before the first child starts."""
        self._least = least
        self._most = most
        self._budget_bytes = budget_bytes
        self._count = count
        self._memory = memory
        self._own_bytes = max(1, memory.measure())
        self._room_bytes = TARGET * budget_bytes - self._own_bytes
        self._trusted = int(self._room_bytes / self._own_bytes)
        self._fitting = sys.maxsize
        self._used_bytes = 0
        self._last_count = 0
        self._grown_at = 0.0
        self._has_logged = False

    def children(self) -> int:
        """Return how many may run at once."""
        return min(self._most(), max(self._least, min(self._trusted, self._fitting)))

    @property
    def final(self) -> int:
        """How many may run at once when their number has grown, if they keep their present size."""
        return self.fitting or self._most()

    @property
    def fitting(self) -> int | None:
        """How many the budget has room for at their present size, or None if all."""
        fitting = max(self._least, self._fitting)
        return fitting if fitting < self._most() else None

    @property
    def is_exceeded(self) -> bool:
        """Whether a child should exit when its task ends."""
        return self._used_bytes > self._budget_bytes and self._count() > max(self._least, self._fitting)

    def _room_for(self, count: int) -> int:
        """Return how many children fit, if they are as large as the ``count`` that have been measured."""
        return int(count * self._room_bytes / max(1, self._used_bytes - self._own_bytes))

    def update(self, now: float) -> None:
        """Measure the children's memory. Call while tasks run."""
        count = self._count()
        if count > self._last_count:
            self._grown_at = now
        self._last_count = count
        if not count or self._most() <= self._least:
            return
        self._used_bytes = self._memory.upper_bound()
        if self._room_for(count) < self._most():
            self._used_bytes = self._memory.measure()
        fitting = self._room_for(count)
        if now >= self._grown_at + SETTLE_TIME:
            self._trusted = max(self._trusted, GROWTH_FACTOR * count)
            self._fitting = fitting
        else:
            self._fitting = min(self._fitting, fitting)
        if max(self._least, self._fitting) <= count < self._most() and not self._has_logged:
            self._has_logged = True
            logger.warning(
                "The memory budget of %.0f MiB has room for %d child process(es), so tasks may wait for one. To allow "
                "more, raise [worker] memory_budget or set --children",
                self._budget_bytes / MIB,
                self.children(),
            )
