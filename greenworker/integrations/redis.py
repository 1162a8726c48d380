"""Makes tasks wait for a connection from redis-py's pools, instead of failing at ``max_connections``."""

from __future__ import annotations

import sys
from functools import wraps
from typing import Any

from greenworker.integrations.pools import PoolState, with_reported_wait, with_waiting


def install(_threads: object) -> None:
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
    plain.get_connection = with_waiting(plain.get_connection, is_full, describe, waits=False)
    get = with_reported_wait(blocking.get_connection, lambda pool: hasattr(pool, "pool") and pool.pool.empty())
    blocking.get_connection = with_waiting(get, is_full, describe)
    if hasattr(for_asyncio, "get_available_connection"):  # not in the first releases of redis-py 5
        for_asyncio.get_available_connection = with_waiting(for_asyncio.get_available_connection, is_full, describe)
