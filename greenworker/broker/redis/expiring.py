"""A collection of strings in Redis that expire, and that together take a bounded share of its memory.

Each value is the string ``NAME:ID``. Three more keys, which expire with the last value, keep the bounds. The members of
the two sorted sets are ``COST ID NOTE``, where the cost is an estimate of the bytes that the value takes.

* ``NAME``, a sorted set: member -> when it was stored (microseconds)
* ``NAME_until``, a sorted set: member -> when it expires (milliseconds)
* ``NAME_bytes``, a string: the sum of the costs
"""

from __future__ import annotations

import re

from greenworker.broker.redis.connection_pool import RedisConnectionPool
from greenworker.broker.redis.keys import OWN_PREFIX
from greenworker.broker.redis.scripts import Script
from greenworker.errors import RefusedError

MAX_SHARE, MAX_USED = 0.05, 0.8  # of maxmemory
BLIND_BYTES = 4_000_000  # the budget if Redis does not tell its maxmemory
ROUNDING, OVERHEAD_BYTES = 1.25, 500  # the allocator's worst case; the key, its expiry and its two members

FORGET = """
local function key_of(member) return KEYS[1] .. ':' .. string.match(member, '^%d+ (%x+)') end
local function forget(member)
  redis.call('ZREM', KEYS[2], member)
  if redis.call('ZREM', KEYS[1], member) == 1 then redis.call('DECRBY', KEYS[3], string.match(member, '^%d+')) end
  if redis.call('EXISTS', KEYS[1]) == 0 then redis.call('DEL', KEYS[2], KEYS[3]) end
  return redis.call('DEL', key_of(member))
end
"""
# ARGV: the maximum count and cost, and for each value its member, lifetime (ms) and bytes. Idempotent. The first write
# is a SET, so a Redis that is out of memory refuses the script. It deletes enough for what it adds, and at most 1,000
# values more: after the size was lowered, later calls delete the rest.
ADD = Script(
    FORGET
    + f"""
local deletions = 1000
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
for i = 3, #ARGV, 3 do
  if redis.call('SET', key_of(ARGV[i]), ARGV[i + 2], 'NX', 'PX', ARGV[i + 1]) then
    if redis.call('EXISTS', KEYS[1]) == 0 then redis.call('DEL', KEYS[2], KEYS[3]) end  -- it was evicted
    redis.call('ZADD', KEYS[1], time[1] * 1000000 + time[2] + i, ARGV[i])
    redis.call('ZADD', KEYS[2], now + ARGV[i + 1], ARGV[i])
    redis.call('INCRBY', KEYS[3], string.match(ARGV[i], '^%d+'))
    deletions = deletions + math.ceil(string.match(ARGV[i], '^%d+') / {OVERHEAD_BYTES})
  end
end
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', now, 'LIMIT', 0, 1000)) do forget(member) end
while redis.call('ZCARD', KEYS[1]) > tonumber(ARGV[1]) or (redis.call('GET', KEYS[3]) or 0) + 0 > tonumber(ARGV[2]) do
  forget(redis.call('ZRANGE', KEYS[1], 0, 0)[1])
  deletions = deletions - 1
  if deletions == 0 then break end
end
local last = redis.call('ZRANGE', KEYS[2], -1, -1, 'WITHSCORES')[2]
for i = 1, last and 3 or 0 do redis.call('PEXPIREAT', KEYS[i], math.floor(last)) end
"""
)


def keys_of(name: str) -> list[str]:
    """Return the KEYS of the scripts for the collection ``name``."""
    return [f"{OWN_PREFIX}{name}{suffix}" for suffix in ("", "_until", "_bytes")]


def cost_of(value: bytes) -> int:
    return int(len(value) * ROUNDING) + OVERHEAD_BYTES


def read_budget(pool: RedisConnectionPool, max_bytes: int, timeout: float) -> int:
    """Return the bytes that a collection may take. Raise RefusedError if Redis is short of memory."""
    [info] = pool.call([("INFO", "memory")], timeout)
    text = info.decode() if isinstance(info, bytes) else ""  # INFO is not among the permissions that we require
    found = {name: int(value) for name, value in re.findall(r"^(used_memory|maxmemory):(\d+)", text, re.MULTILINE)}
    if len(found) < 2:
        return min(max_bytes, BLIND_BYTES)
    if not found["maxmemory"]:
        return max_bytes
    if (used := found["used_memory"] / found["maxmemory"]) >= MAX_USED:
        raise RefusedError(f"Redis uses {used:.0%} of its maxmemory, and from {MAX_USED:.0%} on nothing is added")
    return min(max_bytes, int(found["maxmemory"] * MAX_SHARE))
