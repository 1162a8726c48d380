"""Makes tasks wait for the project's own connection pools, whose limits were chosen for one task per process.

Rule: a task waits for as long as the pool serves others. It fails only if the pool has served nobody for a whole
timeout, because its holders may then be waiting for the pool themselves. While it waits, ``pool/paced`` starts no
more tasks of its name.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from typing import Any

from greenworker.base.current import current_run

logger = logging.getLogger(__name__)

REDIS_TIMEOUT = 20.0  # seconds; the default of redis-py's BlockingConnectionPool


class PoolState:
    """What is known about one pool, on which it is stored."""

    def __init__(self) -> None:
        self.served = 0
        self.warned = False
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


@contextmanager
def reported_wait() -> Iterator[None]:
    """Tell ``pool/paced`` that the current task waits for a connection during the block."""
    run = current_run()  # a thread may have outlived the task that started it
    report = getattr(None if run is None or run.ended else run, "on_pool_wait", lambda change: None)
    report(1)
    try:
        yield
    finally:
        report(-1)


def _reporting(get: Any, is_exhausted: Callable[[Any], bool]) -> Any:
    """Wrap a pool's method that waits for a connection. The time to open one is no such wait."""

    @wraps(get)
    def reporting(pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not is_exhausted(pool):
            return get(pool, *args, **kwargs)
        with reported_wait():
            return get(pool, *args, **kwargs)

    return reporting


def _waiting(get: Any, is_full: Callable[[Exception], bool], describe: Callable[[Any], str], waits: bool = True) -> Any:
    """Wrap the method that takes a connection from a pool. ``waits`` says whether it waits before it raises."""

    @wraps(get)
    def waiting(pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        state = PoolState.of(pool)
        while True:
            served = state.served
            try:
                connection = get(pool, *args, **kwargs)
            except Exception as exc:
                if not is_full(exc):
                    raise
                if (waits or not state.wait(REDIS_TIMEOUT)) and state.served == served:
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


def patch_sqlalchemy(_threads: object) -> None:
    """Patch QueuePool, and so its subclass for asyncio."""
    sqlalchemy: Any = sys.modules["sqlalchemy"]
    queue_pool, timeout_error = sqlalchemy.pool.QueuePool, sqlalchemy.exc.TimeoutError

    def describe(pool: Any) -> str:
        return (
            f"SQLAlchemy's QueuePool of {pool.checkedout()} within {pool.timeout():g} s: "
            "raise the engine's pool_size, max_overflow or pool_timeout"
        )

    def is_exhausted(pool: Any) -> bool:
        return bool(0 <= getattr(pool, "_max_overflow", -1) <= pool.overflow() and not pool.checkedin())

    connect = _reporting(queue_pool.connect, is_exhausted)
    queue_pool.connect = _waiting(connect, lambda error: isinstance(error, timeout_error), describe)


def patch_redis(_threads: object) -> None:
    """Patch redis-py's two synchronous pools. That for asyncio only gets the warning."""
    redis: Any = sys.modules["redis"]
    plain, blocking, for_asyncio = redis.ConnectionPool, redis.BlockingConnectionPool, redis.asyncio.ConnectionPool

    def is_full(error: Exception) -> bool:
        return str(error) in ("Too many connections", "No connection available.")

    def describe(pool: Any) -> str:
        where = pool.connection_kwargs.get("host") or pool.connection_kwargs.get("path", "Redis")
        return f"redis-py's {type(pool).__name__} of {pool.max_connections} for {where}: raise its max_connections"

    original = plain.release

    @wraps(original)
    def release(pool: Any, connection: Any) -> None:
        try:
            original(pool, connection)
        finally:
            PoolState.of(pool).notify()

    plain.release = release
    plain.get_connection = _waiting(plain.get_connection, is_full, describe, waits=False)
    get = _reporting(blocking.get_connection, lambda pool: hasattr(pool, "pool") and pool.pool.empty())
    blocking.get_connection = _waiting(get, is_full, describe)
    if hasattr(for_asyncio, "get_available_connection"):  # not in the first releases of redis-py 5
        for_asyncio.get_available_connection = _waiting(for_asyncio.get_available_connection, is_full, describe)
