"""Makes tasks take turns with what only one can use at a time: a global asyncio loop, or connections bound to a loop.

Rule: a turn lasts until its task ends, as in a prefork process, because a task's calls may belong together. It ends
early once the loop has stood still for IDLE_TIMEOUT, since the task may then be waiting for the next one.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any
from weakref import ref

from greenworker.base.current import CurrentRun
from greenworker.green.task_runs import at_run_end, reported_wait

IDLE_TIMEOUT = 1.0  # seconds
POLL_INTERVAL = 0.05  # seconds
TIMEOUT = 3_600.0  # seconds for which the first in line waits; the others wait for it


class Turns:
    """Whose turn it is. Use it only in the hub's thread."""

    def __init__(self, what: str) -> None:
        self.owner: CurrentRun | None = None
        self.loop: Callable[[], Any] = lambda: None  # a weak reference to the owner's
        self._what = what
        self._ended: threading.Event | None = None  # wakes the first in line
        self._queue = threading.Lock()  # held by the first in line

    def take(self, run: CurrentRun, loop: Any) -> None:
        """Wait until it is the turn of ``run``, which uses ``loop``. Raise TimeoutError after TIMEOUT."""
        if run is not self.owner and (self._is_taken() or self._queue.locked()):
            with reported_wait(), self._queue:
                self._wait(run)
        self.owner = run
        self.loop = ref(loop)

    def end(self, run: CurrentRun | None) -> None:
        """End the turn early, if it is that of ``run``."""
        if run is self.owner:
            self.owner = None
            self.loop = lambda: None
            if self._ended is not None:
                self._ended.set()

    def _is_taken(self) -> bool:
        loop = self.loop()
        if self.owner is None or self.owner.ended or loop is None or loop.is_closed():
            return False
        idle_since = getattr(loop, "idle_since", None)
        return idle_since is None or time.monotonic() - idle_since < IDLE_TIMEOUT

    def _wait(self, run: CurrentRun) -> None:
        owner = self.owner
        if owner is None or owner is run:
            return
        ended = self._ended = threading.Event()
        at_run_end(owner, ended.set)
        deadline = time.monotonic() + TIMEOUT
        while self._is_taken():
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"expected task {owner.subject} to finish with {self._what} within {TIMEOUT:g} s, because this "
                    "task uses it too. Give them isolation = process"
                )
            ended.wait(POLL_INTERVAL)
