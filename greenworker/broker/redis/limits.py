"""The limits store in Redis. Each call is one script, which uses Redis' own clock. Keys, after ``greenworker:``:

* ``places:NAME``, a sorted set: holder -> when its lease runs out (milliseconds)
* ``rate:NAME``, a string: when the next start is free (microseconds)
* ``side_queues``, a sorted set: entry of a side queue -> its mark (microseconds of the last change)
* ``work:NAME``, a hash: the Work of the holder of a unique task's place, and when that was told and is true from
* ``emptied`` and ``given_up``, sorted sets: a queue, or a revoked task's id -> when that was told
  (microseconds)

If Redis is not the broker, it may keep the limits of several. The first of them, which ``broker`` names, has the keys
above. Each of the others has a digest before their names, and in ``adopted:DIGEST`` what it has taken over of the side
queues that its workers wrote to the plain list before they knew of that.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Any

from redis.exceptions import ResponseError

from greenworker.base import units
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.connection import meaning_of
from greenworker.broker.redis.connection_pool import RedisLinks
from greenworker.broker.redis.keys import OWN_PREFIX
from greenworker.broker.redis.scripts import Script, ScriptCall
from greenworker.errors import BrokerError, LimitBrokerError, LimitStoreError
from greenworker.limits.store import (
    HORIZON,
    IN_USE_AFTER,
    LISTED,
    REMEMBERED,
    Answer,
    Claim,
    SideQueue,
    Starts,
    Work,
)

CONNECTIONS = 4
CALL_TIMEOUT = 5.0  # seconds that Redis may take to answer
SIDE_QUEUES = f"{OWN_PREFIX}side_queues"
EMPTIED = f"{OWN_PREFIX}emptied"
GIVEN_UP = f"{OWN_PREFIX}given_up"  # revokes are also in ``revoked``, but only if Redis is the broker
RENEWED = 1_000  # places renewed in one write
NOTED = 1_000  # names in one script
BROKER = f"{OWN_PREFIX}broker"
DIGEST_LENGTH = 12  # hexadecimal digits
ASK_INTERVAL = 60.0  # seconds after which it is asked again which broker is the first: Redis may have lost its data
ADOPTED_FOR = units.DAY  # that much time there is between the first new worker and the last old one
KEPT = 30 * units.DAY  # names are forgotten when none was added for so long

_CLOCK = """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local now_us = time[1] * 1000000 + time[2]
"""
_MARK = """
local function mark(key, side)
  local old = redis.call('ZSCORE', key, side)
  redis.call('ZADD', key, math.max(now_us, old and old + 1 or 0), side)
  return redis.call('ZSCORE', key, side)
end
"""

_TELL = """
local function tell(state, queue, delay)
  if state == '' then return end
  redis.call('HMSET', KEYS[3], 'holder', ARGV[1], 'state', state, 'queue', queue, 'told', now_us, 'from', now + delay)
  redis.call('PEXPIRE', KEYS[3], ARGV[3])
end
"""

# KEYS: places, side queues, work, emptied, given up. ARGV: holder, how many places, lease (ms), side queue or '',
# whether its mark changes if there is no place; the work's state or '', its queue, and in how many ms it is there.
# Returns who holds a place, and the mark; for another's work also its state, queue and age (ms), whether the queue was
# emptied since, and whether the work was revoked.
TAKE = Script(
    _CLOCK
    + _MARK
    + _TELL
    + """
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
local holder = ARGV[1]
if not redis.call('ZSCORE', KEYS[1], holder) and redis.call('ZCARD', KEYS[1]) >= tonumber(ARGV[2]) then
  local found = ARGV[4] ~= '' and (ARGV[5] == '1' and mark(KEYS[2], ARGV[4]) or redis.call('ZSCORE', KEYS[2], ARGV[4]))
  local other = redis.call('ZRANGE', KEYS[1], 0, 0)[1] or ''
  local revoked = redis.call('ZSCORE', KEYS[5], other) and 1 or 0
  local work = redis.call('HMGET', KEYS[3], 'holder', 'state', 'queue', 'told', 'from')
  if work[1] ~= other then return {other, found or '', '', '', 0, 0, revoked} end
  local emptied = (redis.call('ZSCORE', KEYS[4], work[3]) or 0) - work[4]
  return {other, found or '', work[2], work[3], now - work[5], emptied >= 0 and 1 or 0, revoked}
end
redis.call('ZADD', KEYS[1], now + ARGV[3], holder)
redis.call('PEXPIRE', KEYS[1], math.max(redis.call('PTTL', KEYS[1]), ARGV[3]))
tell(ARGV[6], ARGV[7], ARGV[8])
return {holder, ARGV[4] ~= '' and redis.call('ZSCORE', KEYS[2], ARGV[4]) or ''}
"""
)

# KEYS: places, side queues, work. ARGV: holder, how many places, lease (ms), side queue or '', how old its mark may be
# (us), the work's state or '', its queue.
# Returns whether the holder has a place.
RENEW = Script(
    _CLOCK
    + _MARK
    + _TELL
    + """
if not redis.call('ZSCORE', KEYS[1], ARGV[1]) then
  if ARGV[4] ~= '' then mark(KEYS[2], ARGV[4]) end
  redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
  if redis.call('ZCARD', KEYS[1]) >= tonumber(ARGV[2]) then return 0 end
end
redis.call('ZADD', KEYS[1], now + ARGV[3], ARGV[1])
redis.call('PEXPIRE', KEYS[1], math.max(redis.call('PTTL', KEYS[1]), ARGV[3]))
if now_us - (redis.call('ZSCORE', KEYS[2], ARGV[4]) or now_us) > tonumber(ARGV[5]) then mark(KEYS[2], ARGV[4]) end
tell(ARGV[6], ARGV[7], 0)
return 1
"""
)

# KEYS: places, side queues, work. ARGV: holder, side queue or '', its mark as the holder knows it.
# Returns the mark if it is another one, else nothing, and the place is free.
GIVE = Script("""
local mark = ARGV[2] ~= '' and redis.call('ZSCORE', KEYS[2], ARGV[2]) or ''
if mark ~= ARGV[3] then return mark end
redis.call('ZREM', KEYS[1], ARGV[1])
if redis.call('HGET', KEYS[3], 'holder') == ARGV[1] then redis.call('DEL', KEYS[3]) end
""")

# KEYS: emptied or given up. ARGV: how many are remembered, how long (ms), and the names.
NOTE = Script(
    _CLOCK
    + """
for index = 3, #ARGV do
  redis.call('ZADD', KEYS[1], math.max(now_us, redis.call('ZSCORE', KEYS[1], ARGV[index]) or 0), ARGV[index])
end
redis.call('ZREMRANGEBYRANK', KEYS[1], 0, -ARGV[1] - 1)
redis.call('PEXPIRE', KEYS[1], ARGV[2])
"""
)

# KEYS: side queues. ARGV: side queue.
PUT_ASIDE = Script(_CLOCK + _MARK + "mark(KEYS[1], ARGV[1])")

# KEYS: side queues. ARGV: how long ago their last change may be (us), how many to skip, how many at most. Returns each
# with the time since then.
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

# KEYS: rate. ARGV: interval and horizon (us), how many at most. The arithmetic is that of limits/store.next_starts.
# Returns the microseconds to the first start, and how many there are.
STARTS = Script(
    _CLOCK
    + """
local interval, horizon = tonumber(ARGV[1]), tonumber(ARGV[2])
local free = tonumber(redis.call('GET', KEYS[1]) or 0)
if free < now_us or free > now_us + horizon + interval then free = now_us end
local count = math.max(0, math.min(tonumber(ARGV[3]), math.floor((now_us + horizon - free) / interval) + 1))
if count > 0 then
  local after = free + count * interval
  redis.call('SET', KEYS[1], string.format('%.3f', after), 'PX', math.ceil((after - now_us) / 1000) + 1000)
end
return {math.floor(free - now_us), count}
"""
)


# KEYS: broker. ARGV: the name of ours. Returns the name of the first.
FIRST = Script("redis.call('SETNX', KEYS[1], ARGV[1]) return redis.call('GET', KEYS[1])")

# KEYS: our side queues, the first broker's, adopted. ARGV: for how long they are taken over (us).
# Puts what has changed on the first broker's list since the last call on ours.
ADOPT = Script(
    _CLOCK
    + _MARK
    + """
redis.call('HSETNX', KEYS[3], 'began', now_us)
if now_us - redis.call('HGET', KEYS[3], 'began') > tonumber(ARGV[1]) then return end
local last = redis.call('HGET', KEYS[3], 'last') or '-inf'
local found = redis.call('ZRANGEBYSCORE', KEYS[2], last == '-inf' and last or '(' .. last, '+inf', 'WITHSCORES')
for index = 1, #found, 2 do mark(KEYS[1], found[index]) end
if #found > 0 then redis.call('HSET', KEYS[3], 'last', found[#found]) end
"""
)


class RedisLimits:
    """The LimitStore (limits/store.py) of a Redis server, over a few connections of its own."""

    def __init__(self, url: str, connecting: ConnectionOptions, broker: Callable[[], str] | None = None) -> None:
        """``broker``: see LimitStoreOptions."""
        self._broker = broker
        self._name = ""  # what ``broker`` has returned
        self._digest = ""  # before the names of our keys
        self._known_until = 0.0 if broker else math.inf  # monotonic
        self._links = RedisLinks(
            [url], connecting, CONNECTIONS, name="limits", away=LimitStoreError, refused=LimitStoreError
        )

    def start(self) -> None:
        """Does nothing: a server that is away now may come back."""

    def take(self, claims: Sequence[Claim]) -> list[Answer]:
        replies = self._call(
            [
                TAKE(
                    [*self._keys_of(claim), *map(self._own, (EMPTIED, GIVEN_UP))],
                    claim.holder,
                    claim.places,
                    _milliseconds(claim.lease),
                    claim.side,
                    int(claim.puts_aside),
                    *_told(claim),
                    0 if claim.work is None else int(-1000 * claim.work.age),
                )
                for claim in claims
            ]
        )
        return [_answer(reply) for reply in replies]

    def renew(self, claims: Sequence[Claim]) -> list[bool]:
        held: list[bool] = []
        for start in range(0, len(claims), RENEWED):
            replies = self._call(
                [
                    RENEW(
                        self._keys_of(claim),
                        claim.holder,
                        claim.places,
                        _milliseconds(claim.lease),
                        claim.side,
                        int(IN_USE_AFTER * 1e6),
                        *_told(claim),
                    )
                    for claim in claims[start : start + RENEWED]
                ]
            )
            held += map(bool, replies)
        return held

    def give(self, places: Sequence[tuple[Claim, str]]) -> list[str | None]:
        replies = self._call([GIVE(self._keys_of(claim), claim.holder, claim.side, mark) for claim, mark in places])
        return [None if mark is None else mark.decode() for mark in replies]

    def emptied(self, queues: Sequence[str]) -> None:
        self._note(EMPTIED, queues)

    def revoked(self, ids: Sequence[str]) -> None:
        self._note(GIVEN_UP, ids)

    def _note(self, key: str, names: Sequence[str]) -> None:
        for start in range(0, len(names), NOTED):
            some = names[start : start + NOTED]
            self._call([NOTE([self._own(key)], REMEMBERED, _milliseconds(KEPT), *some)])

    def put_aside(self, side: SideQueue) -> None:
        self._call([PUT_ASIDE([self._own(SIDE_QUEUES)], side.entry)])

    def side_queues(self, within: float, skip: int = 0) -> list[SideQueue]:
        own = self._own(SIDE_QUEUES)
        if self._digest:
            self._call([ADOPT([own, SIDE_QUEUES, f"{OWN_PREFIX}adopted:{self._digest}"], int(ADOPTED_FOR * 1e6))])
        [found] = self._call([LIST([own], int(within * 1e6), skip, LISTED)])
        return [SideQueue.of(entry, idle / 1e6) for entry, idle in zip(found[::2], found[1::2], strict=True)]

    def forget(self, side: SideQueue, mark: str) -> bool:
        return bool(self._call([FORGET([self._own(SIDE_QUEUES)], side.entry, mark)])[0])

    def starts(self, name: str, rate: float, wanted: int) -> Starts:
        [(delay, count)] = self._call(
            [STARTS([self._own(f"{OWN_PREFIX}rate:{name}")], 1e6 / rate, HORIZON * 1e6, wanted)]
        )
        return Starts(delay / 1e6, count)

    def close(self) -> None:
        self._links.close()
        self._links.reopen()

    def _keys_of(self, claim: Claim) -> tuple[str, str, str]:
        places, work = f"{OWN_PREFIX}places:{claim.name}", f"{OWN_PREFIX}work:{claim.name}"
        return self._own(places), self._own(SIDE_QUEUES), self._own(work)

    def _own(self, key: str) -> str:
        """What we call ``key``. Raises LimitStoreError."""
        if time.monotonic() > self._known_until:
            self._digest = self._find_digest()
            self._known_until = time.monotonic() + ASK_INTERVAL
        return f"{OWN_PREFIX}{self._digest}:{key.removeprefix(OWN_PREFIX)}" if self._digest else key

    def _find_digest(self) -> str:
        try:
            self._name = name = self._name or (self._broker() if self._broker else "")
        except BrokerError as exc:
            raise LimitBrokerError(f"limits: not known whose they are: {exc}") from exc
        [first] = self._call([FIRST([BROKER], name)])
        import hashlib  # as in limits/notation

        return "" if first.decode() == name else hashlib.sha256(name.encode()).hexdigest()[:DIGEST_LENGTH]

    def _call(self, calls: Sequence[ScriptCall]) -> list[Any]:
        """Returns a reply for each. All scripts may safely run twice, which happens if a connection breaks."""
        replies = self._links.call(calls, CALL_TIMEOUT)
        for reply in replies:
            if isinstance(reply, ResponseError):
                raise LimitStoreError(f"limits: Redis refuses: {meaning_of(reply)}")
        return replies


def _told(claim: Claim) -> tuple[str, str]:
    return ("", "") if claim.work is None else (claim.work.state, claim.work.queue)


def _answer(reply: Sequence[Any]) -> Answer:
    """What a reply of TAKE means. It is longer if another has the place."""
    holder, mark, *others = reply
    if not others:
        return Answer(holder.decode(), mark.decode())
    state, queue, age, emptied, revoked = others
    work = Work(state.decode(), queue.decode(), age / 1000) if state else None
    return Answer(holder.decode(), mark.decode(), work, bool(emptied), bool(revoked))


def _milliseconds(seconds: float) -> int:
    return max(1, int(seconds * 1000))
