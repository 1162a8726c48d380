"""A scenario for a patched process: many concurrent ``asyncio.to_thread`` calls from several event loops."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import socket
import threading
from pathlib import Path

from greenworker.green.aio.executor import SHARED_THREADS, THREADS_PER_TASK
from greenworker.green.backends import get_backend
from tests.support.polling import wait_until

LOOPS, CALLS = 4, 50
THREADS = SHARED_THREADS + (LOOPS - 1) * THREADS_PER_TASK  # the first loop takes all of the shared ones
LEFT = contextvars.ContextVar("left", default=False)


def count_threads() -> int:
    return len(list(Path("/proc/self/task").iterdir()))


def main(pool: str) -> None:
    gate = get_backend(pool).original("_thread", "allocate_lock")()
    started: list[int] = []
    submitted: list[int] = []
    results: list[list[int]] = []

    def pass_gate() -> None:
        assert gate.acquire(timeout=30)
        gate.release()

    def wait(number: int) -> int:
        assert not LEFT.get(), "it sees the context of an earlier call"
        LEFT.set(True)
        started.append(number)
        pass_gate()
        ours, theirs = socket.socketpair()
        with ours, theirs, contextlib.suppress(TimeoutError):  # a thread that is reused can still wait for a socket
            ours.settimeout(0.001)
            ours.recv(1)
        return number

    async def call_many() -> list[int]:
        loop = asyncio.get_running_loop()
        calls = [loop.run_in_executor(None, wait, number) for number in range(CALLS)]
        submitted.append(CALLS)
        return await asyncio.gather(*calls)

    async def give_up() -> None:
        loop = asyncio.get_running_loop()
        for _ in range(THREADS_PER_TASK):
            loop.run_in_executor(None, pass_gate)
        await asyncio.wait([asyncio.ensure_future(asyncio.to_thread(wait, -1))], timeout=0.2)

    threads_at_start = count_threads()
    for _ in range(2):  # the second round shows that no thread was lost
        wait_until(lambda: count_threads() <= threads_at_start, what="the threads have exited")
        gate.acquire()
        for each in started, submitted, results:
            each.clear()
        loops = [threading.Thread(target=lambda: results.append(asyncio.run(call_many()))) for _ in range(LOOPS)]
        for count, loop in enumerate(loops, start=1):
            loop.start()
            # On a busy machine, the next loop would get a turn and take some of the shared threads.
            wait_until(lambda count=count: len(submitted) == count, what="the loop has submitted its calls")
        wait_until(lambda: len(started) >= THREADS, what="all threads busy")
        asyncio.run(give_up())
        assert len(started) == THREADS, len(started)
        gate.release()
        for loop in loops:
            loop.join(30)
        assert results == [list(range(CALLS))] * LOOPS
        assert len(started) == LOOPS * CALLS, "a call that was cancelled while it waited has run"
