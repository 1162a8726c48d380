"""How many tasks may use Django's databases at once, given the settings and the project's own pools.

Rule: as many as in Celery. A project's own pool is one process's. So its size holds if Celery would run all tasks in
one process, and grows if the worker replaces prefork. Beyond ``database_connections``, growth needs the server's word
that it has room (``database_servers``).
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from greenworker.base.records import record
from greenworker.settings.baseline import Baseline

DEFAULT_POOL_SIZE = 4  # of Django's own pool, and of django-db-geventpool's
OVERFLOW_DIVISOR = 5  # a stall allows a fifth more permits, and at least one


@record
class DatabaseLimits:
    """Numbers of tasks."""

    least: int  # however many connections the children take
    most: int  # without asking the server
    ceiling: int  # if the server has room
    overflow: int = 0  # more during a stall; a project's own pool cannot overflow

    def usual(self, available: int) -> int:
        """Return the limit while the children leave ``available`` of ``database_connections``."""
        return max(self.least, min(available, self.most))


def database_limits(size: int, baseline: Baseline | None, *, is_explicit: bool) -> DatabaseLimits:
    """Return the limits that suit all databases. ``size`` is this process's share of ``database_connections``."""
    databases = sys.modules["django.db"].connections.settings.values()
    limits = [_limits_of(database, size, baseline, is_explicit=is_explicit) for database in databases]
    return DatabaseLimits(
        least=min(each.least for each in limits),
        most=min(each.most for each in limits),
        ceiling=min(each.ceiling for each in limits),
        overflow=min(each.overflow for each in limits),
    )


def _limits_of(
    database: Mapping[str, Any], size: int, baseline: Baseline | None, *, is_explicit: bool
) -> DatabaseLimits:
    ceiling = 0 if baseline is None or is_explicit else baseline.tasks_at_once
    own_size = own_pool_size(database)
    shared = DatabaseLimits(least=1, most=size, ceiling=ceiling, overflow=max(1, size // OVERFLOW_DIVISOR))
    if own_size is None:
        return shared
    is_threaded = baseline is not None and baseline.is_threaded
    if has_gevent_pool(database):  # its waiters never time out, so it need not lower the limit
        if is_explicit or not is_threaded:
            return shared
        if own_size <= size:
            return replace(shared, ceiling=0)
    if baseline is not None and baseline.is_prefork:
        return DatabaseLimits(least=own_size, most=max(own_size, baseline.tasks_at_once), ceiling=ceiling)
    return DatabaseLimits(least=own_size, most=own_size, ceiling=min(own_size, ceiling))


def has_gevent_pool(database: Mapping[str, Any]) -> bool:
    """Return whether an entry of DATABASES uses django-db-geventpool."""
    return "MAX_CONNS" in database["OPTIONS"] or database["ENGINE"].startswith("django_db_geventpool.")


def own_pool_size(database: Mapping[str, Any]) -> int | None:
    """Return the configured size of the project's own pool for an entry of DATABASES, if it has one."""
    options = database["OPTIONS"]
    if has_gevent_pool(database):
        return int(options.get("MAX_CONNS", DEFAULT_POOL_SIZE))
    pool = options.get("pool")
    if not pool:
        return None
    sizes = {} if pool is True else pool
    return sizes.get("max_size") or sizes.get("min_size") or DEFAULT_POOL_SIZE


def grow_own_pool(connection: Any, size: int) -> None:
    """Let the project's own pool behind a Django connection open ``size`` connections, once they are asked for."""
    pool = connection.pool
    if hasattr(pool, "maxsize"):  # django-db-geventpool's
        pool.maxsize = max(pool.maxsize, size)
    elif hasattr(pool, "resize") and pool.max_size < size:
        pool.resize(pool.min_size, size)


def idle_in_own_pool(connection: Any) -> int:
    """Return the number of idle connections in Django's own pool, if a Django connection has one."""
    pool: Any = getattr(connection, "pool", None)
    if not hasattr(pool, "get_stats"):
        return 0
    return int(pool.get_stats()["pool_available"])
