"""What a broker tells about itself and its queues. None always means that it does not tell."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from greenworker.base.records import record

MEMORY, DISK = "memory", "disk"  # the alarms


@record
class ServerHealth:
    """The state of a broker or result store.

    ``alarms`` lists the resources for lack of which it refuses messages. If it is ``blocked``, a sender would wait
    until the alarm ends. ``clock_offset`` is the number of seconds by which its clock is ahead of ours. Unless it
    ``has_broadcasts``, workers cannot be asked anything. ``old_snapshot`` names what keeps PostgreSQL from removing
    deleted rows, and ``schema_revision`` is 0 if it has no schema of ours.
    """

    product: str
    version: str | None = None
    alarms: Sequence[str] | None = None
    blocked: bool = False
    clock_offset: float | None = None
    eviction_policy: str | None = None
    evicted_keys: int | None = None
    memory_bytes: int | None = None
    memory_limit_bytes: int | None = None  # 0: no limit
    has_broadcasts: bool = True
    old_snapshot: str | None = None
    schema_revision: int | None = None


@record
class QueueCounts:
    """The messages of one queue that are on the broker.

    ``depth`` counts the ready ones, and is None if the queue does not exist. ``oldest`` is an age in seconds. ``due``
    counts the ``delayed`` ones whose time has come, but which no worker has moved to the queue yet.
    """

    depth: int | None
    consumers: int | None = None
    oldest: float | None = None
    delayed: int | None = None
    due: int = 0


@record
class BrokerCounts:
    """The counts of some queues by name, and the number of delayed messages in all queues together."""

    queues: Mapping[str, QueueCounts]
    delayed: int


@record
class StrayQueue:
    """Messages for a queue in a Redis ``database`` and under a key ``prefix`` where no worker is."""

    name: str
    database: int
    prefix: str
    depth: int


def age_of_oldest(timestamps: Iterable[Any]) -> float | None:
    """Return the seconds since the earliest of some messages' ``timestamp`` properties. Celery does not set them."""
    known = [each for each in timestamps if isinstance(each, (int, float))]
    return round(max(0.0, time.time() - min(known)), 1) if known else None
