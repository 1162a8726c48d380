"""Counts the queries of Django and SQLAlchemy, and times them and the connections if the run has a stopwatch."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

from greenworker.base.current import current_run
from greenworker.base.stopwatch import TimedConnectionWait, current_stopwatch
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks


def _timed(count: int, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    run = current_run()
    if run is None:
        return original(*args, **kwargs)
    request = run.subject
    request.queries += count
    stopwatch = request.stopwatch
    if stopwatch is None:
        return original(*args, **kwargs)
    since = stopwatch.mark()
    try:
        return original(*args, **kwargs)
    finally:
        stopwatch.add_query(since)


def _connect(original: Method, /, *args: Any, **kwargs: Any) -> Any:
    if current_stopwatch() is None:
        return original(*args, **kwargs)
    with TimedConnectionWait():
        return original(*args, **kwargs)


_query = partial(_timed, 1)
_commit = partial(_timed, 0)


def install_django() -> None:
    """The wait for the worker's own pool is timed in ``django/limited_connections``."""
    install_hooks(
        "django.db.backends.utils",
        *(MethodHook("CursorWrapper", method, _query) for method in ("execute", "executemany", "callproc")),
    )
    install_hooks(
        "django.db.backends.base.base",
        MethodHook("BaseDatabaseWrapper", "commit", _commit),
        MethodHook("BaseDatabaseWrapper", "connect", _connect),
    )


def install_sqlalchemy() -> None:
    methods = ["execute", "exec_driver_sql", "scalar"]
    if sys.modules["sqlalchemy"].__version__.startswith("1."):
        methods = ["_execute_context"]  # there the public ones call each other, and the ORM of 1.4 calls none of them
    install_hooks(
        "sqlalchemy.engine",
        *(MethodHook("Connection", method, _query) for method in methods),
        MethodHook("Transaction", "commit", _commit),
        MethodHook("Engine", "raw_connection", _connect),
    )
