"""Reports the free disk space and the queues of the embedded broker."""

from __future__ import annotations

import shutil
import sqlite3
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from greenworker.base.units import MIB
from greenworker.broker.health import DISK, BrokerCounts, QueueCounts, ServerHealth, age_of_oldest
from greenworker.broker.sqlite.store import PARKED, READY, QueueStore
from greenworker.broker.virtual import decode_message

MIN_FREE_BYTES = 50 * MIB  # as RabbitMQ's disk_free_limit

_IN_QUEUE = f"messages INDEXED BY messages_ready WHERE queue = ?1 AND {READY}"
# Takes the first message of each priority. A plain min(id) reads the whole index: 0.3 s for a million messages.
_OLDEST = f"""
    WITH RECURSIVE levels(level) AS (
        SELECT max(priority) FROM {_IN_QUEUE}
        UNION ALL SELECT (SELECT max(priority) FROM {_IN_QUEUE} AND priority < level) FROM levels WHERE level NOT NULL
    )
    SELECT head FROM contents
    WHERE id = (SELECT min((SELECT min(id) FROM {_IN_QUEUE} AND priority = level)) FROM levels)
"""
_SAMPLE = f"""
    SELECT substr(json_extract(head, '$.headers.task'), 1, 255) FROM contents WHERE json_valid(head) AND id IN (
        SELECT id FROM (SELECT id FROM {_IN_QUEUE} ORDER BY priority DESC, id LIMIT 100000) ORDER BY random() LIMIT ?2
    )
"""


def read_health(path: Path) -> ServerHealth:
    """See Driver.health."""
    QueueStore(path).close()  # raises if the file is missing or unusable
    is_full = shutil.disk_usage(path).free < MIN_FREE_BYTES
    return ServerHealth("SQLite", sqlite3.sqlite_version, [DISK] if is_full else [])


def count_queues(path: Path, queues: Sequence[str]) -> BrokerCounts:
    """See Driver.count_queues."""
    with closing(QueueStore(path)) as store:
        parked = dict(store.read(f"SELECT queue, count(*) FROM messages WHERE {PARKED} GROUP BY queue"))
        due = dict(
            store.read("SELECT queue, count(*) FROM messages WHERE visible_at <= ? GROUP BY queue", (time.time(),))
        )
        counts = {
            name: QueueCounts(
                depth=store.size(name) if store.has_queue(name) else None,
                oldest=_oldest(store, name),
                delayed=parked.get(name, 0),
                due=due.get(name, 0),
            )
            for name in queues
        }
    return BrokerCounts(counts, sum(parked.values()))


def sample_tasks(path: Path, queue: str, size: int) -> list[str]:
    """See Driver.sample_tasks."""
    with closing(QueueStore(path)) as store:
        return [name for (name,) in store.read(_SAMPLE, (queue, size)) if name]


def _oldest(store: QueueStore, queue: str) -> float | None:
    heads = store.read(_OLDEST, (queue,))
    try:
        return age_of_oldest([decode_message(head)["properties"].get("timestamp") for (head,) in heads])
    except (ValueError, KeyError, TypeError, AttributeError):
        return None  # not written by greenworker; a worker will dead-letter it
