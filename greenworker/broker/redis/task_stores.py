"""The Redis implementations of the stores in broker/task_stores.py.

Revocations are in two sorted sets, one for ids and one for stamps, scored by the time of the revoke. The start record
of a redelivered task is an expiring string.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from typing import Any

from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.redis.connection import Command, RedisConnection, open_redis_connection
from greenworker.broker.redis.connection_pool import RedisConnectionPool
from greenworker.broker.redis.keys import OWN_PREFIX, start_key
from greenworker.broker.task_stores import MAX_REVOKES, REVOKED, START_RECORD_TTL, RevokedTasks, StartRecord
from greenworker.errors import BrokerError

CHUNK = 1_000  # members per command
CONNECTIONS = 2  # for start records
TIMEOUT = 2.0  # the longest that a task waits for its start to be recorded, in seconds


class RedisRevokes:
    """Implements broker/task_stores.RevokeStore for a failover list of Redis URLs."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, topic: str = REVOKED) -> None:
        self._urls = urls
        self._connecting = connecting
        self._keys = f"{OWN_PREFIX}{topic}", f"{OWN_PREFIX}{topic}_stamps"

    def add(self, revokes: RevokedTasks, timeout: float) -> None:
        now = time.time()
        commands: list[Command] = []
        for key, names in zip(self._keys, (revokes.ids, revokes.stamps), strict=True):
            for start in range(0, len(names), CHUNK):
                scored = [part for name in names[start : start + CHUNK] for part in (now, name)]
                commands.append(("ZADD", key, *scored))
            commands.append(("ZREMRANGEBYRANK", key, 0, -MAX_REVOKES - 1))
        self._call(commands, timeout)

    def read(self, timeout: float) -> RevokedTasks:
        ids, stamps = self._call([("ZRANGE", key, 0, -1) for key in self._keys], timeout)
        return RevokedTasks(tuple(name.decode() for name in ids), tuple(name.decode() for name in stamps))

    def _call(self, commands: Sequence[Command], timeout: float) -> Sequence[Any]:
        deadline = time.monotonic() + timeout
        conn: RedisConnection = open_first(self._urls, self._connecting, deadline, open_redis_connection)
        try:
            return conn.call_checked(commands, max(0.1, deadline - time.monotonic()), f"key {self._keys[0]}")
        finally:
            conn.drop()


class RedisStarts:
    """Implements broker/task_stores.StartLog for a failover list of Redis URLs."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        name = "record of tasks whose process died"
        self._pool = RedisConnectionPool(
            urls, connecting, CONNECTIONS, name=name, unavailable=BrokerError, refused=BrokerError
        )

    def find(self, key: str) -> StartRecord | None:
        found = self._pool.execute(("GET", start_key(key)), TIMEOUT)
        return None if found is None else StartRecord(*json.loads(found))

    def write(self, key: str, start: StartRecord) -> None:
        value = json.dumps([start.deaths, start.alone, start.process])
        self._pool.execute(("SET", start_key(key), value, "EX", int(START_RECORD_TTL)), TIMEOUT)

    def delete(self, key: str) -> None:
        self._pool.execute(("DEL", start_key(key)), TIMEOUT)

    def close(self) -> None:
        self._pool.close()
        self._pool.reopen()
