"""Finds tasks that were sent to the wrong queue, database or key prefix of the right Redis."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from greenworker.broker.health import StrayQueue
from greenworker.broker.redis.connection import RedisConnection
from greenworker.broker.redis.keys import OWN_PREFIX, SESSIONS, UNACKED, bindings_key, queue_keys

MAX_DATABASES = 16
MAX_SCANS, SCAN_COUNT = 10, 1_000  # calls in each database, and keys in each call
MAX_CANDIDATES = 50  # in each database


def find_strays(connection: RedisConnection, queues: Sequence[str], timeout: float) -> Iterator[StrayQueue]:
    """See Driver.find_strays. The connection is of no further use. What Redis refuses to tell is skipped."""
    ours, connection.layout = connection.layout, replace(connection.layout, prefix="")
    [info] = connection.call([("INFO", "keyspace")], timeout)
    used = map(int, re.findall(rb"^db(\d+):", info, re.MULTILINE)) if isinstance(info, bytes) else range(MAX_DATABASES)
    for database in list(used)[:MAX_DATABASES]:
        if isinstance(connection.call([("SELECT", database)], timeout)[0], Exception):
            continue
        lists = list(_lists(connection, timeout))
        candidates = [(prefix, queue) for prefix in {"", ours.prefix} for queue in queues]
        suffixes = {key: queue for queue in queues for key in queue_keys(queue, ours)}
        ends = tuple(suffixes)
        named = [name for name in lists if name.endswith(ends)][:MAX_CANDIDATES]
        candidates += [(name[: -len(key)], suffixes[key]) for name in named for key in ends if name.endswith(key)]
        for prefix, queue in dict.fromkeys(candidates):
            if (database, prefix) == (connection.database, ours.prefix):
                continue
            checks: list[Any] = [
                ("EXISTS", prefix + bindings_key(queue)),
                ("HLEN", prefix + UNACKED),
                ("ZCOUNT", prefix + SESSIONS, int(time.time() * 1000), "+inf"),
                *(("LLEN", prefix + key) for key in queue_keys(queue, ours)),
            ]
            bound, held, live, *sizes = (
                each if isinstance(each, int) else 0 for each in connection.call(checks, timeout)
            )
            is_prefix = bound or prefix in {"", ours.prefix} or prefix.endswith((":", "}"))  # not a longer queue name
            if sum(sizes) and is_prefix and not (held or live):
                yield StrayQueue(queue, database, prefix, sum(sizes))


def list_queues(connection: RedisConnection, timeout: float) -> list[str]:
    """See Driver.list_queues."""
    layout = connection.layout
    keys = [key.removeprefix(layout.prefix) for key in _lists(connection, timeout) if key.startswith(layout.prefix)]
    priority = re.compile(rf"{re.escape(layout.separator)}\d+$")
    return [priority.sub("", key) for key in keys if not key.startswith(OWN_PREFIX)]


def _lists(connection: RedisConnection, timeout: float) -> Iterator[str]:
    cursor = b"0"
    for _ in range(MAX_SCANS):
        [reply] = connection.call([("SCAN", cursor, "COUNT", SCAN_COUNT, "TYPE", "list")], timeout)
        if isinstance(reply, Exception):
            return
        cursor, keys = reply
        yield from (key.decode(errors="replace") for key in keys)
        if cursor == b"0":
            return
