"""How many child processes a prefork-sized ``-c`` gets: that many, as far as the memory budget allows."""

from __future__ import annotations

from collections.abc import Callable

TARGET = 0.9  # of the budget
GROWTH_FACTOR = 2  # from one measurement to the next, since a new child has yet to show its size


class ChildAllowance:
    """The number of children, from ``least`` to ``most``. ``measure`` returns the bytes of the worker with them."""

    def __init__(
        self, least: int, most: int, budget_bytes: int, count: Callable[[], int], measure: Callable[[], int]
    ) -> None:
        self._least = least
        self._most = most
        self._budget_bytes = budget_bytes
        self._count = count
        self._measure = measure
        self._allowed = least

    def children(self) -> int:
        """Return how many may run at once."""
        return self._allowed

    def update(self) -> None:
        """Measure the children's memory, if there are enough of them for that to matter."""
        count = self._count()
        allowed = min(self._most, GROWTH_FACTOR * count)
        if allowed > self._least:
            fitting = int(count * TARGET * self._budget_bytes / max(1, self._measure()))
            allowed = min(allowed, fitting)
        self._allowed = max(self._least, allowed)
