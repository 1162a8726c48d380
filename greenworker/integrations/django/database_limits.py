"""How many tasks may use Django's databases at once, given the settings and the project's own pools.

Rule: allow as many as Celery would. The size of a project's own pool is meant for one process. So that size holds if
Celery would run all tasks in one process, and grows if the worker replaces the many processes of prefork. The limit
only exceeds ``database_connections`` if the server reports free connections (see ``database_servers``). Without
sharing, each running task needs a session, so the limit may rise to the concurrency.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.base.records import record
from greenworker.green.patching import blocking_drivers, prepared_pool
from greenworker.integrations.registry import registry
from greenworker.settings.baseline import Baseline

SERVERLESS_VENDORS = ("sqlite", "unknown")  # Django uses "unknown" if DATABASES is empty.
DEFAULT_POOL_SIZE = 4  # of Django's own pool, and of django-db-geventpool's
NEVER_RAISED = 0  # the ceiling of a limit that does not rise, even if the server has room
OVERFLOW_DIVISOR = 5  # a stall allows a fifth more permits, and at least one


@record
class DatabaseLimits:
    """The bounds on how many tasks may use the databases at once."""

    least: int  # This many are allowed even if child processes take all of ``database_connections``.
    most: int  # Up to this many are allowed without asking the server.
    ceiling: int  # The limit may rise to this if the server has room.
    in_celery: int  # Celery would open this many without asking. It is NEVER_RAISED wherever the ceiling is.
    overflow: int = 0  # This many more are allowed during a stall. A project's own pool cannot overflow.

    def usual(self, available: int) -> int:
        """Return the limit, given how many of ``database_connections`` the child processes leave ``available``."""
        return max(self.least, min(available, self.most))


def database_limits(
    size: int, baseline: Baseline | None, *, is_explicit: bool, unshared_slots: int = 0
) -> DatabaseLimits:
    """Return the limits that suit all databases.

    ``size`` is this process's share of ``database_connections``. ``is_explicit`` says that the operator has set that.
    ``unshared_slots`` is the concurrency if each run keeps its session, and otherwise 0.
    """
    databases = sys.modules["django.db"].connections.settings.values()
    limits = [_limits_of(database, size, baseline, unshared_slots, is_explicit=is_explicit) for database in databases]
    # One permit covers all databases, so the strictest value of each bound counts.
    strictest = DatabaseLimits(
        least=min(each.least for each in limits),
        most=min(each.most for each in limits),
        ceiling=min(each.ceiling for each in limits),
        in_celery=min(each.in_celery for each in limits),
        overflow=min(each.overflow for each in limits),
    )
    if AS_IN_CELERY.is_set and any(map(_has_blocking_driver, databases)):
        # A wait for a permit would let other tasks run between two queries. A session is only held up by a task that
        # yields in a transaction or after raw SQL, and Celery would have one for that task too.
        return replace(strictest, least=max(strictest.least, strictest.in_celery))
    return strictest


def _has_blocking_driver(database: Mapping[str, Any]) -> bool:
    backend = sys.modules["django.db"].utils.load_backend(database["ENGINE"]).DatabaseWrapper
    if backend.vendor in SERVERLESS_VENDORS:
        return False
    driver = getattr(getattr(backend, "Database", None), "__name__", "")
    return driver in registry.held_back() or any(driver == each.module for each in blocking_drivers(prepared_pool()))


def _limits_of(
    database: Mapping[str, Any], size: int, baseline: Baseline | None, unshared_slots: int, *, is_explicit: bool
) -> DatabaseLimits:
    """Return the limits for one entry of DATABASES. For the other arguments, see ``database_limits``."""
    if baseline is None or is_explicit:
        in_celery = NEVER_RAISED
        ceiling = NEVER_RAISED
    else:
        in_celery = baseline.tasks_at_once
        ceiling = max(in_celery, unshared_slots)
    overflow = max(1, size // OVERFLOW_DIVISOR)
    default_limits = DatabaseLimits(least=1, most=size, ceiling=ceiling, in_celery=in_celery, overflow=overflow)
    own_size = own_pool_size(database)
    if own_size is None:
        return default_limits

    if has_gevent_pool(database):
        # Tasks can wait in django-db-geventpool without a timeout, so a small MAX_CONNS need not lower our limit.
        # A large one raises it, below, if Celery's one process would open that many and the operator has set no limit.
        celery_has_one_process = baseline is not None and baseline.is_threaded
        if is_explicit or not celery_has_one_process:
            return default_limits
        if own_size <= size:  # Celery would open no more than we allow already, so the limit need not rise.
            return replace(default_limits, ceiling=NEVER_RAISED, in_celery=NEVER_RAISED)

    if baseline is not None and baseline.is_prefork:
        # Each process of prefork would have such a pool, so every running task could get a connection.
        most = max(own_size, baseline.tasks_at_once)
        return DatabaseLimits(least=own_size, most=most, ceiling=ceiling, in_celery=in_celery)
    # All tasks would share this one pool under Celery too, so its size is the limit.
    return DatabaseLimits(
        least=own_size, most=own_size, ceiling=min(own_size, ceiling), in_celery=min(own_size, in_celery)
    )


def has_gevent_pool(database: Mapping[str, Any]) -> bool:
    """Return whether an entry of DATABASES uses django-db-geventpool."""
    # The option also reveals a project's subclass of that backend, whose ENGINE has another name.
    return "MAX_CONNS" in database["OPTIONS"] or database["ENGINE"].startswith("django_db_geventpool.")


def own_pool_size(database: Mapping[str, Any]) -> int | None:
    """Return the configured size of the project's own pool for an entry of DATABASES, if it has one."""
    options = database["OPTIONS"]
    if has_gevent_pool(database):
        return int(options.get("MAX_CONNS", DEFAULT_POOL_SIZE))
    pool_options = options.get("pool")  # Django accepts True, or the arguments for psycopg's pool.
    if not pool_options:
        return None
    if pool_options is True:
        return DEFAULT_POOL_SIZE
    # Without ``max_size``, psycopg's pool has the fixed size ``min_size``.
    return pool_options.get("max_size") or pool_options.get("min_size") or DEFAULT_POOL_SIZE


def grow_own_pool(connection: Any, size: int) -> None:
    """Let the project's own pool behind a Django connection open ``size`` connections, once they are asked for."""
    pool = connection.pool
    if hasattr(pool, "maxsize"):  # django-db-geventpool's
        pool.maxsize = max(pool.maxsize, size)
    elif hasattr(pool, "resize") and pool.max_size < size:  # psycopg's, which Django uses
        pool.resize(pool.min_size, size)


def idle_in_own_pool(connection: Any) -> int:
    """Return the number of idle connections in Django's own pool, if a Django connection has one."""
    pool: Any = getattr(connection, "pool", None)
    if not hasattr(pool, "get_stats"):  # Only psycopg's pool, which Django uses, has this method.
        return 0
    return int(pool.get_stats()["pool_available"])
