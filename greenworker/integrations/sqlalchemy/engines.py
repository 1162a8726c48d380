"""Makes tasks wait for SQLAlchemy's pools, and take turns with async engines where they have to."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from greenworker.green.aio.turns import Turns
from greenworker.green.hub_process import HUB_PROCESS
from greenworker.green.task_runs import green_run
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.pools import PoolState, with_waiting
from greenworker.integrations.sqlalchemy.checkouts import Checkouts
from greenworker.integrations.sqlalchemy.growth import growth
from greenworker.integrations.sqlalchemy.sessions import SessionUsers
from greenworker.integrations.sqlalchemy.turns import take_turns_with_connections

ANY_LOOP_DRIVERS = ("psycopg", "aiosqlite")  # their connections are not bound to an event loop


def install(threads: Any) -> None:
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

    def is_in_use(pool: Any) -> bool:
        return growth.nested_waiters > 0 or Checkouts.is_in_use(pool)

    checkouts = Checkouts(queue_pool.connect, is_exhausted)
    queue_pool.connect = with_waiting(
        checkouts.connect, lambda error: isinstance(error, timeout_error), describe, is_in_use=is_in_use
    )
    _take_turns_with_async_engines(sqlalchemy, threads.can_wait)

    def connect_with_permit(original: Method, engine: Any, /, *args: Any, **kwargs: Any) -> Any:
        growth.widen_default(engine.pool)
        if threads.can_wait():
            return growth.connect(engine, partial(original, engine, *args, **kwargs))
        return original(engine, *args, **kwargs)

    install_hooks("sqlalchemy.engine", MethodHook("Engine", "raw_connection", connect_with_permit))
    install_hooks("sqlalchemy.engine", MethodHook("Engine", "dispose", _dispose))
    SessionUsers.can_wait = threads.can_wait
    take_turns_with_connections(sqlalchemy.engine)


def install_for_threads() -> None:
    """Make native threads wait for the server. Their waits for the engine's own pool stay as they are."""

    def connect_with_permit(original: Method, engine: Any, /, *args: Any, **kwargs: Any) -> Any:
        return growth.connect(engine, partial(original, engine, *args, **kwargs))

    install_hooks("sqlalchemy.engine", MethodHook("Engine", "raw_connection", connect_with_permit))


def _dispose(original: Method, engine: Any, /, *args: Any, **kwargs: Any) -> None:
    """Close the connections that other tasks return to the old pool. Only a garbage collection would do it."""
    from sqlalchemy import event, pool

    old_pool = engine.pool
    original(engine, *args, **kwargs)
    if isinstance(old_pool, pool.QueuePool) and os.getpid() == HUB_PROCESS.pid:  # a fork must not close its parent's
        event.listen(old_pool, "checkin", _close_entry)  # only now, or the new pool would inherit it


def _close_entry(connection: Any, entry: Any) -> None:
    entry.close()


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
