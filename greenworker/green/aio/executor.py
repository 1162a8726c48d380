"""The default executor of the asyncio loops in green threads, which serves ``asyncio.to_thread``.

Rule: a task's calls wait only for each other. Under Celery, each running task has its own loop and executor.
"""

from __future__ import annotations

import _thread
import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from greenworker.base.current import current_run
from greenworker.green.aio.hub_calls import HubCalls
from greenworker.green.base import Backend
from greenworker.green.hub_process import HUB_PROCESS

THREADS_PER_TASK = min(32, (os.cpu_count() or 1) + 4)  # what asyncio gives to each loop
SHARED_THREADS = 32  # while the process has fewer, a task may have more than its own
LOCK_WAIT = 0.02  # seconds for which the hub waits for the executor's lock, before other green threads get a turn


@dataclass(slots=True, eq=False)
class CallQueue:
    """The waiting calls of one run. Outside a task, the ``owner`` is the loop."""

    owner: object
    calls: deque[Callable[[], None]] = field(default_factory=deque)
    threads: int = 0


class NativeExecutor:
    """Runs calls in native threads, which exit when their queue is empty."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._start_thread = backend.original("_thread", "start_new_thread")
        self._thread_context: Callable[[], AbstractContextManager[None]] | None = None  # set on first use
        self._pid = HUB_PROCESS.pid  # the worker whose hub that context uses
        self._lock = backend.original("_thread", "allocate_lock")()  # guards the rest, and each CallQueue
        self._queues: dict[object, CallQueue] = {}  # by their owner
        self._unserved: deque[CallQueue] = deque()  # those for which the system has refused a first thread
        self._count = 0

    def run(self, loop: Any, function: Callable[[], Any]) -> asyncio.Future[Any]:
        """Call ``function`` in a thread, and return a future of ``loop`` for its result or exception."""
        if self._thread_context is None or self._pid != HUB_PROCESS.pid:
            self._pid = HUB_PROCESS.pid
            calls = HubCalls.of_executor[self._pid] = HubCalls(self._backend)
            self._thread_context = self._backend.share_with_threads(calls.share)
        future: asyncio.Future[Any] = loop.create_future()
        call = partial(_work, loop, future, function)
        owner = current_run() or loop
        while not self._lock.acquire(timeout=LOCK_WAIT):
            time.sleep(LOCK_WAIT)  # The lock's owner may need the hub, for a finalizer that takes a green lock.
        try:
            queue = self._queues.get(owner) or CallQueue(owner)
            if queue.threads < THREADS_PER_TASK or self._count < SHARED_THREADS:
                self._add_thread(queue)
            self._queues[owner] = queue
            queue.calls.append(call)
        finally:
            self._lock.release()
        return future

    def _add_thread(self, queue: CallQueue) -> None:
        try:
            self._start_thread(self._serve, (queue, self._thread_context))
        except RuntimeError:  # the process has reached its limit of threads, so the call waits for one of them
            if not self._count:
                raise
            if queue.owner not in self._queues:
                self._unserved.append(queue)
                queue.threads += 1  # the one that will take it over
        else:
            queue.threads += 1
            self._count += 1

    def _serve(self, queue: CallQueue, thread_context: Callable[[], AbstractContextManager[None]]) -> None:
        with thread_context():
            while True:
                self._empty(queue)
                with self._lock:
                    if not self._unserved:
                        self._count -= 1
                        return
                    following = self._unserved.popleft()
                queue = following  # so that the last one's owner is not finalized under the lock

    def _empty(self, queue: CallQueue) -> None:
        while True:
            with self._lock:
                if not queue.calls:
                    queue.threads -= 1
                    if not queue.threads:
                        del self._queues[queue.owner]
                    return
                call = queue.calls.popleft()
            Context().run(call)
            del call  # so that its arguments are not finalized under the lock


def run_in_green_thread(loop: Any, function: Callable[[], Any]) -> asyncio.Future[Any]:
    """Like ``NativeExecutor.run``, but start at once. ``function`` must only wait in ways that let other tasks run."""
    future: asyncio.Future[Any] = loop.create_future()
    Context().run(_thread.start_new_thread, _work, (loop, future, function))
    return future


def _work(loop: Any, future: asyncio.Future[Any], function: Callable[[], Any]) -> None:
    if future.cancelled():
        return
    try:
        settle = partial(future.set_result, function())
    except BaseException as exc:  # re-raised in the awaiting coroutine
        settle = partial(future.set_exception, exc)
    with suppress(RuntimeError):  # the loop was closed
        loop.call_soon_threadsafe(lambda: None if future.done() else settle())
