"""The embedded broker's kombu transport.

Transport options: ``create`` (create a missing file; off by default, so that producers never do), ``lease_timeout``,
``synchronous``, ``file_group``.
"""

from __future__ import annotations

import sqlite3
from pathlib import Path

from greenworker.broker.sql.transport import SqlTransport
from greenworker.broker.sqlite.queues import SqliteQueues


class SqliteTransport(SqlTransport):
    """One process's connection to a queue file."""

    driver_type = driver_name = "sqlite"

    def driver_version(self) -> str:
        return sqlite3.sqlite_version

    def open_store(self) -> SqliteQueues:
        options = self.client.transport_options
        return SqliteQueues(
            Path("/" + (self.client.virtual_host or "").lstrip("/")),
            create=bool(options.get("create", False)),
            synchronous=options.get("synchronous", "normal"),
            file_group=options.get("file_group"),
        )
