"""The size of the pool, which settings, autoscaling, remote control and the throttle agent all influence.

``wanted`` is the number of slots requested by settings, autoscaling or remote control. ``ceiling`` is the number that
the throttle agent finds the process can sustain. The pool gets the smaller of the two.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from greenworker.errors import GreenworkerError
from greenworker.pool.base import Pool
from greenworker.settings.kinds import MAX_SLOTS, SlotRange


class ResizeError(GreenworkerError):
    """The pool cannot be resized as requested. The message says why."""


class PoolSize:
    """The only way to resize a running pool. Thread-safe.

    ``span`` is the autoscaling range, or None if autoscaling is off.
    """

    def __init__(self, pool: Pool, span: SlotRange | None, on_change: Callable[[], None]) -> None:
        """``on_change`` is called after a resize, so that the consumer can adjust its prefetch."""
        self.wanted = pool.size
        self.ceiling: int | None = None
        self.span = span
        self._pool = pool
        self._on_change = on_change
        self._lock = threading.Lock()

    def set_wanted(self, slots: int) -> None:
        """Request this number of slots."""
        with self._lock:
            self.wanted = slots
            self._apply()

    def set_ceiling(self, ceiling: int | None) -> None:
        """Cap the pool at ``ceiling`` slots, or remove the cap with None."""
        with self._lock:
            self.ceiling = ceiling
            self._apply()

    def grow(self, slots: int = 1) -> int:
        """Request more slots, and return the new ``wanted``. Raise ResizeError if that is not possible.

        The autoscaling range is extended to include the new number.
        """
        return self._resize_by(slots, +1)

    def shrink(self, slots: int = 1) -> int:
        """Request fewer slots, like ``grow``. A busy slot finishes its task first."""
        return self._resize_by(slots, -1)

    def update(self, maximum: int | None = None, minimum: int | None = None) -> SlotRange:
        """Change the autoscaling range and return it. None keeps a bound. Raise ResizeError if that is not possible."""
        with self._lock:
            if self.span is None:
                raise ResizeError("autoscaling is off: start the worker with --autoscale MAX,MIN, or use pool_grow")
            if maximum is None:
                maximum = self.span.maximum
            if minimum is None:
                minimum = self.span.minimum
            span = SlotRange(maximum, minimum)
            if not 1 <= span.minimum <= span.maximum <= MAX_SLOTS:
                raise ResizeError(
                    f"expected 1 <= min <= max <= {MAX_SLOTS}, got max {span.maximum} and min {span.minimum}"
                )
            self.span = span
            self.wanted = min(max(self.wanted, span.minimum), span.maximum)
            self._apply()
            return span

    def _resize_by(self, slots: int, direction: int) -> int:
        with self._lock:
            if not self._pool.capabilities.resize:
                raise ResizeError("this pool always has one slot: it runs tasks in the consumer loop")
            is_count = type(slots) is int and slots > 0  # remote control passes its input unchecked
            if not is_count or not 1 <= self.wanted + direction * slots <= MAX_SLOTS:
                raise ResizeError(
                    f"expected an integer that leaves from 1 to {MAX_SLOTS} slots, got {slots!r}; "
                    f"the pool has {self.wanted}"
                )
            wanted = self.wanted + direction * slots
            if self.span is not None:
                self.span = SlotRange(max(self.span.maximum, wanted), min(self.span.minimum, wanted))
            self.wanted = wanted
            self._apply()
            return wanted

    def _apply(self) -> None:
        size = self.wanted
        if self.ceiling is not None:
            size = min(size, self.ceiling)
        delta = size - self._pool.size
        if delta > 0:
            self._pool.grow(delta)
        elif delta < 0:
            self._pool.shrink(-delta)
        if delta:
            self._on_change()
