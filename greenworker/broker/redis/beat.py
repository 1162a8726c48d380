"""Keeps beat's lease and progress in Redis. One script publishes messages and records that they were sent.

The keys of an app:

* ``greenworker:beat:APP:lease``, a string that expires with the lease: the node that holds it
* ``greenworker:beat:APP:progress``, a hash: a periodic task's name -> its progress (broker/beat.Progress, as text)
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any
from uuid import uuid4

from redis.exceptions import ResponseError

from greenworker.broker.beat import BeatOptions, LeaseOverError, Progress, Tick
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.connection_pool import not_published
from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.redis.connection import LINK_ERRORS, TEMPORARY, Command, Link, code_of, meaning_of, open_link
from greenworker.broker.redis.keys import OWN_PREFIX
from greenworker.broker.redis.publisher import addressed
from greenworker.broker.redis.scripts import Argument, Script
from greenworker.errors import BrokerError, PublishError

# KEYS: lease. ARGV: node, lease (ms).
# Takes or renews the lease, unless another node holds it. Returns the node that held it before, '' if none did.
LEAD = Script("""
local holder = redis.call('GET', KEYS[1]) or ''
if holder == '' or holder == ARGV[1] then redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]) end
return holder
""")

# KEYS: lease. ARGV: node. Gives up the lease.
RESIGN = Script("if redis.call('GET', KEYS[1]) == ARGV[1] then redis.call('DEL', KEYS[1]) end")

# KEYS: lease, progress. ARGV: node, then the name and the progress of each periodic task.
# Replaces all progress. Returns 0, and changes nothing, if the node does not hold the lease.
BEGIN = Script("""
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[2])
for index = 2, #ARGV, 2 do redis.call('HSET', KEYS[2], ARGV[index], ARGV[index + 1]) end
return 1
""")

# KEYS: lease, progress, then the lists that the messages are put on, message by message.
# ARGV: node; the number of periodic tasks, and for each its name and progress; then for each message: its text, after
# how long its lists expire (ms, 0: never), its number of lists, and the channel that it is broadcast on ('': none).
# Publishes the messages and stores the progress. Returns 0, and does neither, if the node does not hold the lease. It
# may be called again if the reply was lost: progress that is stored already means that the messages were sent, too.
SEND = Script("""
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
local function done(progress) return tonumber(string.match(progress, '^%d+')) end
local before = redis.call('HGET', KEYS[2], ARGV[3])
if before and done(before) >= done(ARGV[4]) then return 1 end
for list = 3, #KEYS do
  local kind = redis.call('TYPE', KEYS[list]).ok
  if kind ~= 'list' and kind ~= 'none' then return redis.error_reply('WRONGTYPE ' .. KEYS[list] .. ' is no list') end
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
        self._link: Link | None = None
        self._led = False  # whether the last ``lead`` found the lease to be ours

    def lead(self) -> bool:
        holder = self._ask(LEAD([self._lease_key], self._node, self._lease_ms)).decode()
        led, self._led = self._led, holder in ("", self._node)
        if led and not holder:
            raise LeaseOverError
        return self._led

    def progress(self) -> dict[str, Progress]:
        found = self._ask(("HGETALL", self._progress_key))
        pairs = zip(found[::2], found[1::2], strict=True)
        return {name.decode(): Progress.parse(text.decode()) for name, text in pairs}

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        pairs = [text for name, each in progress.items() for text in (name, str(each))]
        return bool(self._ask(BEGIN([self._lease_key, self._progress_key], self._node, *pairs)))

    def send(self, ticks: Sequence[Tick]) -> bool:
        messages = [message for tick in ticks for message in tick.messages]
        progress = [text for tick in ticks for text in (tick.name, str(tick.progress))]
        lists: list[str] = []
        arguments: list[Argument] = []
        try:
            for each in addressed(self._opened(), messages, self._timeout):
                lists += each.lists
                arguments += [each.text, each.expires, len(each.lists), each.channel]
        except LINK_ERRORS as exc:
            raise self._lost(exc) from exc
        except PublishError as exc:
            exc.unpublished = messages
            raise
        keys = [self._lease_key, self._progress_key, *lists]
        try:
            return bool(self._ask(SEND(keys, self._node, len(ticks), *progress, *arguments)))
        except RefusedError as exc:
            raise not_published(str(exc), messages) from exc

    def close(self) -> None:
        self._led = False
        link, self._link = self._link, None
        if link is None:
            return
        try:
            link.ask(RESIGN([self._lease_key], self._node), 1.0)
        except (*LINK_ERRORS, ResponseError):
            pass  # the lease expires by itself
        finally:
            link.drop()

    def _opened(self) -> Link:
        if self._link is None:
            deadline = time.monotonic() + self._timeout
            self._link = open_first(self._urls, self._connecting, deadline, open_link)
        return self._link

    def _ask(self, command: Command) -> Any:
        try:
            return self._opened().ask(command, self._timeout)
        except LINK_ERRORS as exc:
            raise self._lost(exc) from exc
        except ResponseError as exc:
            kind = BrokerError if code_of(exc) in TEMPORARY else RefusedError
            raise kind(f"Redis refuses: {meaning_of(exc)}") from exc

    def _lost(self, exc: Exception) -> BrokerError:
        """Close the connection, which broke with ``exc``, and return the error to raise."""
        link, self._link = self._link, None
        if link is not None:
            link.drop()
        return BrokerError(f"the connection to Redis is lost: {exc}")


class RefusedError(BrokerError):
    """Redis refuses a command for a reason that does not pass by itself."""
