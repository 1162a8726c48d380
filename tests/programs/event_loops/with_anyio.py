"""On the shared loop, each task has anyio's 40 threads to itself, and no more."""

import asyncio
import time
from functools import partial

import anyio.to_thread

from tests.programs.prefork_habits.common import run_tasks
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate

gate = Gate()


async def call_many(count, limit=None):
    if limit is not None:
        anyio.to_thread.current_default_thread_limiter().total_tokens = limit
    await asyncio.gather(*(anyio.to_thread.run_sync(gate) for _ in range(count)))


def task(*args):
    asyncio.get_event_loop().run_until_complete(call_many(*args))


def check():
    expected = 3 + 40 + 50
    try:
        wait_until(lambda: gate.inside >= expected, 10, "the calls have threads", lambda: gate.inside)
        time.sleep(0.05)  # for any that should not have started
        assert gate.inside == expected
    finally:
        gate.open()


run_tasks(partial(task, 10, 3), partial(task, 60), *[partial(task, 1)] * 50, check)
