"""Makes tasks wait for the project's own connection pools, whose limits were chosen for one task per process.

Rule: a task waits for as long as the pool serves others, or running tasks are using SQLAlchemy's connections. It fails
only if neither has been so for a whole timeout, because the holders may then be waiting for the pool themselves. While
it waits, the scheduler starts no more tasks of its name.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

from greenworker.green.aio.turns import Turns
from greenworker.green.task_runs import green_run, reported_wait

logger = logging.getLogger("greenworker.green.libraries.pools")  # the released name

REDIS_TIMEOUT = 20.0  # seconds; the default of redis-py's BlockingConnectionPool
RETRY_DELAY = 0.01  # seconds
IN_USE_TIMEOUT = 3_600.0  # seconds; the tasks that hold the connections may be waiting for the one that needs one
ANY_LOOP_DRIVERS = ("psycopg", "aiosqlite")  # their connections are not bound to an event loop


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


def _reporting(get: Any, is_exhausted: Callable[[Any], bool]) -> Any:
    """Wrap a pool's method that waits for a connection. The time to open one is no such wait."""

    @wraps(get)
    def reporting(pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not is_exhausted(pool):
            return get(pool, *args, **kwargs)
        with reported_wait():
            return get(pool, *args, **kwargs)

    return reporting


def _waiting(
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


def patch_sqlalchemy(threads: Any) -> None:
    """Patch QueuePool, and so its subclass for asyncio."""
    from greenworker.integrations.sqlalchemy.checkouts import Checkouts  # it imports asyncio, as SQLAlchemy does

    sqlalchemy: Any = sys.modules["sqlalchemy"]
    queue_pool, timeout_error = sqlalchemy.pool.QueuePool, sqlalchemy.exc.TimeoutError

    def describe(pool: Any) -> str:
        return (
            f"SQLAlchemy's QueuePool of {pool.checkedout()} within {pool.timeout():g} s: "
            "raise the engine's pool_size, max_overflow or pool_timeout"
        )

    def is_exhausted(pool: Any) -> bool:
        return bool(0 <= getattr(pool, "_max_overflow", -1) <= pool.overflow() and not pool.checkedin())

    checkouts = Checkouts(_reporting(queue_pool.connect, is_exhausted), is_exhausted)
    queue_pool.connect = _waiting(
        checkouts.connect, lambda error: isinstance(error, timeout_error), describe, is_in_use=checkouts.is_in_use
    )
    _take_turns_with_async_engines(sqlalchemy, threads.can_wait)


def _take_turns_with_async_engines(sqlalchemy: Any, can_wait: Callable[[], bool]) -> None:
    """Keep the loops of different tasks from using an engine at once, where that would fail or hang.

    Most drivers' connections are bound to a loop. So is the lock around a pool's first connection, with any driver.
    """
    engine_class = sqlalchemy.engine.Engine
    original_connect = engine_class.raw_connection
    original_dispose = engine_class.dispose

    def pools_bound_connections(engine: Any) -> bool:
        return engine.driver not in ANY_LOOP_DRIVERS and not isinstance(engine.pool, sqlalchemy.pool.NullPool)

    def take_turn(engine: Any) -> Turns:
        # The dialect outlasts the engine's pools, and is shared by its copies with other options.
        turns: Turns = vars(engine.dialect).setdefault("greenworker_turns", Turns("an async engine"))
        turns.is_reported = pools_bound_connections(engine)
        run = green_run()
        loop = sys.modules["asyncio"]._get_running_loop()
        if run is not None and loop is not None and loop is not turns.loop() and can_wait():
            turns.take(run, loop)
        return turns

    @wraps(original_connect)
    def raw_connection(engine: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not getattr(engine.dialect, "is_async", False) or PoolState.of(engine.pool).serves_any_loop:
            return original_connect(engine, *args, **kwargs)
        turns = take_turn(engine)
        if pools_bound_connections(engine):
            return original_connect(engine, *args, **kwargs)
        state = PoolState.of(engine.pool)
        try:
            connection = original_connect(engine, *args, **kwargs)
        finally:
            turns.end(green_run())
        state.serves_any_loop = True
        return connection

    @wraps(original_dispose)
    def dispose(engine: Any, /, *args: Any, **kwargs: Any) -> None:
        if getattr(engine.dialect, "is_async", False) and pools_bound_connections(engine):
            take_turn(engine)
        original_dispose(engine, *args, **kwargs)

    engine_class.raw_connection = raw_connection
    engine_class.dispose = dispose


def patch_redis(_threads: object) -> None:
    """Patch redis-py's two synchronous pools. That for asyncio only gets the warning."""
    redis: Any = sys.modules["redis"]
    plain = redis.ConnectionPool
    blocking = redis.BlockingConnectionPool
    for_asyncio = redis.asyncio.ConnectionPool if hasattr(redis, "asyncio") else object  # redis-py 4 does not import it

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
