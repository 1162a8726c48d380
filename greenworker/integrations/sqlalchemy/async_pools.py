"""Lets the event loops of several tasks wait for one of SQLAlchemy's async pools.

asyncio binds a queue or a lock to the first loop that waits for it, and raises RuntimeError in any other.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import Any


def unbind_queue(pool: Any) -> None:
    """Let any loop wait for the queue of idle connections. Do nothing if the pool is not async."""
    queue = getattr(getattr(pool, "_pool", None), "_queue", None)
    if isinstance(queue, asyncio.Queue):
        vars(queue).update(_get_loop=asyncio.get_running_loop, _wakeup_next=_wake_next)


def _wake_next(waiters: deque[asyncio.Future[None]]) -> None:
    while waiters:
        waiter = waiters.popleft()
        loop = waiter.get_loop()
        if not waiter.done() and not loop.is_closed():
            loop.call_soon_threadsafe(_wake, waiter, waiters)
            return


def _wake(waiter: asyncio.Future[None], others: deque[asyncio.Future[None]]) -> None:
    if waiter.done():  # it was cancelled in the meantime
        _wake_next(others)
    else:
        waiter.set_result(None)


def skip_first_connect_lock(spare: Any) -> None:
    """Leave out the lock under which a pool's first connection sets up the dialect. The main pool's has done that."""
    with suppress(AttributeError):  # in an unknown version, only loops that connect at the same moment fail
        spare.dispatch.connect.for_modify(spare.dispatch)._exec_w_sync_once = True
