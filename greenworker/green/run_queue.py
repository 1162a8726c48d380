"""Starts and wakes slots one after the other, and lets the hub look at sockets and timers in between.

The hubs of gevent and eventlet run all scheduled calls before they look at sockets and timers again. If a hundred tasks
started at once and computed for 20 ms each, the consumer's loop would have to wait for two seconds.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

RunInHub = Callable[[Callable[[], None]], object]
LONGEST_TURN = 0.005  # seconds until the hub may poll; as long as the interpreter lets one thread run


class Turns:
    """The calls that start and wake the slots of one hub, in order. Used in that hub's thread alone."""

    def __init__(self, run_soon: RunInHub, run_after_poll: RunInHub) -> None:
        """Both parameters have the hub call a function: as soon as possible, or after it has polled."""
        self._run_soon = run_soon
        self._run_after_poll = run_after_poll
        self._line: deque[Callable[[], None]] = deque()
        self._planned = False

    def add(self, wake: Callable[[], None]) -> None:
        """Have the hub call ``wake``, soon."""
        self._line.append(wake)
        if not self._planned:
            self._planned = True
            self._run_soon(self.run)

    def run(self) -> None:
        """Called in the hub: make the calls that are in the line now, for up to LONGEST_TURN."""
        line, began, next_turn = self._line, time.monotonic(), self._run_soon
        try:
            for _ in range(len(line)):
                line.popleft()()
                if time.monotonic() - began > LONGEST_TURN:
                    next_turn = self._run_after_poll
                    break
        finally:  # the hub reports an exception; the calls that are left still have to be made
            self._planned = bool(line)
            if line:
                next_turn(self.run)
