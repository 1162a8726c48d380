"""Keeps failed tasks in Redis, each in a string that expires: ``greenworker:failed:ID``.

Three more keys, which expire with the last task, keep the bounds. The members of the two sorted sets are
``COST ID QUEUE``, where the cost is an estimate of the bytes that the task takes.

* ``failed``, a sorted set: member -> when it was stored (microseconds)
* ``failed_until``, a sorted set: member -> when it expires (milliseconds)
* ``failed_bytes``, a string: the sum of the costs
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.dead_letters import DeadLetter
from greenworker.broker.delivery import Envelope
from greenworker.broker.failed_tasks import MAX_BYTES, MAX_TASKS, StoredFailure
from greenworker.broker.publisher import Outgoing
from greenworker.broker.redis.admin import CHUNK, RedisDeadQueue
from greenworker.broker.redis.connection_pool import RedisConnectionPool
from greenworker.broker.redis.keys import OWN_PREFIX, queue_key
from greenworker.broker.redis.message import pack, priority_of
from greenworker.broker.redis.scripts import Script
from greenworker.errors import BrokerError, RefusedError

NAME = "failed tasks"
KEYS = INDEX, _, _ = [f"{OWN_PREFIX}failed{suffix}" for suffix in ("", "_until", "_bytes")]
MAX_SHARE, MAX_USED = 0.05, 0.8  # of maxmemory
BLIND_BYTES = 4_000_000  # the budget if Redis does not tell its maxmemory
ROUNDING, OVERHEAD_BYTES = 1.25, 500  # the allocator's worst case; the key, its expiry and its two members

_FORGET = """
local function key_of(member) return KEYS[1] .. ':' .. string.match(member, '^%d+ (%x+)') end
local function forget(member)
  redis.call('ZREM', KEYS[2], member)
  if redis.call('ZREM', KEYS[1], member) == 1 then redis.call('DECRBY', KEYS[3], string.match(member, '^%d+')) end
  if redis.call('EXISTS', KEYS[1]) == 0 then redis.call('DEL', KEYS[2], KEYS[3]) end
  return redis.call('DEL', key_of(member))
end
"""
# ARGV: the maximum count and cost, and for each task its member, lifetime (ms) and value. Idempotent. The first write
# is a SET, so a Redis that is out of memory refuses the script.
_ADD = Script(
    _FORGET
    + """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
for i = 3, #ARGV, 3 do
  if redis.call('SET', key_of(ARGV[i]), ARGV[i + 2], 'NX', 'PX', ARGV[i + 1]) then
    if redis.call('EXISTS', KEYS[1]) == 0 then redis.call('DEL', KEYS[2], KEYS[3]) end  -- it was evicted
    redis.call('ZADD', KEYS[1], time[1] * 1000000 + time[2] + i, ARGV[i])
    redis.call('ZADD', KEYS[2], now + ARGV[i + 1], ARGV[i])
    redis.call('INCRBY', KEYS[3], string.match(ARGV[i], '^%d+'))
  end
end
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', now, 'LIMIT', 0, 1000)) do forget(member) end
while redis.call('ZCARD', KEYS[1]) > tonumber(ARGV[1]) or (redis.call('GET', KEYS[3]) or 0) + 0 > tonumber(ARGV[2]) do
  forget(redis.call('ZRANGE', KEYS[1], 0, 0)[1])
end
local last = redis.call('ZRANGE', KEYS[2], -1, -1, 'WITHSCORES')[2]
for i = 1, last and 3 or 0 do redis.call('PEXPIREAT', KEYS[i], math.floor(last)) end
"""
)
# ARGV: a member, and optionally a message for the list KEYS[4]. Returns whether the task was still there.
_TAKE = Script(
    _FORGET
    + """
if KEYS[4] then redis.call('LLEN', KEYS[4]) end  -- fails, before anything is deleted, if it is not a list
local found = forget(ARGV[1])
if found == 1 and KEYS[4] then redis.call('LPUSH', KEYS[4], ARGV[2]) end
return found
"""
)


class RedisFailedStore:
    """Implements broker/failed_tasks.FailedStore for a failover list of Redis URLs."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, timeout: float) -> None:
        self._urls = urls
        self._connecting = connecting
        self._timeout = timeout
        self._pool = RedisConnectionPool(urls, connecting, 1, name=NAME, unavailable=BrokerError, refused=RefusedError)

    def add(self, queue: str, failures: Sequence[StoredFailure]) -> None:
        budget = self._budget()
        fitting = [each for each in failures if _cost(each) <= budget // 2]  # one task must not displace all others
        fields: list[Any] = [(f"{_cost(each)} {each.id} {queue}", each.milliseconds, each.value) for each in fitting]
        self._pool.execute(_ADD(KEYS, MAX_TASKS, budget, *(field for each in fields for field in each)), self._timeout)
        if len(fitting) < len(failures):
            raise RefusedError(f"a task is larger than half of the {budget:,} bytes that failed tasks may use in Redis")

    def _budget(self) -> int:
        """Return the bytes that failed tasks may take. Raise RefusedError if Redis is short of memory."""
        [info] = self._pool.call([("INFO", "memory")], self._timeout)
        text = info.decode() if isinstance(info, bytes) else ""  # INFO is not among the permissions that we require
        found = {name: int(value) for name, value in re.findall(r"^(used_memory|maxmemory):(\d+)", text, re.MULTILINE)}
        if len(found) < 2:
            return BLIND_BYTES
        if not found["maxmemory"]:
            return MAX_BYTES
        if (used := found["used_memory"] / found["maxmemory"]) >= MAX_USED:
            raise RefusedError(f"Redis uses {used:.0%} of its maxmemory, and from {MAX_USED:.0%} on nothing is added")
        return min(MAX_BYTES, int(found["maxmemory"] * MAX_SHARE))

    def open(self, queues: Sequence[str]) -> Iterator[RedisFailedQueue]:
        yield RedisFailedQueue(self._urls, queues, self._connecting, self._timeout)

    def close(self) -> None:
        self._pool.close()
        self._pool.reopen()


def _cost(failure: StoredFailure) -> int:
    return int(len(failure.value) * ROUNDING) + OVERHEAD_BYTES


class RedisFailedQueue(RedisDeadQueue):
    """The failed tasks of some queues. A task's handle is its member."""

    def __init__(
        self, urls: Sequence[str], queues: Sequence[str], connecting: ConnectionOptions, timeout: float
    ) -> None:
        super().__init__(urls, NAME, connecting, timeout)
        self._queues = {queue.encode() for queue in queues}
        self._error_prefix = NAME

    def browse(self) -> Iterator[DeadLetter]:
        [everything] = self._call([("ZRANGE", INDEX, 0, -1)])
        members = [member for member in everything if member.split(b" ", 2)[-1] in self._queues]
        for start in range(0, len(members), CHUNK):
            chunk = members[start : start + CHUNK]
            values = self._call([("GET", f"{INDEX}:{member.split()[1].decode()}") for member in chunk])
            for member, value in zip(chunk, values, strict=True):
                if value is not None:  # otherwise it has expired
                    yield DeadLetter(Envelope(value, None, None, {}, {}), member)

    def move(self, letters: Sequence[DeadLetter], successors: Sequence[Outgoing]) -> int:
        calls = []
        for letter, successor in zip(letters, successors, strict=True):
            envelope, queue = successor.envelope, successor.routing_key
            target = queue_key(queue, priority_of(envelope.properties), self._conn.layout)
            calls.append(_TAKE([*KEYS, target], letter.handle, pack(envelope, "", queue)))
        return sum(self._call(calls))

    def drop(self, letters: Sequence[DeadLetter]) -> int:
        return sum(self._call([_TAKE(KEYS, letter.handle) for letter in letters]))
