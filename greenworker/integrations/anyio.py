"""Gives each green task its own limit for ``anyio.to_thread``, also on an event loop that tasks share.

anyio allows 40 threads for each loop. Under Celery, that is 40 for each running task.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from functools import partial
from typing import Any

from greenworker.base.current import CurrentRun
from greenworker.green.task_runs import at_run_end, green_run


def install(threads: object) -> None:
    """Make the default limiter belong to the run. It begins with the size of the loop's own."""
    from anyio._backends._asyncio import AsyncIOBackend, CapacityLimiter

    from greenworker.green.aio.runners import SharedLoop

    _make_locals_green()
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


def _make_locals_green() -> None:
    """Replace anyio's native thread-local. eventlet imports anyio through dnspython, before it patches threading."""
    native = getattr(sys.modules.get("anyio._core._eventloop"), "threadlocals", None)
    if native is None or isinstance(native, threading.local):
        return
    green = threading.local()
    for name, module in list(sys.modules.items()):
        if name.startswith("anyio.") and vars(module).get("threadlocals") is native:
            vars(module)["threadlocals"] = green
