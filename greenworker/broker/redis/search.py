"""Finds out whether the message of a unique task still waits in a queue on Redis.

The rules this file keeps:

* A task waits if its message was seen just now. Timestamps, and where it was seen before, only say where to begin.
* A search goes towards the oldest message, as messages do while workers take others. So it skips none.
* One script reads a few milliseconds' worth, so that Redis serves others in between.

A message's *place* is 1 for the oldest of its list.
"""

from __future__ import annotations

import json
import math
import time
from dataclasses import dataclass, field

from redis.exceptions import ResponseError

from greenworker.broker.publisher import CLOCKS_DIFFER, LATE, SEARCH_TIMEOUT, Doubts
from greenworker.broker.redis.connection import Link, checked, meaning_of
from greenworker.broker.redis.keys import PARKED, queue_keys
from greenworker.broker.redis.scripts import Script
from greenworker.errors import BrokerError
from greenworker.protocol.locks import LOCK_HEADER

FEW = 100  # messages that are all read, whatever their times say
MOST = 100_000  # messages in a search, which takes Redis half a second
STEP = 1_000  # messages in one script
STEP_BYTES = 4 * 2**20
KNOWN = 5.0  # seconds for which a search in vain speaks for other tasks; by then one may have returned from a worker
TOO_SLOW = 20.0  # seconds without a search after one that took too long
PARKED_LATE = 60.0  # seconds by which a message may be due later than its lock says, since it took long to publish
LISTS = 16  # of which places are remembered

# A body may be large, and its base64 has no quotes. What cannot be decoded has no headers or properties.
_DECODE = """
local function decoded(message)
  local _, start = string.find(message, '^{"body": ?"')
  local rest = start and string.find(message, '"', start + 1, true)
  local ok, found = pcall(cjson.decode, rest and '{"body":"' .. string.sub(message, rest) or message)
  if not ok and rest then ok, found = pcall(cjson.decode, message) end
  return ok and type(found) == 'table' and found or {}
end
local function member(parent, name) return type(parent) == 'table' and parent[name] or nil end
"""

# KEYS: a list. ARGV: a Unix time. Returns the place before a message that was sent later, the first such if all have
# their times in order; and that time. If there is none: the place of the newest, and 0.
BEFORE = Script(
    _DECODE
    + """
local low, high, place, later = 0, redis.call('LLEN', KEYS[1]), 1, 0
while low < high do
  local timestamp = member(decoded(redis.call('LINDEX', KEYS[1], -place)).properties, 'timestamp')
  if type(timestamp) == 'number' and timestamp > tonumber(ARGV[1]) then high, later = place - 1, timestamp
  else low = place end
  place = math.floor((low + high) / 2) + 1
end
return {low, later}
"""
)

# KEYS: a list. ARGV: the place to begin at, a task's id, the same as JSON, the header of unique tasks, how many
# messages and bytes to read, whether to stop at that task.
# Returns the next place, or 0, and then the id and the place of each unique task.
READ = Script(
    _DECODE
    + """
local place, found, count, bytes = math.min(ARGV[1], redis.call('LLEN', KEYS[1])), {0}, 0, 0
while place > 0 and count < tonumber(ARGV[5]) and bytes < tonumber(ARGV[6]) do
  for _, message in ipairs(redis.call('LRANGE', KEYS[1], -place, -math.max(1, place - math.min(count, 31)))) do
    if string.find(message, ARGV[4], 1, true) then
      local id = member(decoded(message).headers, 'id')
      if type(id) ~= 'string' then id = string.find(message, ARGV[3], 1, true) and ARGV[2] or '' end
      found[#found + 1], found[#found + 2] = id, place
      if id == ARGV[2] and ARGV[7] == '1' then return found end
    end
    place, count, bytes = place - 1, count + 1, bytes + #message
  end
end
found[1] = place
return found
"""
)

# KEYS: parked. ARGV: the rank to begin at, the last one, a text, how many messages and bytes to read.
# Returns the next rank, and whether a message has the text.
READ_PARKED = Script("""
local rank, bytes = tonumber(ARGV[1]), 0
local last = math.max(tonumber(ARGV[2]), rank - ARGV[4])
while rank >= last and bytes < tonumber(ARGV[5]) do
  local entry = redis.call('ZRANGE', KEYS[1], rank, rank)[1] or ''
  if string.find(entry, ARGV[3], 1, true) then return {rank, 1} end
  rank, bytes = rank - 1, bytes + #entry
end
return {rank, 0}
""")


@dataclass(slots=True)
class _Seen:
    """What searches have seen of one list."""

    numbers: dict[bytes, int] = field(default_factory=dict)  # of unique tasks: their places, plus ``left`` of that time
    left: int = 0  # how many messages have left the list, as far as that was noticed
    gone_before: float = -math.inf  # Unix time; what was sent earlier and has no number is gone
    known_until: float = -math.inf  # monotonic; for that
    too_slow_until: float = -math.inf  # monotonic


@dataclass(slots=True)
class _Search:
    """For a task in ``key``."""

    link: Link
    timeout: float
    key: str
    task_id: str
    deadline: float  # monotonic
    places: dict[bytes, int] = field(default_factory=dict)  # of the unique tasks that it has met

    def begun_at(self, place: int, *, further: bool = False) -> bool | None:
        """Whether the task is at ``place`` or older; None if that takes too long.

        ``further``: then it goes on for as many again, or calls for one task after the other would each search anew.
        """
        wanted, start, end = self.task_id.encode(), place, 0
        while place > end:
            if time.monotonic() > self.deadline:
                return wanted in self.places or None
            limits = min(STEP, place - end), STEP_BYTES, int(not further)
            read = READ([self.key], place, wanted, json.dumps(self.task_id), LOCK_HEADER, *limits)
            [(place, *met)] = checked(self.link.call([read], self.timeout))
            self.places.update(zip(met[::2], met[1::2], strict=True))
            if wanted in self.places:
                end = max(0, 2 * self.places[wanted] - start)
        return wanted in self.places

    def may_be_parked(self, first: int, last: int) -> bool:
        """Whether the task may be among the parked messages of these ranks."""
        while last >= first:
            if last - first >= MOST or time.monotonic() > self.deadline:
                return True
            read = READ_PARKED([self.key], last, first, json.dumps(self.task_id), STEP, STEP_BYTES)
            [(last, found)] = checked(self.link.call([read], self.timeout))
            if found:
                return True
        return False


class Searches:
    """Of one publisher. Any greenlet or thread may call it, and writes its fields: they are only hints."""

    def __init__(self) -> None:
        self._seen: dict[str, _Seen] = {}  # by list
        self._doubts = Doubts()

    def may_wait(self, link: Link, queue: str, task_id: str, sent_at: float, timeout: float) -> bool:
        """See Publisher.may_wait. Raises LINK_ERRORS, BrokerError."""
        keys, deadline = queue_keys(queue, link.layout), time.monotonic() + SEARCH_TIMEOUT
        # Those that were due at about its time, and that no worker has put on their queue yet.
        since, until = sent_at - CLOCKS_DIFFER - LATE, min(time.time() + CLOCKS_DIFFER, sent_at + PARKED_LATE)
        counts = [("ZCOUNT", PARKED, "-inf", int(each * 1000)) for each in (since, until)]
        try:
            first, end, *lengths = checked(link.call([*counts, *(("LLEN", key) for key in keys)], timeout))
            return any(
                self._has(_Search(link, timeout, key, task_id, deadline), queue, sent_at, length)
                for length, key in sorted(zip(lengths, keys, strict=True))
                if length
            ) or _Search(link, timeout, PARKED, task_id, deadline).may_be_parked(first, end - 1)
        except ResponseError as exc:
            raise BrokerError(f"queue {queue!r}: Redis refuses: {meaning_of(exc)}") from exc

    def _has(self, search: _Search, queue: str, sent_at: float, length: int) -> bool:
        if length <= FEW:
            return search.begun_at(FEW) is not False
        seen, wanted = self._seen_of(search.key), search.task_id.encode()
        number = seen.numbers.get(wanted)
        if number is not None and search.begun_at(number - seen.left):
            seen.left = number - search.places[wanted]
            return True
        if number is None and sent_at < seen.gone_before and time.monotonic() < seen.known_until:
            return False
        return self._is_among_many(search, seen, queue, sent_at, length)

    def _is_among_many(self, search: _Search, seen: _Seen, queue: str, sent_at: float, length: int) -> bool:
        gone_before = time.time() - LATE
        before = BEFORE([search.key], sent_at + CLOCKS_DIFFER)
        [(place, later)] = checked(search.link.call([before], search.timeout))
        if place > MOST:
            self._doubts.tell(queue, f"more than {MOST:,} of its messages may be as old as the task")
            return True
        is_slow = time.monotonic() < seen.too_slow_until
        found = None if is_slow and place > FEW else search.begun_at(place, further=True)
        if found is False and later:
            # It may have come late, or a sender's clock is wrong. Where that cannot be checked, the times count.
            found = search.begun_at(length) if length <= MOST and not is_slow else None
            if found is None:
                found, gone_before = False, later - CLOCKS_DIFFER
        if not is_slow and time.monotonic() > search.deadline:
            seen.too_slow_until = time.monotonic() + TOO_SLOW
        if found is None:
            self._doubts.tell(queue, f"to search it takes more than {SEARCH_TIMEOUT:g} s")
        elif not found:
            seen.numbers, seen.gone_before, seen.known_until = {}, gone_before, time.monotonic() + KNOWN
        _remember(seen, search)
        return found is not False

    def _seen_of(self, key: str) -> _Seen:
        if key not in self._seen and len(self._seen) >= LISTS:
            self._seen = {}
        return self._seen.setdefault(key, _Seen())


def _remember(seen: _Seen, search: _Search) -> None:
    if len(seen.numbers) > MOST:
        seen.numbers, seen.gone_before = {}, -math.inf
    seen.numbers.update((task_id, place + seen.left) for task_id, place in search.places.items())
