"""Corrections to the channel of kombu's PGMQ transport."""

from __future__ import annotations

import functools
from typing import Any

from greenworker.errors import BrokerError

MAX_NAME_CHARS = 47


class _Corrections:
    def _pgmq_send_kwargs(self, message: Any) -> dict[str, Any]:
        """PGMQ's ``send_topic`` takes headers, which every event has, only together with a delay."""
        return {"delay": 0, **super()._pgmq_send_kwargs(message)}  # type: ignore[misc]

    def canonical_queue_name(self, queue_name: str) -> str:
        name: str = super().canonical_queue_name(queue_name)  # type: ignore[misc]
        if len(name) > MAX_NAME_CHARS:  # kombu would let psycopg's error escape
            raise BrokerError(
                f"PGMQ allows queue names of up to {MAX_NAME_CHARS} characters, but {name} has {len(name)}. Shorten "
                "the name of the queue or the node; commands that wait for replies do not work on PGMQ"
            )
        return name


@functools.cache
def corrected_pgmq_channel(channel: Any) -> type:
    """Return a subclass of ``channel``. If kombu renames these methods, it behaves like ``channel``."""
    return type(channel.__name__, (_Corrections, channel), {})
