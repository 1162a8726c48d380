"""Closes the connections to databases and caches that Django has opened for a thread."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

logger = logging.getLogger(__name__)


def uses_django() -> bool:
    """Return whether this is a Django project. Some packages, such as Sentry's, import Django without settings."""
    return "django.db" in sys.modules and bool(sys.modules["django.conf"].settings.configured)


class DjangoUse:
    """Remembers which threads have opened a connection or a cache, so that only those are cleaned up after a task.

    Asking Django after each task would add a tenth to the cost of an empty task. So would reading a thread-local flag,
    because the worker does not reuse a green thread that has accessed a thread-local. So the worker looks for the
    thread's id in ``threads``, and only the threads that do use Django access ``_local``.
    """

    def __init__(self) -> None:
        self._local = threading.local()
        self.threads: WeakValueDictionary[int, set[None]] = WeakValueDictionary()  # a marker for each thread's id

    def note(self) -> None:
        """Note that the calling thread has opened a connection or a cache, so that it is cleaned up after its task."""
        thread_id = threading.get_ident()
        if thread_id not in self.threads:
            # Only the thread-local keeps the marker alive, so the entry disappears with the thread. The marker is a
            # set only because a bare ``object()`` cannot have weak references.
            marker: set[None] = set()
            self._local.marker = marker
            self.threads[thread_id] = marker


def call_before_send(signal: Any, call: Callable[[], None]) -> None:
    """Run ``call`` whenever one of Django's signals is about to be sent.

    Connecting a receiver would be the usual way, but Sentry would then record a span for it in each task.
    """
    send = signal.send

    def call_and_send(sender: Any, **named: Any) -> Any:
        call()
        return send(sender, **named)

    signal.send = call_and_send


def close_django_connections() -> None:
    """Close the current thread's connections to databases and caches."""
    db = sys.modules["django.db"]
    for connection in db.connections.all(initialized_only=True):
        if hasattr(connection, "on_task_end"):  # A PooledConnection decides here if the next task gets its session.
            connection.on_task_end()
        _close_connection(db, connection)
    cache_module = sys.modules.get("django.core.cache")
    if cache_module is not None:
        cache_module.close_caches()


def close_broken_connections() -> None:
    """Close the current thread's database connections that are lost, or that were left in a transaction."""
    db = sys.modules["django.db"]
    for connection in db.connections.all(initialized_only=True):
        if connection.in_atomic_block:
            _close_connection(db, connection)
        elif connection.errors_occurred and connection.connection is not None:
            if not connection.is_usable():
                _close_connection(db, connection)
            connection.errors_occurred = False  # It needs no further test until Django notes another error.


def _close_connection(db: Any, connection: Any) -> None:
    try:
        connection.close()
    except db.Error as exc:  # some drivers raise if it was already lost
        logger.debug("Cannot close the connection to database %r: %r", connection.alias, exc)
    if connection.in_atomic_block:
        # The task has left a transaction open, and Django does not reconnect inside one. Dropping the connection
        # makes Django create a new one for the next task.
        del db.connections[connection.alias]
