"""The limit store in Redis. Each operation is one script, which uses Redis' own clock.

Consuming depends on these scripts, so each begins with a write that allocates nothing: see the rules in ``scripts``.

Keys, after the prefix ``greenworker:``:

* ``places:NAME``, a sorted set of permits: holder -> expiry of its lease (milliseconds)
* ``rate:NAME``, a string: the time of the next free start (microseconds)
* ``breaker:NAME``, a string: a circuit breaker's state; ``breakers``, a sorted set: name of an open one -> its expiry
* ``burst:NAME``, a string: the recent calls of one key of ``debounce``, or what has been used of a list of rates
* ``side_queues``, a sorted set: entry of a side queue -> its mark (the time of its last change, in microseconds)
* ``work:NAME``, a hash: the TaskLocation of a unique lock's holder, when it was reported, and from when it applies
* ``emptied`` and ``given_up``, sorted sets: purged queue, or id of a revoked task -> time of the report (microseconds)

If Redis is not the broker, it may hold the limits of several brokers. The first of them, named in the key ``broker``,
uses the keys above. Each other one prefixes them with a digest of its name, and tracks in ``adopted:DIGEST`` which side
queues it has copied from the unprefixed list, which may have stored entries of all brokers.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Any

from greenworker.base import units
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.limits.store import (
    HORIZON,
    IN_USE_AFTER,
    MAX_BREAKERS,
    MAX_REMEMBERED,
    SIDE_QUEUE_PAGE_SIZE,
    BurstSwap,
    ClaimResult,
    PermitClaim,
    SideQueue,
    Starts,
    StartsClaim,
    TaskLocation,
)
from greenworker.broker.redis.connection_pool import RedisConnectionPool
from greenworker.broker.redis.keys import OWN_PREFIX
from greenworker.broker.redis.scripts import Script, ScriptCall
from greenworker.errors import BrokerError, LimitBrokerError, LimitStoreError

CONNECTIONS = 4
CALL_TIMEOUT = 5.0  # seconds to wait for a reply
SIDE_QUEUES = f"{OWN_PREFIX}side_queues"
BREAKERS = f"{OWN_PREFIX}breakers"
PURGED = f"{OWN_PREFIX}emptied"
REVOKED = f"{OWN_PREFIX}given_up"  # revocations are also in ``revoked``, but only if Redis is the broker
RENEW_CHUNK = 1_000  # permits renewed per round trip
RECORD_CHUNK = 1_000  # names per script call
BROKER = f"{OWN_PREFIX}broker"
DIGEST_LENGTH = 12  # hexadecimal digits
RECHECK_INTERVAL = 60.0  # seconds until the first broker is looked up again, because Redis may have lost its data
ADOPTION_PERIOD = units.DAY  # the time allowed between the first new worker and the last old one
RECORD_TTL = 30 * units.DAY  # purges and revocations expire when none was added for this long

_CLOCK = """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local now_us = time[1] * 1000000 + time[2]
"""
_MARK = """
local function mark(key, side)
  local old = redis.call('ZSCORE', key, side)
  redis.call('ZREM', key, '')
  redis.call('ZADD', key, math.max(now_us, old and old + 1 or 0), side)
  return redis.call('ZSCORE', key, side)
end
"""

_LOCATE = """
local function locate(state, queue, delay)
  if state == '' then return end
  redis.call('HMSET', KEYS[3], 'holder', ARGV[1], 'state', state, 'queue', queue, 'told', now_us, 'from', now + delay)
  redis.call('PEXPIRE', KEYS[3], ARGV[3])
end
"""

# KEYS: permits, side queues, location, purged, revoked.
# ARGV: holder, number of permits, lease (ms), side queue or '', whether to change its mark if no permit is free; the
# location's state or '', its queue, and the delay until it applies (ms); the group or '', and its permits.
# Returns a holder of a permit, and the mark. If that is another holder, also its task's state, queue and age (ms),
# whether the queue was purged since, and whether the task was revoked.
ACQUIRE = Script(
    _CLOCK
    + _MARK
    + _LOCATE
    + """
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
local holder = ARGV[1]
local function is_full()
  if redis.call('ZCARD', KEYS[1]) >= tonumber(ARGV[2]) then return true end
  if ARGV[9] == '' then return false end
  local count = 0
  for _, each in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do
    if string.sub(each, 1, #ARGV[9]) == ARGV[9] then count = count + 1 end
  end
  return count >= tonumber(ARGV[10])
end
if not redis.call('ZSCORE', KEYS[1], holder) and is_full() then
  local found = ARGV[4] ~= '' and (ARGV[5] == '1' and mark(KEYS[2], ARGV[4]) or redis.call('ZSCORE', KEYS[2], ARGV[4]))
  local other = redis.call('ZRANGE', KEYS[1], 0, 0)[1] or ''
  local revoked = redis.call('ZSCORE', KEYS[5], other) and 1 or 0
  local work = redis.call('HMGET', KEYS[3], 'holder', 'state', 'queue', 'told', 'from')
  if work[1] ~= other then return {other, found or '', '', '', 0, 0, revoked} end
  local purged = (redis.call('ZSCORE', KEYS[4], work[3]) or 0) - work[4]
  return {other, found or '', work[2], work[3], now - work[5], purged >= 0 and 1 or 0, revoked}
end
redis.call('ZADD', KEYS[1], now + ARGV[3], holder)
redis.call('PEXPIRE', KEYS[1], math.max(redis.call('PTTL', KEYS[1]), ARGV[3]))
locate(ARGV[6], ARGV[7], ARGV[8])
return {holder, ARGV[4] ~= '' and redis.call('ZSCORE', KEYS[2], ARGV[4]) or ''}
"""
)

# KEYS: permits, side queues, location.
# ARGV: holder, number of permits, lease (ms), side queue or '', maximum age of its mark (us), the location's state or
# '', its queue.
# Returns whether the holder has a permit.
RENEW = Script(
    _CLOCK
    + _MARK
    + _LOCATE
    + """
redis.call('ZREM', KEYS[1], '')
if not redis.call('ZSCORE', KEYS[1], ARGV[1]) then
  if ARGV[4] ~= '' then mark(KEYS[2], ARGV[4]) end
  redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
  if redis.call('ZCARD', KEYS[1]) >= tonumber(ARGV[2]) then return 0 end
end
redis.call('ZADD', KEYS[1], now + ARGV[3], ARGV[1])
redis.call('PEXPIRE', KEYS[1], math.max(redis.call('PTTL', KEYS[1]), ARGV[3]))
if now_us - (redis.call('ZSCORE', KEYS[2], ARGV[4]) or now_us) > tonumber(ARGV[5]) then mark(KEYS[2], ARGV[4]) end
locate(ARGV[6], ARGV[7], 0)
return 1
"""
)

# KEYS: permits, side queues, location. ARGV: holder, side queue or '', the mark that the holder last saw.
# Releases the permit and returns nothing. If the mark has changed, keeps the permit and returns the new mark instead.
RELEASE = Script("""
local mark = ARGV[2] ~= '' and redis.call('ZSCORE', KEYS[2], ARGV[2]) or ''
if mark ~= ARGV[3] then return mark end
redis.call('ZREM', KEYS[1], ARGV[1])
if redis.call('HGET', KEYS[3], 'holder') == ARGV[1] then redis.call('DEL', KEYS[3]) end
""")

# KEYS: purged or revoked. ARGV: maximum number of names to keep, TTL (ms), then the names to add.
RECORD = Script(
    _CLOCK
    + """
redis.call('ZREM', KEYS[1], '')
for index = 3, #ARGV do
  redis.call('ZADD', KEYS[1], math.max(now_us, redis.call('ZSCORE', KEYS[1], ARGV[index]) or 0), ARGV[index])
end
redis.call('ZREMRANGEBYRANK', KEYS[1], 0, -ARGV[1] - 1)
redis.call('PEXPIRE', KEYS[1], ARGV[2])
"""
)

# KEYS: side queues. ARGV: some of them.
MARK_SIDE_QUEUE = Script(_CLOCK + _MARK + "for index = 1, #ARGV do mark(KEYS[1], ARGV[index]) end")

# KEYS: side queues. ARGV: maximum time since their last change (us), offset, limit.
# Returns each side queue with the time since its last change.
LIST = Script(
    _CLOCK
    + """
local found = redis.call('ZRANGEBYSCORE', KEYS[1], now_us - ARGV[1], '+inf', 'WITHSCORES', 'LIMIT', ARGV[2], ARGV[3])
for index = 2, #found, 2 do found[index] = now_us - found[index] end
return found
"""
)

# KEYS: side queues. ARGV: side queue, its mark.
FORGET = Script("""
if redis.call('ZSCORE', KEYS[1], ARGV[1]) ~= ARGV[2] then return 0 end
return redis.call('ZREM', KEYS[1], ARGV[1])
""")

# KEYS: rate. ARGV: interval and horizon (us), maximum number of starts, burst. As broker/limits/store.next_starts.
# Returns the microseconds until the first start, and the number of starts.
STARTS = Script(
    _CLOCK
    + """
local interval, horizon = tonumber(ARGV[1]), tonumber(ARGV[2])
local credit = (ARGV[4] - 1) * interval
local free = tonumber(redis.call('GET', KEYS[1]) or 0)
local furthest = now_us + horizon + interval + credit
local is_pulled_back = free > furthest
free = math.min(math.max(free, now_us), furthest)
local count = math.min(tonumber(ARGV[3]), math.max(0, math.floor((now_us + horizon + credit - free) / interval) + 1))
if count ~= 0 or is_pulled_back then
  local after = math.max(now_us, free + count * interval)
  redis.call('DEL', KEYS[1])
  redis.call('SET', KEYS[1], string.format('%.3f', after), 'PX', math.ceil((after - now_us) / 1000) + 1000)
end
return {math.floor(free - credit - now_us), count}
"""
)

# KEYS: breaker.
READ_BREAKER = Script("return redis.call('GET', KEYS[1]) or ''")

# KEYS: breaker, open breakers. ARGV: its name, the old state, the new one, TTL (ms), whether it is open.
SWAP_BREAKER = Script(
    _CLOCK
    + """
local found = redis.call('GET', KEYS[1]) or ''
if found ~= ARGV[2] then return found end
redis.call('DEL', KEYS[1])
if ARGV[3] ~= '' then redis.call('SET', KEYS[1], ARGV[3], 'PX', ARGV[4]) end
redis.call('ZADD', KEYS[2], ARGV[5] == '1' and now + ARGV[4] or 0, ARGV[1])
redis.call('ZREMRANGEBYSCORE', KEYS[2], '-inf', now)
redis.call('PEXPIRE', KEYS[2], math.max(redis.call('PTTL', KEYS[2]), ARGV[4]))
return ARGV[3]
"""
)

# KEYS: any of ours, which selects the server in a cluster. Returns microseconds.
READ_CLOCK = Script(_CLOCK + "return now_us")

# KEYS: burst. ARGV: the old text, the new one, TTL (ms).
SWAP_BURST = Script("""
local found = redis.call('GET', KEYS[1]) or ''
if found ~= ARGV[1] then return found end
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
return ARGV[2]
""")

# KEYS: open breakers. ARGV: limit.
OPEN_BREAKERS = Script(_CLOCK + "return redis.call('ZREVRANGEBYSCORE', KEYS[1], '+inf', now, 'LIMIT', 0, ARGV[1])")

# KEYS: broker. ARGV: our broker's name. Returns the name of the first broker.
FIRST = Script("""
local first = redis.call('GET', KEYS[1])
if first then return first end
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], ARGV[1])
return ARGV[1]
""")

# KEYS: our side queues, the first broker's, adopted. ARGV: for how long to keep adopting (us).
# Copies the entries of the first broker's list that have changed since the last call to ours.
ADOPT = Script(
    _CLOCK
    + _MARK
    + """
redis.call('HDEL', KEYS[3], '')
redis.call('HSETNX', KEYS[3], 'began', now_us)
if now_us - redis.call('HGET', KEYS[3], 'began') > tonumber(ARGV[1]) then return end
local last = redis.call('HGET', KEYS[3], 'last') or '-inf'
local found = redis.call('ZRANGEBYSCORE', KEYS[2], last == '-inf' and last or '(' .. last, '+inf', 'WITHSCORES')
for index = 1, #found, 2 do mark(KEYS[1], found[index]) end
if #found > 0 then redis.call('HSET', KEYS[3], 'last', found[#found]) end
"""
)


class RedisLimits:
    """The LimitStore (broker/limits/store.py) on a Redis server, with a small connection pool of its own."""

    def __init__(self, url: str, connecting: ConnectionOptions, broker: Callable[[], str] | None = None) -> None:
        """See LimitStoreOptions for ``broker``."""
        self._broker = broker
        self._name = ""  # the cached result of ``broker``
        self._digest = ""  # the prefix of our keys
        self._known_until = 0.0 if broker else math.inf  # monotonic
        self._pool = RedisConnectionPool(
            [url], connecting, CONNECTIONS, name="limits", unavailable=LimitStoreError, refused=LimitStoreError
        )

    def start(self) -> None:
        """Do nothing: a server that is down now may come back."""

    def acquire(self, claims: Sequence[PermitClaim]) -> list[ClaimResult]:
        replies = self._call(
            [
                ACQUIRE(
                    [*self._keys_of(claim), *map(self._our_key, (PURGED, REVOKED))],
                    claim.holder,
                    claim.permits,
                    _milliseconds(claim.lease),
                    claim.side,
                    int(claim.will_defer),
                    *_location_arguments(claim),
                    0 if claim.location is None else int(-1000 * claim.location.age),
                    claim.group,
                    claim.group_permits,
                )
                for claim in claims
            ]
        )
        return [_parse_result(reply) for reply in replies]

    def renew(self, claims: Sequence[PermitClaim]) -> list[bool]:
        held: list[bool] = []
        for start in range(0, len(claims), RENEW_CHUNK):
            replies = self._call(
                [
                    RENEW(
                        self._keys_of(claim),
                        claim.holder,
                        claim.permits,
                        _milliseconds(claim.lease),
                        claim.side,
                        int(IN_USE_AFTER * 1e6),
                        *_location_arguments(claim),
                    )
                    for claim in claims[start : start + RENEW_CHUNK]
                ]
            )
            held += map(bool, replies)
        return held

    def release(self, permits: Sequence[tuple[PermitClaim, str]]) -> list[str | None]:
        replies = self._call([RELEASE(self._keys_of(claim), claim.holder, claim.side, mark) for claim, mark in permits])
        return [None if mark is None else mark.decode() for mark in replies]

    def record_purged(self, queues: Sequence[str]) -> None:
        self._record(PURGED, queues)

    def record_revoked(self, ids: Sequence[str]) -> None:
        self._record(REVOKED, ids)

    def _record(self, key: str, names: Sequence[str]) -> None:
        for start in range(0, len(names), RECORD_CHUNK):
            chunk = names[start : start + RECORD_CHUNK]
            self._call([RECORD([self._our_key(key)], MAX_REMEMBERED, _milliseconds(RECORD_TTL), *chunk)])

    def mark_side_queue(self, *sides: SideQueue) -> None:
        self._call([MARK_SIDE_QUEUE([self._our_key(SIDE_QUEUES)], *(side.entry for side in sides))])

    def side_queues(self, within: float, skip: int = 0) -> list[SideQueue]:
        own = self._our_key(SIDE_QUEUES)
        if self._digest:
            self._call([ADOPT([own, SIDE_QUEUES, f"{OWN_PREFIX}adopted:{self._digest}"], int(ADOPTION_PERIOD * 1e6))])
        [found] = self._call([LIST([own], int(within * 1e6), skip, SIDE_QUEUE_PAGE_SIZE)])
        return [SideQueue.of(entry, idle / 1e6) for entry, idle in zip(found[::2], found[1::2], strict=True)]

    def forget(self, side: SideQueue, mark: str) -> bool:
        return bool(self._call([FORGET([self._our_key(SIDE_QUEUES)], side.entry, mark)])[0])

    def reserve_all(self, claims: Sequence[StartsClaim]) -> list[Starts]:
        calls = [
            STARTS(
                [self._our_key(f"{OWN_PREFIX}rate:{each.name}")],
                1e6 / each.rate,
                HORIZON * 1e6,
                each.wanted,
                each.burst,
            )
            for each in claims
        ]
        return [Starts(delay / 1e6, count) for delay, count in self._call(calls)]

    def read_clock(self) -> float:
        return int(self._call([READ_CLOCK([self._our_key(SIDE_QUEUES)])])[0]) / 1e6

    def read_breakers(self, names: Sequence[str]) -> list[str]:
        return [state.decode() for state in self._call([READ_BREAKER([self._breaker_key(name)]) for name in names])]

    def swap_breaker(self, name: str, old: str, new: str, ttl: float, *, is_open: bool) -> str:
        keys = [self._breaker_key(name), self._our_key(BREAKERS)]
        state: bytes = self._call([SWAP_BREAKER(keys, name, old, new, _milliseconds(ttl), int(is_open))])[0]
        return state.decode()

    def swap_bursts(self, swaps: Sequence[BurstSwap]) -> list[str]:
        calls = [
            SWAP_BURST([self._our_key(f"{OWN_PREFIX}burst:{each.name}")], each.old, each.new, _milliseconds(each.ttl))
            for each in swaps
        ]
        return [text.decode() for text in self._call(calls)]

    def open_breakers(self) -> dict[str, str]:
        names = [name.decode() for name in self._call([OPEN_BREAKERS([self._our_key(BREAKERS)], MAX_BREAKERS)])[0]]
        states = self.read_breakers(names) if names else []
        return {name: state for name, state in zip(names, states, strict=True) if state}

    def _breaker_key(self, name: str) -> str:
        return self._our_key(f"{OWN_PREFIX}breaker:{name}")

    def close(self) -> None:
        self._pool.close()
        self._pool.reopen()

    def _keys_of(self, claim: PermitClaim) -> tuple[str, str, str]:
        permits, location = f"{OWN_PREFIX}places:{claim.name}", f"{OWN_PREFIX}work:{claim.name}"
        return self._our_key(permits), self._our_key(SIDE_QUEUES), self._our_key(location)

    def _our_key(self, key: str) -> str:
        """Return our broker's version of ``key``. Raises LimitStoreError."""
        if time.monotonic() > self._known_until:
            self._digest = self._find_digest()
            self._known_until = time.monotonic() + RECHECK_INTERVAL
        return f"{OWN_PREFIX}{self._digest}:{key.removeprefix(OWN_PREFIX)}" if self._digest else key

    def _find_digest(self) -> str:
        try:
            self._name = name = self._name or (self._broker() if self._broker else "")
        except BrokerError as exc:
            raise LimitBrokerError(f"limits: cannot tell which broker they belong to: {exc}") from exc
        [first] = self._call([FIRST([BROKER], name)])
        import hashlib  # imported lazily, as in broker/limits/notation

        return "" if first.decode() == name else hashlib.sha256(name.encode()).hexdigest()[:DIGEST_LENGTH]

    def _call(self, calls: Sequence[ScriptCall]) -> Sequence[Any]:
        """Run the scripts and return their replies. A failed call is resent, which at worst miscounts some starts."""
        return self._pool.call_checked(calls, CALL_TIMEOUT)


def _location_arguments(claim: PermitClaim) -> tuple[str, str]:
    return ("", "") if claim.location is None else (claim.location.state, claim.location.queue)


def _parse_result(reply: Sequence[Any]) -> ClaimResult:
    """Parse a reply of ACQUIRE, which is longer if another holder has the permit."""
    holder, mark, *others = reply
    if not others:
        return ClaimResult(holder.decode(), mark.decode())
    state, queue, age, purged, revoked = others
    location = TaskLocation(state.decode(), queue.decode(), age / 1000) if state else None
    return ClaimResult(holder.decode(), mark.decode(), location, bool(purged), bool(revoked))


def _milliseconds(seconds: float) -> int:
    return max(1, int(seconds * 1000))
