"""Starts the event loop for ``async def`` tasks (asyncio_loop.py) lazily, when the first one runs.

A worker without such tasks then never imports asyncio, which takes 1.3 MB.
"""

from __future__ import annotations

import threading
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from greenworker.base.clock import Timer
from greenworker.green.base import Backend

if TYPE_CHECKING:
    from greenworker.execution.asyncio_loop import Around, EventLoop, MainThreadLoop


class CoroutineRunner:
    """Runs coroutines for any greenlet of the hub that created it, or for any thread in pools that are not green."""

    def __init__(
        self, backend: Backend, timer: Timer | None = None, block_after: float = 1.0, around: Around | None = None
    ) -> None:
        """``timer`` and ``block_after`` (seconds) are used to log a coroutine that blocks the loop.

        See asyncio_loop.py for ``around``.
        """
        self._around = around
        self._backend = backend
        self._timer = timer
        self._block_after = block_after
        self._lock = threading.Lock()
        self._loop: EventLoop | None = None  # created for the first coroutine

    def run(self, body: Coroutine[Any, Any, Any]) -> Any:
        """Run ``body``. Return its result or raise its exception; see ``EventLoop.run``."""
        loop = self._loop
        if loop is None or loop.closed:
            try:
                loop = self._ensure_loop()
            except BaseException:  # such as a time limit that expires while the loop starts
                body.close()
                raise
        return loop.run(body)

    def stop(self) -> None:
        """Stop the event loop. Idempotent, and safe before the first ``run``."""
        with self._lock:
            loop, self._loop = self._loop, None
        if loop is not None:
            loop.stop()

    def _ensure_loop(self) -> EventLoop:
        with self._lock:
            if self._loop is None or self._loop.closed:
                from greenworker.execution.asyncio_loop import EventLoop

                if self._loop is not None:
                    self._loop.stop()  # it died, but is still being watched
                self._loop = EventLoop(self._backend, self._timer, self._block_after, self._around)
            return self._loop


class MainThreadRunner(CoroutineRunner):
    """The runner of a child process. The main thread runs its coroutines itself, because signals reach no other."""

    _main_loop: MainThreadLoop | None = None

    def run(self, body: Coroutine[Any, Any, Any]) -> Any:
        from greenworker.execution.asyncio_loop import MainThreadLoop

        if not MainThreadLoop.can_run():
            return super().run(body)
        self._main_loop = self._main_loop or MainThreadLoop(self._around)
        return self._main_loop.run(body)

    def run_until_readable(self, fd: int) -> None:
        """Run the asyncio tasks that earlier coroutines have left behind, if any, until ``fd`` has data."""
        if self._main_loop is not None:
            self._main_loop.run_until_readable(fd)

    def stop(self) -> None:
        if self._main_loop is not None:
            self._main_loop.stop()
        super().stop()
