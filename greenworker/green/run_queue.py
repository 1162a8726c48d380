"""The run queue, which starts and wakes slots in order and lets the hub poll sockets and timers in between.

The gevent and eventlet hubs run all scheduled calls before they poll again. If a hundred tasks started at once and each
used 20 ms of CPU, the consumer loop would stall for two seconds.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

RunInHub = Callable[[Callable[[], None]], object]
TIME_SLICE = 0.005  # seconds before the hub gets to poll; the same as the interpreter's thread switch interval


class RunQueue:
    """A FIFO queue of the calls that start and wake one hub's slots. Use it only in that hub's thread."""

    def __init__(self, run_soon: RunInHub, run_after_poll: RunInHub) -> None:
        """Both arguments schedule a function in the hub: as soon as possible, and after the next poll, respectively."""
        self._run_soon = run_soon
        self._run_after_poll = run_after_poll
        self._calls: deque[Callable[[], None]] = deque()
        self._scheduled = False

    def add(self, wake: Callable[[], None]) -> None:
        """Schedule ``wake`` to be called in the hub."""
        self._calls.append(wake)
        if not self._scheduled:
            self._scheduled = True
            self._run_soon(self.run)

    def run(self) -> None:
        """Run the calls that are currently queued, for at most TIME_SLICE. Called in the hub."""
        calls, started, reschedule = self._calls, time.monotonic(), self._run_soon
        try:
            for _ in range(len(calls)):
                calls.popleft()()
                if time.monotonic() - started > TIME_SLICE:
                    reschedule = self._run_after_poll
                    break
        finally:  # the hub reports any exception, but the remaining calls must still run
            self._scheduled = bool(calls)
            if calls:
                reschedule(self.run)
