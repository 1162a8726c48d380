"""Runs the blocking calls behind ``adelay``, ``aapply_async`` and ``arevoke`` in a few threads.

They are not the event loop's default executor, which the application may have filled, and needs for DNS lookups.
"""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor

from greenworker.errors import PublishError

MAX_THREADS = 4


def new_threads() -> Executor:
    """Return a pool whose threads start when they are needed."""
    return ThreadPoolExecutor(MAX_THREADS, "send")


async def call_in_thread[Returned](threads: Executor, call: Callable[[], Returned], start_timeout: float) -> Returned:
    """Return the result of ``call``, which gets the caller's contextvars.

    Raise PublishError if it has not started after ``start_timeout`` seconds. During an outage, each call would
    otherwise wait out the timeouts of all those before it.
    """
    import asyncio  # 1.3 MB, needed only by async callers

    context = contextvars.copy_context()
    # In a worker, a new thread would otherwise belong to the task that happened to start it.
    job = contextvars.Context().run(lambda: threads.submit(context.run, call))
    outcome = asyncio.wrap_future(job)
    try:
        await asyncio.wait([outcome], timeout=start_timeout)
        if job.cancel():
            raise PublishError(
                f"nothing was sent: earlier calls were still waiting for the broker after {start_timeout:g} s; "
                "check the broker, send many tasks as one group, or raise [broker] publish_timeout"
            )
        return await outcome
    finally:
        outcome.cancel()
