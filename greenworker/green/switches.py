"""The one trace function through which the package hears of greenlet switches in the hub's thread.

A thread has only one such function, so each user of ``greenlet.settrace`` has to call the one before it. Here that
is done once, for profilers and APM agents.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from greenlet import gettrace, settrace

# Called with the greenlet that was left and the one that was entered, in the context of the latter
type Listener = Callable[[Any, Any], None]


class Switches:
    """Calls its listeners at each switch, in the order in which they were added."""

    def __init__(self) -> None:
        self._listeners: tuple[Listener, ...] = ()  # replaced as a whole, because a listener may remove itself
        self._trace: Callable[[str, Any], None] | None = None
        self._previous: Callable[[str, Any], object] | None = None

    def add(self, listener: Listener) -> None:
        """Call ``listener`` from now on."""
        self._listeners = (*self._listeners, listener)
        present = gettrace()
        if self._trace is not None and present is self._previous:
            settrace(self._trace)  # making a new one for each wait of an asyncio loop would cost a tenth of a task
        elif self._trace is None or present is not self._trace:  # another one on top of ours may not call ours
            self._install()

    def remove(self, listener: Listener) -> None:
        """Stop calling ``listener``. Idempotent."""
        listeners = self._listeners
        if listeners and listeners[-1] is listener:  # an asyncio loop adds and removes its own for each wait
            self._listeners = listeners[:-1]
        else:
            self._listeners = tuple([each for each in listeners if each != listener])
        if not self._listeners and self._trace is not None and gettrace() is self._trace:
            settrace(self._previous)

    def _install(self) -> None:
        """Put a trace function in front of the present one, which it calls after the listeners."""

        def trace(event: str, greenlets: tuple[Any, Any]) -> None:
            if trace is self._trace:  # Only our latest function calls the listeners, or they would be called twice.
                left, entered = greenlets  # a call with * would enter the interpreter again
                for listener in self._listeners:
                    listener(left, entered)
            if previous is not None:
                previous(event, greenlets)

        self._trace = trace
        self._previous = previous = settrace(trace)


switches = Switches()
