"""The floor for ``async def`` tasks on Redis: the floor's way to take and settle messages, and for each a parked green
thread beside its asyncio task. Without that thread, a blocking call in one coroutine would hold up all others.

It imports the libraries that the worker needs. Run as ``python -m gevent.monkey --module benchmarks.apps.async_floor``.
"""

from __future__ import annotations

import asyncio
import os
from typing import Any

import greenlet
import kombu.transport.redis  # noqa: F401 - for its memory

from benchmarks import work_async
from benchmarks.apps.redis_floor import BATCH, arguments_of, settle, take

SLOTS = int(os.environ["BENCH_SLOTS"])
IDLE_SECONDS = 0.01

running: set[asyncio.Task[None]] = set()
parked: list[greenlet.greenlet] = []
finished: list[str] = []


def park(loop_thread: greenlet.greenlet) -> None:
    while True:
        loop_thread.switch()


async def run(message: dict[str, Any]) -> None:
    thread = parked.pop() if parked else greenlet.greenlet(park)
    thread.switch(greenlet.getcurrent())
    task = getattr(work_async, message["headers"]["task"])
    await task(*arguments_of(message))
    thread.switch()
    parked.append(thread)
    finished.append(message["properties"]["delivery_tag"])


async def main() -> None:
    while True:
        messages = take() if len(running) + BATCH <= SLOTS else []
        for message in messages:
            task = asyncio.create_task(run(message))
            running.add(task)
            task.add_done_callback(running.discard)
        await asyncio.sleep(0 if messages else IDLE_SECONDS)
        settle(finished)


asyncio.run(main())
