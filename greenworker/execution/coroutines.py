"""Starts the event loop (event_loop.py) for ``async def`` tasks when the first one runs.

So a worker without such tasks does not import asyncio, which takes 1.3 MB.
"""

from __future__ import annotations

import threading
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from greenworker.base.clock import Timer
from greenworker.green.base import Library

if TYPE_CHECKING:
    from greenworker.execution.asyncio_loop import Around, EventLoop


class CoroutineRunner:
    """Runs coroutines for any greenlet of the hub that made it (or any thread, in pools without green threads)."""

    def __init__(
        self,
        library: Library,
        timer: Timer | None = None,
        block_after: float = 1.0,
        around: Around | None = None,
    ) -> None:
        """``timer`` and ``block_after`` (seconds) are for telling which coroutine keeps the others from running.

        See event_loop.py for ``around``.
        """
        self._around = around
        self._library = library
        self._timer = timer
        self._block_after = block_after
        self._guard = threading.Lock()
        self._loop: EventLoop | None = None  # made for the first coroutine

    def run(self, body: Coroutine[Any, Any, Any]) -> Any:
        """Run ``body`` to its end; returns what it returns and raises what it raises. See ``EventLoop.run``."""
        try:
            loop = self._loop or self._make_loop()
        except BaseException:  # such as a time limit that is over in this moment
            body.close()
            raise
        return loop.run(body)

    def stop(self) -> None:
        """Stop the event loop. Harmless before the first ``run`` and twice."""
        with self._guard:
            loop = self._loop
        if loop is not None:
            loop.stop()

    def _make_loop(self) -> EventLoop:
        from greenworker.execution.asyncio_loop import EventLoop

        with self._guard:
            self._loop = self._loop or EventLoop(self._library, self._timer, self._block_after, self._around)
            return self._loop
