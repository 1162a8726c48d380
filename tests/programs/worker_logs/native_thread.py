"""A function in ``asyncio.to_thread`` logs while a task blocks the hub."""

import asyncio
import logging
import sys

from greenworker.green.backends import get_backend
from greenworker.service.logs import set_up
from greenworker.settings.model import LogSettings
from tests.support.patched import POOL

backend = get_backend(POOL)
set_up(LogSettings(), backend, stream=sys.stdout)
logged = backend.original("_thread", "allocate_lock")()
logged.acquire()


def log():
    logging.getLogger("shop").error("from a native thread")
    logged.release()


async def block_the_hub():
    call = asyncio.get_running_loop().run_in_executor(None, log)
    assert logged.acquire(timeout=10)
    await call


asyncio.run(block_the_hub())
