"""Purging on Redis: the lists of queues, and their share of the parked messages, which all queues keep in one set."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.redis.connection import (
    CONNECTION_ERRORS,
    Command,
    RedisConnection,
    check_replies,
    describe_error,
    open_redis_connection,
)
from greenworker.broker.redis.keys import PARKED, queue_keys
from greenworker.broker.redis.scripts import CLEAR
from greenworker.errors import BrokerError

CHUNK = 500  # commands per round trip
SCAN_COUNT = 100  # parked messages per ZSCAN; small, because each match is transferred in full
_GLOB = re.compile(r"([*?\[\]\\^])")


class RedisPurger:
    """Implements broker/purger.Purger. Redis does not distinguish a missing queue from an empty one."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, timeout: float) -> None:
        self._timeout = timeout
        self._conn: RedisConnection = open_first(urls, connecting, math.inf, open_redis_connection)

    def count(self, queues: Sequence[str]) -> list[int | None]:
        size = len(self._conn.layout.steps)
        lengths = self._ask([("LLEN", key) for queue in queues for key in queue_keys(queue, self._conn.layout)])
        return [sum(lengths[at : at + size]) for at in range(0, len(lengths), size)]

    def purge(self, queues: Sequence[str]) -> list[int]:
        return [int(count) for count in self._ask([CLEAR(queue_keys(queue, self._conn.layout)) for queue in queues])]

    def purge_delayed(self, queues: Sequence[QueueSpec]) -> Counter[str]:
        return Counter({queue.name: deleted for queue in queues if (deleted := self._purge_parked(queue.name))})

    def close(self) -> None:
        self._conn.drop()

    def _purge_parked(self, queue: str) -> int:
        layout = self._conn.layout
        prefixes = tuple(f"{layout.prefix}{key}\0".encode() for key in queue_keys(queue, layout))
        pattern = _GLOB.sub(r"\\\1", f"{layout.prefix}{queue}") + "*"  # also matches queues with longer names
        deleted, cursor = 0, b"0"
        while True:
            [(cursor, found)] = self._ask([("ZSCAN", PARKED, cursor, "MATCH", pattern, "COUNT", SCAN_COUNT)])
            ours = [message for message in found[::2] if message.startswith(prefixes)]
            if ours:
                deleted += sum(self._ask([("ZREM", PARKED, *ours)]))
            if cursor == b"0":
                return deleted

    def _ask(self, commands: Sequence[Command]) -> list[Any]:
        replies: list[Any] = []
        try:
            for start in range(0, len(commands), CHUNK):
                replies += check_replies(self._conn.call(commands[start : start + CHUNK], self._timeout))
        except ResponseError as exc:
            raise BrokerError(f"purge incomplete: Redis refused a command: {describe_error(exc)}") from exc
        except CONNECTION_ERRORS as exc:
            raise BrokerError(f"purge incomplete: lost the connection to Redis: {exc}") from exc
        return replies
