"""Closes the connections to databases and caches that Django has opened for a thread."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

logger = logging.getLogger("greenworker.middleware.release")  # the released name


def uses_django() -> bool:
    """Return whether this is a Django project. Some packages, such as Sentry's, import Django without settings."""
    return "django.db" in sys.modules and bool(sys.modules["django.conf"].settings.configured)


class DjangoUse:
    """The threads that have opened a connection or a cache.

    Asking Django would cost every task a tenth of an empty one. So would a thread-local flag: a slot that has touched a
    thread-local is not reused.
    """

    def __init__(self) -> None:
        self._local = threading.local()  # keeps a thread's entry alive until the thread exits
        self.threads: WeakValueDictionary[int, set[None]] = WeakValueDictionary()

    def note(self) -> None:
        if (thread := threading.get_ident()) not in self.threads:
            self.threads[thread] = self._local.marker = set()


def call_before_send(signal: Any, call: Callable[[], None]) -> None:
    """Have one of Django's signals make ``call`` first. Sentry would wrap a receiver in a span, for each task."""
    send = signal.send

    def call_and_send(sender: Any, **named: Any) -> Any:
        call()
        return send(sender, **named)

    signal.send = call_and_send


def close_django_connections() -> None:
    """Close the current thread's connections to databases and caches."""
    db = sys.modules["django.db"]
    for connection in db.connections.all(initialized_only=True):
        if hasattr(connection, "on_task_end"):  # it is pooled
            connection.on_task_end()
        _close_connection(db, connection)
    if caches := sys.modules.get("django.core.cache"):
        caches.close_caches()


def close_broken_connections() -> None:
    """Close the current thread's database connections that are lost, or that were left in a transaction."""
    db = sys.modules["django.db"]
    for connection in db.connections.all(initialized_only=True):
        if connection.in_atomic_block:
            _close_connection(db, connection)
        elif connection.errors_occurred and connection.connection is not None:
            if not connection.is_usable():
                _close_connection(db, connection)
            connection.errors_occurred = False


def _close_connection(db: Any, connection: Any) -> None:
    try:
        connection.close()
    except db.Error as exc:  # some drivers raise if it was already lost
        logger.debug("Cannot close the connection to database %r: %r", connection.alias, exc)
    if connection.in_atomic_block:  # the task left a transaction open, so the next one could not connect
        del db.connections[connection.alias]
