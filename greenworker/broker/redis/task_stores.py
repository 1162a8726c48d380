"""The Redis implementations of the stores in broker/task_stores.py.

Revocations are in two sorted sets, one for ids and one for stamps, scored by the time of the revoke. The start record
of a redelivered task is an expiring string.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.redis.connection import Command, RedisConnection, describe_error, open_redis_connection
from greenworker.broker.redis.connection_pool import RedisConnectionPool
from greenworker.broker.redis.keys import OWN_PREFIX, start_key
from greenworker.broker.task_stores import (
    MAX_REVOKES,
    REVOKED,
    START_RECORD_TTL,
    RevokedTasks,
    StartRecord,
)
from greenworker.errors import BrokerError

CHUNK = 1_000  # members per command
TIMEOUT = 2.0  # seconds for a round trip with start records; a task waits for two at most
BATCH_TIMEOUT = 30.0  # seconds to wait for another caller's round trip, which a blocked event loop can prolong
STARTS = "record of tasks whose process died"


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
        return _call_once(self._urls, self._connecting, commands, timeout, self._keys[0])


def _call_once(
    urls: Sequence[str], connecting: ConnectionOptions, commands: Sequence[Command], timeout: float, key: str
) -> Sequence[Any]:
    """Send ``commands`` on a connection of their own, and return the replies. Errors name ``key``."""
    deadline = time.monotonic() + timeout
    conn: RedisConnection = open_first(urls, connecting, deadline, open_redis_connection)
    try:
        return conn.call_checked(commands, max(0.1, deadline - time.monotonic()), f"key {key}")
    finally:
        conn.drop()


@dataclass(slots=True)
class _Batch:
    commands: list[Command] = field(default_factory=list)
    replies: Future[list[Any]] = field(default_factory=Future)


class RedisStarts:
    """Implements broker/task_stores.StartLog for a failover list of Redis URLs.

    After a crash, thousands of redelivered tasks start at once. Commands that arrive during one round trip are
    therefore pipelined in the next, by the first of their callers.
    """

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        self._pool = RedisConnectionPool(urls, connecting, 1, name=STARTS, unavailable=BrokerError, refused=BrokerError)
        self._next = _Batch()
        self._lock = threading.Lock()  # guards _next
        self._sending = threading.Lock()  # held during a round trip

    def find(self, key: str) -> StartRecord | None:
        found = self._execute(("GET", start_key(key)))
        return None if found is None else StartRecord(*json.loads(found))

    def write(self, key: str, start: StartRecord) -> None:
        value = json.dumps([start.deaths, start.alone, start.process])
        self._execute(("SET", start_key(key), value, "EX", int(START_RECORD_TTL)))

    def delete(self, key: str) -> None:
        self._execute(("DEL", start_key(key)))

    def close(self) -> None:
        self._pool.close()
        self._pool.reopen()

    def _execute(self, command: Command) -> Any:
        with self._lock:
            batch, index = self._next, len(self._next.commands)
            batch.commands.append(command)
        if index == 0:
            self._send(batch)
        try:
            reply = batch.replies.result(BATCH_TIMEOUT)[index]
        except TimeoutError:
            raise BrokerError(f"{STARTS}: no reply from Redis within {BATCH_TIMEOUT:g} s") from None
        if isinstance(reply, ResponseError):
            raise BrokerError(f"{STARTS}: Redis refused a command: {describe_error(reply)}")
        return reply

    def _send(self, batch: _Batch) -> None:
        """Wait for the round trip in progress, which has its own timeout, then send ``batch``."""
        try:
            with self._sending:
                self._close(batch)
                batch.replies.set_result(self._pool.call(batch.commands, TIMEOUT))
        except BaseException as exc:  # even if this caller was interrupted, the others must not keep waiting
            self._close(batch)
            batch.replies.set_exception(BrokerError(str(exc) or f"{STARTS}: interrupted"))
            raise

    def _close(self, batch: _Batch) -> None:
        with self._lock:
            if self._next is batch:
                self._next = _Batch()
