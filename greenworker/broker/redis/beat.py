"""Beat's lease and progress in Redis. One script both publishes messages and records that they were sent.

The keys of an app:

* ``greenworker:beat:APP:lease``, a string that expires with the lease: the node that holds it
* ``greenworker:beat:APP:progress``, a hash: name of a periodic task -> its progress (broker/beat.Progress, as text)
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any
from uuid import uuid4

from redis.exceptions import ResponseError

from greenworker.broker.beat import BeatOptions, LeaseExpiredError, Progress, Tick
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.connection_pool import not_published
from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.redis.connection import (
    CONNECTION_ERRORS,
    TRANSIENT_CODES,
    Command,
    RedisConnection,
    describe_error,
    error_code,
    open_redis_connection,
)
from greenworker.broker.redis.keys import OWN_PREFIX
from greenworker.broker.redis.message import pack
from greenworker.broker.redis.routing import Router, list_ttl
from greenworker.broker.redis.scripts import Argument, Script
from greenworker.errors import BrokerError, PublishError

# KEYS: lease. ARGV: node, lease (ms).
# Acquires or renews the lease, unless another node holds it. Returns the previous holder, or '' if there was none.
LEAD = Script("""
local holder = redis.call('GET', KEYS[1]) or ''
if holder == '' or holder == ARGV[1] then redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]) end
return holder
""")

# KEYS: lease. ARGV: node. Releases the lease.
RESIGN = Script("if redis.call('GET', KEYS[1]) == ARGV[1] then redis.call('DEL', KEYS[1]) end")

# KEYS: lease, progress. ARGV: node, then the name and progress of each periodic task.
# Replaces all progress. Returns 0 and changes nothing if the node does not hold the lease.
BEGIN = Script("""
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[2])
for index = 2, #ARGV, 2 do redis.call('HSET', KEYS[2], ARGV[index], ARGV[index + 1]) end
return 1
""")

# KEYS: lease, progress, then the target lists of each message in turn.
# ARGV: node; the number of periodic tasks, and the name and progress of each; then for each message: its text, the TTL
# of its lists (ms, 0: none), its number of lists, and its broadcast channel ('': none).
# Publishes the messages and stores the progress. Returns 0 and does neither if the node does not hold the lease.
# Idempotent, so it can be retried after a lost reply: if the progress is already stored, the messages were sent too.
SEND = Script("""
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
local function done(progress) return tonumber(string.match(progress, '^%d+')) end
local before = redis.call('HGET', KEYS[2], ARGV[3])
if before and done(before) >= done(ARGV[4]) then return 1 end
for list = 3, #KEYS do
  local kind = redis.call('TYPE', KEYS[list]).ok
  if kind ~= 'list' and kind ~= 'none' then return redis.error_reply('WRONGTYPE ' .. KEYS[list] .. ' is not a list') end
end
local first = 3 + 2 * ARGV[2]
for index = 3, first - 1, 2 do redis.call('HSET', KEYS[2], ARGV[index], ARGV[index + 1]) end
local list = 3
for index = first, #ARGV, 4 do
  local text, expires = ARGV[index], tonumber(ARGV[index + 1])
  local lists, channel = tonumber(ARGV[index + 2]), ARGV[index + 3]
  for key = list, list + lists - 1 do
    redis.call('LPUSH', KEYS[key], text)
    if expires > 0 then redis.call('PEXPIRE', KEYS[key], expires) end
  end
  list = list + lists
  if channel ~= '' then redis.call('PUBLISH', channel, text) end
end
return 1
""")


class RedisBeatStore:
    """Implements broker/beat.BeatStore."""

    def __init__(
        self, urls: Sequence[str], connecting: ConnectionOptions, publishing: PublisherOptions, options: BeatOptions
    ) -> None:
        self._urls = tuple(urls)
        self._connecting = connecting
        self._timeout = publishing.timeout
        self._lease_ms = int(options.lease_timeout * 1000)
        self._lease_key = f"{OWN_PREFIX}beat:{options.app}:lease"
        self._progress_key = f"{OWN_PREFIX}beat:{options.app}:progress"
        self._node = uuid4().hex
        self._conn: RedisConnection | None = None
        self._is_leader = False  # whether the last ``lead`` found that we hold the lease

    def lead(self) -> bool:
        holder = self._execute(LEAD([self._lease_key], self._node, self._lease_ms)).decode()
        was_leader, self._is_leader = self._is_leader, holder in ("", self._node)
        if was_leader and not holder:
            raise LeaseExpiredError
        return self._is_leader

    def has_leader(self) -> bool:
        return bool(self._execute(("EXISTS", self._lease_key)))

    def progress(self) -> dict[str, Progress]:
        reply = self._execute(("HGETALL", self._progress_key))
        pairs = zip(reply[::2], reply[1::2], strict=True)
        return {name.decode(): Progress.parse(text.decode()) for name, text in pairs}

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        pairs = [text for name, each in progress.items() for text in (name, str(each))]
        return bool(self._execute(BEGIN([self._lease_key, self._progress_key], self._node, *pairs)))

    def send(self, ticks: Sequence[Tick]) -> bool:
        messages = [message for tick in ticks for message in tick.messages]
        progress = [text for tick in ticks for text in (tick.name, str(tick.progress))]
        lists: list[str] = []
        arguments: list[Argument] = []
        try:
            conn = self._connection()
            router = Router(conn, self._timeout)
            for message in messages:
                targets, channel = router.route(message)
                lists += targets
                text = pack(message.envelope, message.exchange, message.routing_key)
                arguments += [text, list_ttl(message), len(targets), channel and conn.layout.prefix + channel]
        except CONNECTION_ERRORS as exc:
            raise self._connection_lost(exc) from exc
        except PublishError as exc:
            exc.unpublished = messages
            raise
        keys = [self._lease_key, self._progress_key, *lists]
        try:
            return bool(self._execute(SEND(keys, self._node, len(ticks), *progress, *arguments)))
        except _PermanentError as exc:
            raise not_published(str(exc), messages) from exc

    def close(self) -> None:
        self._is_leader = False
        conn, self._conn = self._conn, None
        if conn is None:
            return
        try:
            conn.execute(RESIGN([self._lease_key], self._node), 1.0)
        except (*CONNECTION_ERRORS, ResponseError):
            pass  # the lease will expire anyway
        finally:
            conn.drop()

    def _connection(self) -> RedisConnection:
        if self._conn is None:
            deadline = time.monotonic() + self._timeout
            self._conn = open_first(self._urls, self._connecting, deadline, open_redis_connection)
        return self._conn

    def _execute(self, command: Command) -> Any:
        try:
            return self._connection().execute(command, self._timeout)
        except CONNECTION_ERRORS as exc:
            raise self._connection_lost(exc) from exc
        except ResponseError as exc:
            error_class = BrokerError if error_code(exc) in TRANSIENT_CODES else _PermanentError
            raise error_class(f"Redis refused a command: {describe_error(exc)}") from exc

    def _connection_lost(self, exc: Exception) -> BrokerError:
        """Close the connection, which failed with ``exc``, and return the error to raise."""
        conn, self._conn = self._conn, None
        if conn is not None:
            conn.drop()
        return BrokerError(f"lost the connection to Redis: {exc}")


class _PermanentError(BrokerError):
    """Redis refused a command, and retrying will not help."""
