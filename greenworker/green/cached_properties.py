"""Lets the event loop go on while a task waits for a ``cached_property`` that a native thread is computing.

Up to Python 3.11, all instances share one native lock for each such property. A function in ``asyncio.to_thread`` may
hold it while it needs the hub, as Celery does when it sends its first task. If a green thread then waited for the lock,
the hub would never run again. Python 3.12 has removed the lock: https://github.com/python/cpython/issues/87634
"""

from __future__ import annotations

import functools
from typing import Any

from greenworker.green.waits import poll_until


def yield_for_cached_properties() -> None:
    """Give the properties that are defined from now on a lock that waits cooperatively."""
    module: Any = functools
    native_lock: Any = module.RLock

    class CooperativeLock(native_lock):  # type: ignore[misc]
        """A green lock would make all tasks take turns, although they compute the values of different instances."""

        def __enter__(self) -> None:
            if not self.acquire(blocking=False):
                poll_until(functools.partial(self.acquire, blocking=False))

    module.RLock = CooperativeLock
