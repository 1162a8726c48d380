"""Tells the pacer which task names have coroutines waiting for their turn on a shared asyncio loop.

Such a loop yields to the hub after each time slice. So the hub's timers are punctual, however far the loop is behind.
This module does not import asyncio, which a worker only loads if its project does.
"""

from __future__ import annotations

import time

from greenworker.base.current import current_run

MEMORY = 0.25  # seconds for which a name counts as lagging


class LoopLag:
    """Use it only in the hub's thread."""

    def __init__(self) -> None:
        self._by_name: dict[str, tuple[float, float]] = {}  # the latest lag, and when it was noted

    def note(self, seconds: float) -> None:
        """Record that the current task has just had its turn, in an iteration of the loop that has lasted so long."""
        name = getattr(getattr(current_run(), "subject", None), "name", None)
        if name is not None:
            self._by_name[name] = seconds, time.monotonic()

    def of(self, name: str) -> float:
        """Return the seconds that a name's coroutines have recently waited for a turn, or 0."""
        seconds, noted_at = self._by_name.get(name, (0.0, 0.0))
        return seconds if time.monotonic() - noted_at < MEMORY else 0.0


LOOP_LAG = LoopLag()  # a process has one hub
