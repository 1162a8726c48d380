"""Asks Redis about its memory and queues. Managed servers may refuse INFO, and what it tells is then unknown."""

from __future__ import annotations

import contextlib
import math
import random
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.health import DISK, MEMORY, BrokerCounts, QueueCounts, ServerHealth, age_of_oldest
from greenworker.broker.redis.connection import CONNECTION_ERRORS, Command, RedisConnection, open_redis_connection
from greenworker.broker.redis.keys import PARKED, queue_keys
from greenworker.broker.redis.message import unpack
from greenworker.broker.redis.scripts import Script
from greenworker.errors import BrokerError

FULL = 0.98  # of maxmemory; the refusals come and go as buffers are freed
MAX_PARKED, MAX_PARKED_BYTES = 5_000, 16 * 1024 * 1024  # to count by queue, which keeps Redis busy for 10 ms
MAX_SAMPLE_BYTES, MAX_NAME_CHARS = 1024 * 1024, 255

_TIME = Script("return redis.call('TIME')")  # in a script, where workers need it too
# KEYS: parked. ARGV: most messages, most bytes. Returns the list key of each message, or nothing beyond the limits.
_PARKED_KEYS = Script("""
local total, keys, bytes = redis.call('ZCARD', KEYS[1]), {}, 0
if total > tonumber(ARGV[1]) then return {} end
for start = 0, total - 1, 20 do
  for _, member in ipairs(redis.call('ZRANGE', KEYS[1], start, start + 19)) do
    keys[#keys + 1] = string.match(member, '^[^%z]*')
    bytes = bytes + #member
  end
  if bytes > tonumber(ARGV[2]) then return {} end
end
return keys
""")
# KEYS: a queue's lists. ARGV: most bytes, then a fraction for each message. Returns the task names at those positions.
# LINDEX walks the list, so only its oldest 100,000 messages are sampled.
_SAMPLE = Script("""
local sizes, total, names, bytes = {}, 0, {}, 0
for index, key in ipairs(KEYS) do
  sizes[index] = math.min(redis.call('LLEN', key), 100000)
  total = total + sizes[index]
end
for argument = 2, #ARGV do
  if total == 0 or bytes > tonumber(ARGV[1]) then break end
  local position, index = math.floor(ARGV[argument] * total), 1
  while position >= sizes[index] do position, index = position - sizes[index], index + 1 end
  local text = redis.call('LINDEX', KEYS[index], -1 - position)
  names[#names + 1] = string.match(text, '"task": ?"([^"]*)"')
  bytes = bytes + #text
end
return names
""")
# The same for the messages that are due, except that beyond the limits it returns those found so far.
_DUE_KEYS = Script("""
local due, keys, bytes = redis.call('ZCOUNT', KEYS[1], '-inf', redis.call('TIME')[1] * 1000), {}, 0
while #keys < math.min(due, tonumber(ARGV[1])) and bytes <= tonumber(ARGV[2]) do
  local member = redis.call('ZRANGE', KEYS[1], #keys, #keys)[1]
  keys[#keys + 1], bytes = string.match(member, '^[^%z]*'), bytes + #member
end
return keys
""")


def read_health(urls: Sequence[str], connecting: ConnectionOptions) -> ServerHealth:
    """See Driver.health."""
    with connected(urls, connecting) as connection:
        before = time.time()
        text, clock = connection.call([("INFO",), _TIME([PARKED])], connecting.reply_timeout)
    lines = text.decode(errors="replace").splitlines() if isinstance(text, bytes) else []
    info = dict(line.split(":", 1) for line in lines if ":" in line)
    numbers = {name: int(value) for name, value in info.items() if value.isdigit()}
    used, limit, policy = numbers.get("used_memory"), numbers.get("maxmemory"), info.get("maxmemory_policy")
    alarms = {
        MEMORY: used and limit and used >= limit * FULL and policy == "noeviction",
        DISK: "err" in (info.get("rdb_last_bgsave_status"), info.get("aof_last_write_status")),
    }
    offset = int(clock[0]) + int(clock[1]) / 1e6 - (before + time.time()) / 2 if isinstance(clock, list) else None
    return ServerHealth(
        product="Valkey" if "valkey_version" in info else "Redis",
        version=info.get("valkey_version") or info.get("redis_version"),
        alarms=[alarm for alarm, raised in alarms.items() if raised] if info else None,
        clock_offset=offset,
        eviction_policy=policy,
        evicted_keys=numbers.get("evicted_keys"),
        memory_bytes=used,
        memory_limit_bytes=limit,
    )


def count_queues(urls: Sequence[str], connecting: ConnectionOptions, queues: Sequence[str]) -> BrokerCounts:
    """See Driver.count_queues."""
    timeout, context = connecting.reply_timeout, "cannot count the queues"
    with connected(urls, connecting) as connection:
        layout = connection.layout
        keys = {queue: queue_keys(queue, layout) for queue in queues}
        lists = [key for own in keys.values() for key in own]
        commands: list[Command] = [("ZCARD", PARKED)]
        commands += [script([PARKED], MAX_PARKED, MAX_PARKED_BYTES) for script in (_PARKED_KEYS, _DUE_KEYS)]
        total, targets, due_targets, *sizes = connection.call_checked(
            [*commands, *(("LLEN", key) for key in lists)], timeout, context
        )
        lengths = dict(zip(lists, sizes, strict=True))
        filled = [key for key in lists if lengths[key]]
        texts = connection.call_checked([("LINDEX", key, -1) for key in filled], timeout, context) if filled else []
    first = {key: unpack(text, key).envelope for key, text in zip(filled, texts, strict=True) if text}
    parked, due = Counter(targets), Counter(due_targets)
    counts = {
        queue: QueueCounts(
            depth=sum(lengths[key] for key in own),
            oldest=age_of_oldest(first[key].properties.get("timestamp") for key in own if key in first),
            delayed=sum(parked[f"{layout.prefix}{key}".encode()] for key in own) if targets or not total else None,
            due=sum(due[f"{layout.prefix}{key}".encode()] for key in own),
        )
        for queue, own in keys.items()
    }
    return BrokerCounts(counts, total)


def sample_tasks(urls: Sequence[str], connecting: ConnectionOptions, queue: str, size: int) -> list[str]:
    """See Driver.sample_tasks."""
    with connected(urls, connecting) as connection:
        fractions = [f"{(part + random.random()) / (size + 0.001):.6f}" for part in range(size)]
        sample = _SAMPLE(queue_keys(queue, connection.layout), MAX_SAMPLE_BYTES, *fractions)
        [names] = connection.call_checked([sample], connecting.reply_timeout, f"cannot sample queue {queue}")
    return [name.decode(errors="replace")[:MAX_NAME_CHARS] for name in names]


@contextlib.contextmanager
def connected(urls: Sequence[str], connecting: ConnectionOptions) -> Iterator[RedisConnection]:
    """Connect for a few questions, and raise BrokerError if the connection fails."""
    connection: RedisConnection = open_first(urls, connecting, math.inf, open_redis_connection)
    try:
        yield connection
    except CONNECTION_ERRORS as exc:
        raise BrokerError(f"Redis did not answer: {exc}") from exc
    finally:
        connection.drop()
