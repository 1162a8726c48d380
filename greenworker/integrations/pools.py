"""Makes tasks wait for the project's own connection pools, whose limits were chosen for one task per process.

Rule: a task waits for as long as the pool serves others, or running tasks are using SQLAlchemy's connections. It fails
only if neither has been so for a whole timeout, because the holders may then be waiting for the pool themselves. While
it waits, the scheduler starts no more tasks of its name.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

from greenworker.green.task_runs import reported_wait

logger = logging.getLogger(__name__)

REDIS_TIMEOUT = 20.0  # seconds; the default of redis-py's BlockingConnectionPool
RETRY_DELAY = 0.01  # seconds
IN_USE_TIMEOUT = 3_600.0  # seconds; the tasks that hold the connections may be waiting for the one that needs one


class PoolState:
    """What is known about one pool, on which it is stored."""

    def __init__(self) -> None:
        self.served = 0
        self.warned = self.has_logged_wait = False
        self.serves_any_loop = False
        self.waiters: deque[threading.Event] = deque()

    @staticmethod
    def of(pool: Any) -> PoolState:
        state: PoolState = vars(pool).get("greenworker_state") or vars(pool).setdefault(
            "greenworker_state", PoolState()
        )
        return state

    def wait(self, timeout: float) -> bool:
        """Return whether a connection was released for the caller within ``timeout``."""
        self.waiters.append(released := threading.Event())
        try:
            with reported_wait():
                return released.wait(timeout)
        finally:
            with suppress(ValueError):  # ``notify`` has removed it
                self.waiters.remove(released)

    def notify(self) -> None:
        with suppress(IndexError):  # nobody waits
            self.waiters.popleft().set()


def with_reported_wait(get: Any, is_exhausted: Callable[[Any], bool]) -> Any:
    """Wrap a pool's method that waits for a connection. The time to open one is no such wait."""

    @wraps(get)
    def reporting(pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not is_exhausted(pool):
            return get(pool, *args, **kwargs)
        with reported_wait():
            return get(pool, *args, **kwargs)

    return reporting


def with_waiting(
    get: Any,
    is_full: Callable[[Exception], bool],
    describe: Callable[[Any], str],
    waits: bool = True,
    is_in_use: Callable[[Any], bool] = lambda pool: False,
) -> Any:
    """Wrap the method that takes a connection from a pool. ``waits`` says whether it waits before it raises."""

    @wraps(get)
    def waiting(pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        state = PoolState.of(pool)
        began_at = time.monotonic()
        while True:
            served = state.served
            try:
                connection = get(pool, *args, **kwargs)
            except Exception as exc:
                if not is_full(exc):
                    raise
                if is_in_use(pool) and time.monotonic() < began_at + IN_USE_TIMEOUT:
                    if not state.has_logged_wait:
                        state.has_logged_wait = True
                        logger.warning("Tasks keep waiting because no connection became free in %s", describe(pool))
                    state.wait(RETRY_DELAY)  # with a pool_timeout of 0, this loop would never yield
                elif (waits or not state.wait(REDIS_TIMEOUT)) and state.served == served:
                    if not state.warned:
                        state.warned = True
                        logger.warning(
                            "Tasks are failing because no connection became free in %s. You can also limit how many "
                            "of them run at once, with max_running",
                            describe(pool),
                        )
                    raise
            else:
                state.served += 1
                return connection

    return waiting
