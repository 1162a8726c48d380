"""Cancels timeouts that a task left running, which would otherwise hit the next task on the same greenlet.

``gevent.Timeout`` and ``eventlet.Timeout`` raise in the greenlet that started them, whatever it is doing by then. So
each timeout is recorded on its greenlet, and any that are still pending when a task finishes are cancelled.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

TIMEOUTS = "greenworker_timeouts"  # the key in a greenlet's ``__dict__``
# Finished timeouts are pruned once more than this many are recorded. Every socket wait with a timeout adds one.
SWEEP_ABOVE = 32


def tracking_start(start: Callable[[Any], Any], current: Callable[[], Any]) -> Callable[[Any], Any]:
    """Wrap ``Timeout.start`` to record the timeout on the greenlet that ``current()`` returns."""

    def tracking(timeout: Any) -> Any:
        started = start(timeout)
        tracked = current().__dict__.setdefault(TIMEOUTS, [])
        if len(tracked) > SWEEP_ABOVE:
            tracked[:] = [each for each in tracked if each.pending]
        tracked.append(timeout)
        return started

    tracking.greenworker_tracks = True  # type: ignore[attr-defined]
    return tracking


def cancel_pending(timeouts: Iterable[Any]) -> None:
    """Cancel the timeouts that have not fired yet."""
    for timeout in timeouts:
        if timeout.pending:
            timeout.cancel()
