"""Keeps each series of the task history in Redis, in the collection ``history:SERIES`` (see expiring.py).

A value is a chunk's terms followed by its data, and the member's note is the length of the terms. If Redis is not the
broker, it may serve several brokers, so the name also has a hash of the broker's identity.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Sequence

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.history import Chunk
from greenworker.broker.redis.connection_pool import RedisConnectionPool
from greenworker.broker.redis.expiring import ADD, FORGET, cost_of, keys_of, read_budget
from greenworker.broker.redis.scripts import Script
from greenworker.errors import BrokerError, RefusedError
from greenworker.protocol.history import term

TIMEOUT = 5.0  # seconds
MICROSECONDS = 1_000_000
ANY_COUNT = 2**31 - 1

# ARGV: the latest and the earliest score, then the terms. Returns the last score that it has looked at, and the score
# and data of each chunk that it has found. Both bounds keep Redis busy for only a few milliseconds.
_READ = Script(
    FORGET
    + """
local members = redis.call('ZREVRANGEBYSCORE', KEYS[1], ARGV[1], ARGV[2], 'WITHSCORES', 'LIMIT', 0, 1000)
local found, bytes = {}, 0
for i = 1, #members, 2 do
  local key, length = key_of(members[i]), tonumber(string.match(members[i], '%d+$'))
  local terms, wanted = redis.call('GETRANGE', key, 0, length - 1), true
  for j = 3, #ARGV do wanted = wanted and string.find(terms, ARGV[j], 1, true) end
  local data = wanted and redis.call('GETRANGE', key, length, -1) or ''
  found[1] = members[i + 1]
  if data ~= '' then
    found[#found + 1] = members[i + 1]
    found[#found + 1] = data
  end
  bytes = bytes + #terms + #data
  if bytes > 500000 then break end
end
return found
"""
)
_OLDEST = Script("return redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')[2]")


class RedisHistory:
    """Implements broker/history.HistoryStore. See LimitStoreOptions for ``broker``."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, broker: Callable[[], str] | None) -> None:
        self._broker = broker
        self._name = "history"
        self._pool = RedisConnectionPool(
            urls, connecting, 1, name="history", unavailable=BrokerError, refused=RefusedError
        )

    def add(self, series: str, chunk: Chunk, max_bytes: int, share: float) -> None:
        budget = int(read_budget(self._pool, max_bytes, TIMEOUT) * share)
        value = chunk.terms + chunk.data
        member = f"{cost_of(value)} {os.urandom(8).hex()} {len(chunk.terms)}"
        milliseconds = int(chunk.lifetime * 1_000)
        self._pool.execute(ADD(self._keys(series), ANY_COUNT, budget, member, milliseconds, value), TIMEOUT)

    def read(
        self, series: str, terms: Sequence[bytes], since: float, until: float = math.inf
    ) -> Iterator[tuple[float, bytes | None]]:
        before = f"{until * MICROSECONDS:+.0f}"
        earliest = math.floor(max(0.0, since) * MICROSECONDS)
        while reply := self._pool.execute(_READ(self._keys(series), before, earliest, *terms), TIMEOUT):
            last, *found = reply
            for score, data in zip(found[::2], found[1::2], strict=True):
                yield float(score) / MICROSECONDS, data
            yield float(last) / MICROSECONDS, None
            before = f"({last.decode()}"

    def oldest(self, series: str) -> float | None:
        reply = self._pool.execute(_OLDEST(self._keys(series)), TIMEOUT)
        return float(reply) / MICROSECONDS if reply else None

    def close(self) -> None:
        self._pool.close()
        self._pool.reopen()

    def _keys(self, series: str) -> list[str]:
        if self._broker is not None:
            self._name = f"{term(self._broker()).hex()}:history"
            self._broker = None
        return keys_of(f"{self._name}:{series}")
