"""Makes tasks wait for a connection from redis-py's pools, instead of failing at ``max_connections``."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

from greenworker.integrations.pools import PoolState, with_reported_wait, with_waiting


def install(_threads: object) -> None:
    """Patch redis-py's two synchronous pools. That for asyncio only gets the warning."""
    redis: Any = sys.modules["redis"]
    plain = redis.ConnectionPool
    blocking = redis.BlockingConnectionPool
    for_asyncio = redis.asyncio.ConnectionPool if hasattr(redis, "asyncio") else object  # redis-py 4 does not import it

    if redis.__version__.startswith(("4.4.", "4.5.")):  # https://github.com/redis/redis-py/issues/2499, fixed in 4.5.5
        for name in "send_packed_command", "read_response":
            setattr(redis.Connection, name, _closing_if_interrupted(getattr(redis.Connection, name)))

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
    plain.get_connection = with_waiting(plain.get_connection, is_full, describe, waits=False)
    get = with_reported_wait(blocking.get_connection, lambda pool: hasattr(pool, "pool") and pool.pool.empty())
    blocking.get_connection = with_waiting(get, is_full, describe)
    if hasattr(for_asyncio, "get_available_connection"):  # not in the first releases of redis-py 5
        for_asyncio.get_available_connection = with_waiting(for_asyncio.get_available_connection, is_full, describe)


def _closing_if_interrupted(method: Callable[..., Any]) -> Callable[..., Any]:
    """Close the connection if a time limit interrupts ``method``. Otherwise the next task would get its reply."""

    @wraps(method)
    def closing(connection: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(connection, *args, **kwargs)
        except BaseException as exc:
            if not isinstance(exc, Exception):  # redis-py handles those
                connection.disconnect()
            raise

    return closing
