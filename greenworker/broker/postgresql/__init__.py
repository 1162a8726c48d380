"""PostgreSQL as the broker, and as the store of results, limits and the history.

Every operation is one statement, most of them a call of a function in ``sql/``. So no transaction spans a round trip, a
stalled process holds no lock, and everything but LISTEN works through a pooler in transaction mode.
"""

from __future__ import annotations

import greenworker.broker.aliases  # noqa: F401 - registers the transport with kombu
