"""Tells each run's stopwatch when the run has the event loop's thread, and how long it was ready before it got that.

The CPU time is exact. The wait for the loop is an estimate, because the kernel does not say when a socket became ready.
If the last poll had to wait, that is when it returned. Otherwise it was since the poll before, which is taken to be:

* at once, for a wait that began since then, such as a quick query's;
* halfway between the two polls, for an older wait.

Every wake-up counts, even if the run only goes on waiting. So the integrations make queries wake rarely.

Switches and polls are traced only while some run is timed.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from time import monotonic, thread_time
from typing import Any
from weakref import WeakSet

from greenworker.base.current import CURRENT
from greenworker.base.stopwatch import MIN_CORE_WAIT, Stopwatch
from greenworker.green.base import Backend
from greenworker.green.cpu_wait import CoreWait
from greenworker.green.switches import switches

CORE_WAIT_AGE = 0.05  # seconds after which a wait for a CPU that no run has claimed is forgotten
MIN_POLL_WAIT = 0.0005  # seconds; a poll that returns sooner after the last switch counts as not having waited
SWITCH_COST = 1.5e-6  # seconds of CPU time that tracing adds to any switch, also between runs that are not timed


class SwitchTimer:
    """Times the greenlets of the hub's thread. With native threads, it only makes the stopwatches."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._is_tracing = False
        self._stop_polls: Callable[[], None] | None = None
        self._running: WeakSet[Stopwatch] = WeakSet()  # weak, because a run that cannot be settled has no outcome
        self._computing: Stopwatch | None = None
        self._switches = 0  # whose cost no run has taken yet
        self._core_wait = CoreWait()
        # All monotonic
        self._forget_at = 0.0
        self._switched_at = 0.0
        self._polled_at = 0.0
        self._unseen_since = math.inf  # no poll has found a wait that began after this still waiting
        self._ready_at = math.inf  # for all earlier waits

    def start_stopwatch(self) -> Stopwatch:
        """Return a stopwatch for the run that the caller is about to begin."""
        if not self._backend.green:
            return Stopwatch(thread_time, CoreWait().take)
        if not self._is_tracing:
            self._start_tracing()
        self._computing = Stopwatch(thread_time, self._core_wait.take)
        self._running.add(self._computing)
        return self._computing

    def release(self, stopwatch: Stopwatch) -> float:
        """Stop tracing for a run that has ended. Return the CPU time that timing has taken and no other run counts."""
        self._running.discard(stopwatch)
        cost = stopwatch.cost() + SWITCH_COST * self._switches
        self._switches = 0
        return cost

    def stop(self) -> None:
        """Stop tracing until the next stopwatch starts. Idempotent."""
        self._is_tracing = False
        self._computing = None
        switches.remove(self._on_switch)
        if self._stop_polls is not None:
            self._stop_polls()
            self._stop_polls = None

    def _start_tracing(self) -> None:
        self._is_tracing = True
        now = monotonic()
        self._switched_at = self._polled_at = now
        self._unseen_since = self._ready_at = math.inf
        self._forget_core_wait(now)
        switches.add(self._on_switch)
        self._stop_polls = self._backend.after_each_poll(self._on_poll)

    def _forget_core_wait(self, now: float) -> None:
        if now > self._forget_at:
            self._forget_at = now + CORE_WAIT_AGE
            self._core_wait.take(0.0)

    def _on_poll(self) -> None:
        if not self._running:  # not at once in ``release``, or each run of a batch would start and stop it
            self.stop()
            return
        now = monotonic()
        has_waited = now - self._switched_at > MIN_POLL_WAIT
        self._unseen_since = now if has_waited else self._polled_at
        self._ready_at = (self._unseen_since + now) / 2
        self._polled_at = now
        self._forget_core_wait(now)

    def _on_switch(self, origin: Any, target: Any) -> None:
        """Runs in the greenlet that was switched to, and so in its context."""
        now = self._switched_at = monotonic()
        self._switches += 1
        left = self._computing
        entered = self._computing = getattr(CURRENT.get(), "stopwatch", None)
        # Each step of a coroutine switches within its run, and reading the CPU time is a system call.
        if left is not None and left is not entered and left.is_computing:
            left.is_computing = False
            left.readings += 2  # with the one when it is resumed
            cpu = thread_time()
            left.cpu += cpu
            lost = now - left.resumed_at - (cpu - left.resumed_cpu)
            if lost > MIN_CORE_WAIT:
                left.core += self._core_wait.take(lost)
            left.suspended_at = now
        if entered is not None and not entered.is_computing:
            entered.is_computing = True
            entered.resumed_at = now
            entered.resumed_cpu = thread_time()
            entered.cpu -= entered.resumed_cpu
            ready_at = entered.suspended_at if entered.suspended_at >= self._unseen_since else self._ready_at
            if now > ready_at:
                entered.loop += now - ready_at
