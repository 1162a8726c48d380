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
    """Patch ``django.core.cache.caches``. Idempotent."""
    caches = importlib.import_module("django.core.cache").caches
    create = caches.create_connection
    if hasattr(create, "greenworker_reuses"):
        return
    idle: dict[tuple[str, str], deque[Any]] = defaultdict(lambda: deque(maxlen=MAX_IDLE_CLIENTS))

    @functools.wraps(create)
    def create_connection(alias: str) -> Any:
        cache = create(alias)
        redis = sys.modules.get("django.core.cache.backends.redis")
        if redis is not None and isinstance(cache, redis.RedisCache) and _has_stock_client(cache, redis):
            clients = idle[alias, str(caches.settings[alias].get("LOCATION"))]  # tests override the settings
            try:
                cache._cache = clients.pop()
            except IndexError:
                pass  # the next line creates a client
            weakref.finalize(cache, clients.append, cache._cache)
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


def _has_stock_client(cache: Any, redis: Any) -> bool:
    """Return whether the client is Django's private ``_cache``. A subclass may choose one per tenant, for example."""
    stock = vars(redis.RedisCache).get("_cache")
    return stock is not None and type(cache)._cache is stock and type(cache).__init__ is redis.RedisCache.__init__
