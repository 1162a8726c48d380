"""The code shared by the gevent and eventlet waiters: a greenlet waits until a hub callback switches back to it.

Rule: ``notify`` sets ``_notified``, and ``wait`` and ``yield_now`` clear it as their very last step. While it is set,
further ``notify`` calls can be skipped, because the loop checks for work only after those methods return.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from greenlet import getcurrent, greenlet


class HubWaiter:
    """Base class for green LoopWaiters.

    ``_waiting`` is the greenlet inside ``wait`` or ``yield_now``. That greenlet and the hub's callbacks write it.
    """

    def __init__(self, hub: Any, run_soon: Callable[[Callable[[], None]], object]) -> None:
        """``run_soon`` schedules a function in the hub, in FIFO order."""
        self._hub = hub
        self._run_soon = run_soon
        self._waiting: greenlet | None = None
        self._notified = False

    def yield_now(self) -> None:
        self._waiting = getcurrent()
        self._run_soon(self._end_wait)
        try:
            while self._waiting is not None:
                self._hub.switch()
        finally:
            self._waiting = None
        self._notified = False

    def _on_notify(self) -> None:
        if self._notified:  # otherwise the loop has already checked for work
            self._end_wait()

    def _end_wait(self) -> None:
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            waiting.switch()
