"""The size of the pool, which settings, autoscaling, remote control and the throttle agent all influence.

``wanted`` is the number of slots that settings, autoscaling or remote control ask for. ``ceiling`` is the number that
the process can bear, as the throttle agent finds. The pool gets the smaller one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from greenworker.errors import GreenworkerError
from greenworker.pool.base import Pool
from greenworker.settings.kinds import MOST_SLOTS, SlotRange


class ResizeError(GreenworkerError):
    """The pool cannot get the size that was asked for; the message says why."""


class PoolSize:
    """Everything that resizes the pool while it runs does it through this, from any greenlet or thread.

    ``span`` is the range of autoscaling; None if that is off.
    """

    def __init__(self, pool: Pool, span: SlotRange | None, on_change: Callable[[], None]) -> None:
        """``on_change`` is called when the size has changed, so that the consumer adapts its prefetch."""
        self.wanted = pool.size
        self.ceiling: int | None = None
        self.span = span
        self._pool = pool
        self._on_change = on_change
        self._lock = threading.Lock()

    def set_wanted(self, slots: int) -> None:
        """Ask for so many slots."""
        with self._lock:
            self.wanted = slots
            self._apply()

    def set_ceiling(self, ceiling: int | None) -> None:
        """Allow no more than ``ceiling`` slots, whatever is wanted; None: any number."""
        with self._lock:
            self.ceiling = ceiling
            self._apply()

    def grow(self, slots: int = 1) -> int:
        """Ask for more slots; returns the new number of wanted ones. Raises ResizeError.

        If the new number is outside the range of autoscaling, the range is extended.
        """
        return self._move(slots, +1)

    def shrink(self, slots: int = 1) -> int:
        """Ask for fewer slots, otherwise as ``grow``. Running tasks are finished before their slots end."""
        return self._move(slots, -1)

    def update(self, maximum: int | None = None, minimum: int | None = None) -> SlotRange:
        """Change the range of autoscaling; returns the new one. None leaves a value as it is. Raises ResizeError."""
        with self._lock:
            if self.span is None:
                raise ResizeError("autoscaling is off: start the worker with --autoscale MAX,MIN, or use pool_grow")
            span = SlotRange(
                self.span.maximum if maximum is None else maximum, self.span.minimum if minimum is None else minimum
            )
            if not 1 <= span.minimum <= span.maximum <= MOST_SLOTS:
                raise ResizeError(
                    f"expected 1 <= min <= max <= {MOST_SLOTS}, got max {span.maximum} and min {span.minimum}"
                )
            self.span = span
            self.wanted = min(max(self.wanted, span.minimum), span.maximum)
            self._apply()
            return span

    def _move(self, slots: int, direction: int) -> int:
        with self._lock:
            if not self._pool.capabilities.resize:
                raise ResizeError("this pool has one slot, whatever is asked for: it runs tasks in the loop itself")
            asked = slots if type(slots) is int and slots > 0 else 0  # remote control passes on whatever was sent
            wanted = self.wanted + direction * asked
            if not asked or not 1 <= wanted <= MOST_SLOTS:
                raise ResizeError(
                    f"expected a whole number that leaves from 1 to {MOST_SLOTS} slots, got {slots!r}; "
                    f"the pool has {self.wanted}"
                )
            if self.span is not None:
                self.span = SlotRange(max(self.span.maximum, wanted), min(self.span.minimum, wanted))
            self.wanted = wanted
            self._apply()
            return wanted

    def _apply(self) -> None:
        size = self.wanted if self.ceiling is None else min(self.wanted, self.ceiling)
        more = size - self._pool.size
        if more:
            self._pool.grow(more) if more > 0 else self._pool.shrink(-more)
            self._on_change()
