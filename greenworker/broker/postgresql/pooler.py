"""Finds the caller's transaction behind the broker's pooler.

It holds one of the pooler's connections, and our call needs another. When such callers hold them all, waiting is a
deadlock for every client of the pool. We know of Django's transactions, and of the one given to ``in_transaction``.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from typing import Any

from psycopg import pq

from greenworker.broker.postgresql.login import DEFAULT_PORT
from greenworker.broker.transactions import CALLER


def callers_connections() -> list[Any]:
    """Return this thread's connections, of Django or a driver, that may be in a transaction."""
    caller = CALLER.get()
    found = [] if caller is None else [caller.connection]
    if "django.db.backends.postgresql.base" in sys.modules and sys.modules["django.conf"].settings.configured:
        opened = sys.modules["django.db"].connections.all(initialized_only=True)
        found += [each for each in opened if each.vendor == "postgresql" and each.in_atomic_block]
    return found


def has_address(connection: Any, parameters: Mapping[str, Any]) -> bool:
    """Return whether ``connection`` has the host, port and database of libpq's ``parameters``."""
    ours = parameters.get("host", ""), str(parameters.get("port") or DEFAULT_PORT), parameters.get("dbname")
    if settings := getattr(connection, "settings_dict", None):  # a look at the driver's would end its sharing
        return ours == (settings["HOST"], str(settings["PORT"] or DEFAULT_PORT), settings["NAME"])
    info = _of_driver(connection).info
    return ours == (info.host, str(info.port), info.dbname)


def holds_server(connection: Any) -> bool:
    """Return whether a transaction has begun, and its server answers. This waits as long as its rollback would."""
    own = _of_driver(connection)
    is_open = pq.TransactionStatus.INTRANS, pq.TransactionStatus.INERROR
    if own is None or own.info.transaction_status not in is_open:
        return False
    with contextlib.suppress(own.Error), own.cursor() as cursor:  # the caller's next statement fails too
        cursor.execute("SELECT 1")
    return not own.closed


def _of_driver(connection: Any) -> Any:
    if hasattr(connection, "settings_dict"):
        return connection.connection
    with contextlib.closing(connection.cursor()) as cursor:  # SQLAlchemy's proxy has an ``info`` of its own
        return cursor.connection
