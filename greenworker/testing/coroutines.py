"""Runs the async tasks of all tests on one event loop, as a worker does, so they can share module-level clients."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Coroutine
from contextvars import ContextVar
from typing import Any

from greenworker.app.services import Lazy, run_on_new_loop
from greenworker.execution.asyncio_loop import CANCEL_TIMEOUT, CoroutineCall
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.green import native

POLL_INTERVAL = 0.002  # seconds; polled, because ``terminate`` cannot interrupt the wait for a lock


async def _running_loop() -> asyncio.AbstractEventLoop:
    return asyncio.get_running_loop()


SESSION_LOOP = Lazy(lambda: CoroutineRunner(native.BACKEND).run(_running_loop()))  # lasts as long as the process
BLOCKS_SESSION_LOOP = ContextVar("greenworker_blocks_session_loop", default=False)


class SessionRunner(CoroutineRunner):
    """The runner of one test. Stopping it cancels that test's async tasks, and leaves the loop running."""

    _is_stopped = False

    def run(self, body: Coroutine[Any, Any, Any]) -> Any:
        loop = SESSION_LOOP.get()
        if _blocks(loop):  # an async task runs another one eagerly, without awaiting it
            return run_on_new_loop(_while_blocking(body))
        return self._run_on(loop, body)

    def stop(self) -> None:
        self._is_stopped = True

    def _run_on(self, loop: asyncio.AbstractEventLoop, body: Coroutine[Any, Any, Any]) -> Any:
        ended = threading.Event()
        call = CoroutineCall(body, self._around, ended.set)
        try:
            loop.call_soon_threadsafe(_start, call)
            while not ended.is_set() and not self._is_stopped:
                try:
                    time.sleep(POLL_INTERVAL)
                except Exception as exc:  # it was meant for the task, so the coroutine may catch it
                    loop.call_soon_threadsafe(call.interrupt, exc)
        finally:
            if not ended.is_set():
                loop.call_soon_threadsafe(call.cancel)
                ended.wait(CANCEL_TIMEOUT)
        return call.outcome()


def _blocks(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether ``loop`` cannot run until the caller returns."""
    try:
        return BLOCKS_SESSION_LOOP.get() or asyncio.get_running_loop() is loop
    except RuntimeError:  # this thread has no loop
        return False


async def _while_blocking(body: Coroutine[Any, Any, Any]) -> Any:
    BLOCKS_SESSION_LOOP.set(True)
    return await body


def _start(call: CoroutineCall) -> None:
    call.task = asyncio.create_task(call, context=call.context)
