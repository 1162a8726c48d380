"""Concurrent calls of ``anyio.to_thread`` end, although anyio's thread-local is from before the monkey-patching."""

import time

import anyio._core._eventloop

from greenworker.green.backends import get_backend
from tests.support.patched import POOL

anyio._core._eventloop.threadlocals = get_backend(POOL).original("_thread", "_local")()

import anyio.to_thread

from tests.programs.prefork_habits.common import run_tasks


async def call():
    with anyio.fail_after(10):
        await anyio.to_thread.run_sync(time.sleep, 0.05, abandon_on_cancel=True)


run_tasks(*[lambda: anyio.run(call)] * 3)
