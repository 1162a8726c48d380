"""Gives each green task its own limit for ``anyio.to_thread``, also on an event loop that tasks share.

anyio allows 40 threads for each loop. Under Celery, that is 40 for each running task.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from greenworker.base.current import CurrentRun
from greenworker.green.task_runs import at_run_end, green_run


def install(threads: object) -> None:
    """Make the default limiter belong to the run. It begins with the size of the loop's own."""
    from anyio._backends._asyncio import AsyncIOBackend, CapacityLimiter

    from greenworker.green.aio.runners import SharedLoop

    backend: Any = AsyncIOBackend
    limiter_of_loop = backend.current_default_thread_limiter
    limiters: dict[tuple[CurrentRun, SharedLoop], Any] = {}

    def current_default_thread_limiter() -> Any:
        run = green_run()
        loop = asyncio.get_running_loop()
        if run is None or not isinstance(loop, SharedLoop):
            return limiter_of_loop()
        if (run, loop) not in limiters:
            limiters[run, loop] = CapacityLimiter(limiter_of_loop().total_tokens)
            at_run_end(run, partial(limiters.pop, (run, loop)))
        return limiters[run, loop]

    backend.current_default_thread_limiter = staticmethod(current_default_thread_limiter)
