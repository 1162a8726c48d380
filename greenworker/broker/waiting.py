"""Timeouts for many waiters, in which time that the event loop is blocked barely counts.

Invariant: while there are waiters, one of them is the keeper, which wakes at each step and counts it for all. There is
no lock, because a time limit could interrupt the wait for it. Each operation on the shared fields is atomic.
"""

from __future__ import annotations

import threading
import time

# A timeout is split into this many steps, each counted at no more than its nominal length. Time during which CPU-bound
# tasks block the event loop, so that the broker's replies cannot be read, therefore barely counts.
WAIT_STEPS = 50


class Waiter:
    """``remaining`` is the part of ``timeout`` that was unused at the monotonic time ``counted_at``, in seconds."""

    def __init__(self, timeout: float) -> None:
        self.timeout = self.remaining = timeout
        self.counted_at = 0.0

    def prepare(self) -> None:
        """Get ready for one ``wake``."""
        self.event = threading.Event()  # also set on timeout, and for a new keeper
        self.is_woken = False

    def wake(self) -> None:
        self.is_woken = True
        self.event.set()


class SharedTimer:
    """Any greenlet or thread may wait. Setting ``restarted_at`` to the monotonic time restarts all timeouts."""

    def __init__(self) -> None:
        self.restarted_at = 0.0
        self._waiters: dict[Waiter, None] = {}  # in order of arrival
        self._keeper: Waiter | None = None
        self._step_deadline = 0.0

    def wait(self, waiter: Waiter) -> bool:
        """Wait until ``waiter`` is woken. Return False on timeout."""
        waiter.counted_at = time.monotonic()
        step_deadline = waiter.counted_at + waiter.timeout / WAIT_STEPS
        try:
            self._waiters[waiter] = None
            if self._keeper not in self._waiters or step_deadline < self._step_deadline:
                self._keeper = waiter
                self._step_deadline = step_deadline
            while not waiter.is_woken and waiter.remaining > 0:
                # The others rely on the keeper, and have a timeout only as a safeguard.
                delay = self._keep_time(waiter) if self._keeper is waiter else 2 * waiter.timeout
                if waiter.event.wait(delay) and not waiter.is_woken:
                    waiter.event.clear()
            return waiter.is_woken
        finally:
            self._waiters.pop(waiter, None)
            while self._keeper not in self._waiters and (others := list(self._waiters)):
                self._keeper = others[-1]  # the newest will stay the longest
                others[-1].event.set()

    def _keep_time(self, keeper: Waiter) -> float:
        """Count the current step if it is over, and return the seconds until the next count."""
        now = time.monotonic()
        if now >= self._step_deadline:
            self._step_deadline = now + keeper.timeout / WAIT_STEPS
            for each in list(self._waiters):
                step = each.timeout / WAIT_STEPS
                if each.counted_at < self.restarted_at:
                    each.remaining = each.timeout
                else:
                    each.remaining -= min(step, now - each.counted_at)
                each.counted_at = now
                if each.remaining <= 0:
                    each.event.set()
                elif now + step < self._step_deadline:
                    self._step_deadline = now + step
        return max(0.0, self._step_deadline - time.monotonic())
