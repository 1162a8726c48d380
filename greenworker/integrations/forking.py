"""Prepares libraries for a fork of the worker, and resets them in the new process."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from typing import Any

from greenworker.integrations.django.release import uses_django

FLUSH_TIMEOUT = 2.0  # seconds for Sentry and OpenTelemetry at exit


def close_django_connections() -> None:
    """Close this thread's database connections, and Django's pools. They reopen on demand."""
    if uses_django():
        for connection in sys.modules["django.db"].connections.all(initialized_only=True):
            connection.close()
            if connection.settings_dict["OPTIONS"].get("pool") and hasattr(connection, "close_pool"):
                connection.close_pool()


def _close_sqlalchemy(pool: Any) -> None:
    is_async = isinstance(pool, getattr(sys.modules["sqlalchemy.pool"], "AsyncAdaptedQueuePool", ()))
    if pool.checkedin() and not pool.checkedout() and not is_async:
        pool.dispose()


def _close_redis(pool: Any) -> None:
    try:
        pool.disconnect(inuse_connections=False)
    except TypeError:  # older versions of BlockingConnectionPool; their connections reopen all the same
        pool.disconnect()


# The module and class of each pool, and how to close its idle connections
POOLS: tuple[tuple[str, str, Callable[[Any], None]], ...] = (
    ("sqlalchemy.pool", "QueuePool", _close_sqlalchemy),
    ("redis", "ConnectionPool", _close_redis),
    ("urllib3", "PoolManager", lambda manager: manager.clear()),  # requests and boto3
)


def close_idle_connections() -> None:
    """Close the connections that the project's import has opened, where their library reopens them on demand."""
    close_django_connections()
    for module, name, close in POOLS:
        if pool_class := getattr(sys.modules.get(module), name, None):
            for each in gc.get_objects():
                if pool_class in type(each).__mro__:  # isinstance would evaluate lazy proxies
                    close(each)


def _datadog_tracer() -> Any:
    """Return ddtrace's tracer if it is imported. Unlike ``ddtrace.trace.tracer``, this name is also in ddtrace 2.18."""
    return getattr(sys.modules.get("ddtrace"), "tracer", None)


def finish_own_fork() -> None:
    """Have libraries do now what they put off after a fork. Call in a forked process, before it forks others."""
    # ddtrace 4.16 replaces its exporter at the first span or flush. If a process has not done so, its forks can hang.
    if (tracer := _datadog_tracer()) is not None:
        tracer.flush()


def reset_libraries() -> None:
    """Renew what libraries do not renew by themselves in a forked worker."""
    # Celery, kombu and projects reset their connection pools in these hooks, which prefork's children run too.
    if run_hooks := getattr(sys.modules.get("multiprocessing.util"), "_run_after_forkers", None):
        run_hooks()
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()


def flush_libraries() -> None:
    """Flush what libraries have buffered, before a forked process exits."""
    if run_finalizers := getattr(sys.modules.get("multiprocessing.util"), "_run_finalizers", None):
        run_finalizers()  # they end its pools, for example
    # These flush in exit handlers, which a fork must not run: most of them belong to its parent.
    if (sentry := sys.modules.get("sentry_sdk")) is not None:
        sentry.flush(FLUSH_TIMEOUT)
    if (tracer := _datadog_tracer()) is not None:
        tracer.shutdown(FLUSH_TIMEOUT)  # unlike flush, it waits for a send that is under way
    if (trace := sys.modules.get("opentelemetry.trace")) and hasattr(trace.get_tracer_provider(), "force_flush"):
        trace.get_tracer_provider().force_flush(int(FLUSH_TIMEOUT * 1000))
