"""The embedded broker, which stores its queues in one SQLite database, the "queue file"."""

from __future__ import annotations

import greenworker.broker.aliases  # noqa: F401 - registers the transport with kombu
