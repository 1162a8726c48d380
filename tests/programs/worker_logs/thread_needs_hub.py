"""A task logs while a function in ``asyncio.to_thread`` is inside the same handler, and waits for a green lock."""

import asyncio
import logging
import sys
import threading

from greenworker.green.backends import get_backend
from greenworker.service.logs import set_up, use_native_handler_locks
from greenworker.settings.model import LogSettings
from tests.support.patched import POOL

backend = get_backend(POOL)
set_up(LogSettings(), backend, stream=sys.stdout)
logging.getLogger("library").addHandler(logging.StreamHandler(sys.stdout))
use_native_handler_locks(backend)
is_inside = backend.original("_thread", "allocate_lock")()
is_inside.acquire()
green_lock = threading.Lock()


class Order:
    def __str__(self):
        if is_inside.locked():
            is_inside.release()
        with green_lock:
            return "from a native thread"


async def log_from_both(logger):
    call = asyncio.get_running_loop().run_in_executor(None, logger.error, "%s", Order())
    assert is_inside.acquire(timeout=10)
    logger.error("from the task of %s", logger.name)
    await call


for name in ("shop", "library"):  # the worker's handler, and one of the project
    asyncio.run(log_from_both(logging.getLogger(name)))
