"""The embedded broker, which stores its queues in one SQLite database, the "queue file".

Importing this package registers ``sqlite:////path`` URLs with kombu.
"""

from __future__ import annotations

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["sqlite"] = "greenworker.broker.sqlite.transport:SqliteTransport"
