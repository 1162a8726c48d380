"""A wait for code that uses gevent in a process that is not patched, such as a child."""

from __future__ import annotations

from gevent.event import Event

WAIT_INTERVAL = 1.0  # seconds


class GeventEvent:
    """An event that any thread may set. Its wait lets the other greenlets of the waiting thread run."""

    def __init__(self) -> None:
        self._event = Event()

    def set(self) -> None:
        self._event.set()

    def wait(self) -> None:
        while not self._event.wait(WAIT_INTERVAL):  # without a timer, an idle hub would raise LoopExit
            pass
