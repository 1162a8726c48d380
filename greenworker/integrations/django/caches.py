"""Lets tasks reuse the connections of Django's RedisCache.

Django creates a cache object for each context, and so for each task, and every RedisCache has its own connection pool.
Here a finished task's pool is passed on to a later task. One pool for all tasks would be simpler, but it raises an
error beyond ``max_connections``, which the project chose for one task at a time.
"""

from __future__ import annotations

import functools
import importlib
import sys
import weakref
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any

MAX_IDLE_CLIENTS = 100  # for each cache; any more are left to the garbage collector


def reuse_cache_connections() -> None:
    """Make each new RedisCache take over the client of a finished task, if there is one. Idempotent."""
    caches = importlib.import_module("django.core.cache").caches
    create = caches.create_connection
    if hasattr(create, "greenworker_reuses"):  # This is already our function, which is marked below.
        return
    # A client is the object in ``RedisCache._cache``, which has the connection pool. The key is the cache's alias and
    # its location, because a project's tests may override the settings.
    idle_clients: dict[tuple[str, str], deque[Any]] = defaultdict(lambda: deque(maxlen=MAX_IDLE_CLIENTS))

    @functools.wraps(create)
    def create_connection(alias: str) -> Any:
        cache = create(alias)
        redis_backend = sys.modules.get("django.core.cache.backends.redis")
        is_redis = redis_backend is not None and isinstance(cache, redis_backend.RedisCache)
        if not is_redis or not _has_stock_client(cache, redis_backend):
            return cache
        location = str(caches.settings[alias].get("LOCATION"))
        idle = idle_clients[alias, location]
        try:
            cache._cache = idle.pop()
        except IndexError:
            pass  # ``_cache`` is a cached property, so reading it below creates a new client.
        # The cache object is freed after its task has ended. Its client then becomes idle.
        weakref.finalize(cache, idle.append, cache._cache)
        return cache

    create_connection.greenworker_reuses = True  # type: ignore[attr-defined]
    caches.create_connection = create_connection


def on_cache_created(call: Callable[[], object]) -> None:
    """Call ``call`` in each thread that creates a cache object."""
    caches = importlib.import_module("django.core.cache").caches
    create = caches.create_connection

    @functools.wraps(create)
    def create_connection(alias: str) -> Any:
        call()
        return create(alias)

    caches.create_connection = create_connection


def _has_stock_client(cache: Any, redis_backend: Any) -> bool:
    """Return whether the cache gets its client in Django's own way. A subclass may choose one for each tenant."""
    stock_class = redis_backend.RedisCache
    stock_property = vars(stock_class).get("_cache")
    if stock_property is None:  # This version of Django does not have the private name.
        return False
    cache_class = type(cache)
    # ``_cache`` builds the client from the servers and options that ``__init__`` has stored, so both must be Django's.
    return cache_class._cache is stock_property and cache_class.__init__ is stock_class.__init__
