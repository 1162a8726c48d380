"""The Lua scripts, for everything that must be done completely or not at all, or by Redis' own clock.

Rules they keep:

* A message is in exactly one place. A script that moves one out of ``unacked`` first deletes its tag there, and goes on
  only if the tag was still there. So of an ack, a replacement and a restore of the same delivery only one takes effect.
* Scripts do not decode messages, because cjson turns ``[]`` into ``{}``. They only add text before and after them.
* Consuming frees memory, so it must go on when Redis' memory is full. Redis then refuses a script whose first write is
  a command that may need memory, but lets scripts finish that have written before. So the scripts for consuming begin
  with a write that needs none. Publishing must be refused then, and its script begins with a SET.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from greenworker.base.records import record

Argument = str | bytes | int | float


@dataclass(frozen=True)  # without slots: a cached_property needs the __dict__
class Script:
    """A script. Calling it returns a ScriptCall, which ``Link.call`` sends."""

    text: str

    @cached_property
    def sha(self) -> str:
        """The hash by which Redis knows the script after its text was sent once."""
        return hashlib.sha1(self.text.encode()).hexdigest()

    def __call__(self, keys: Sequence[str], *arguments: Argument) -> ScriptCall:
        """A call of the script with these keys and arguments."""
        return ScriptCall(self, (len(keys), *keys, *arguments))


@record
class ScriptCall:
    """A script with its keys and arguments."""

    script: Script
    arguments: tuple[Argument, ...]

    @property
    def by_sha(self) -> tuple[Argument, ...]:
        return ("EVALSHA", self.script.sha, *self.arguments)

    @property
    def by_text(self) -> tuple[Argument, ...]:
        return ("EVAL", self.script.text, *self.arguments)


SESSION_OVER = "SESSIONOVER"  # the code of the error that TAKE returns if the session's lease has run out

_CLOCK = """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
"""
_USABLE = """
local function usable(key)
  local kind = redis.call('TYPE', key).ok
  return kind == 'list' or kind == 'none'
end
"""
_FREE = "redis.call('ZREM', KEYS[1], '')\n"  # a write that needs no memory: see the third rule. It removes nothing

# KEYS: sessions. ARGV: session, lease (ms). Begins a session.
BEGIN = Script(_CLOCK + _FREE + "redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])")

# KEYS: sessions, held. ARGV: session.
# Ends a session. If it still holds messages, its lease is set to be over, so that they are swept.
END = Script("""
if redis.call('EXISTS', KEYS[2]) == 0 then return redis.call('ZREM', KEYS[1], ARGV[1]) end
redis.call('ZADD', KEYS[1], 'XX', 0, ARGV[1])
""")

# KEYS: sessions, unacked_index, parked. ARGV: session, lease (ms), visibility timeout (s).
# Renews the session's lease. Returns whether the session still exists, whether there are dead sessions, whether there
# are messages whose visibility timeout is over, and the milliseconds until a parked message is due (-1: none is
# parked).
RENEW = Script(
    _CLOCK
    + _FREE
    + """
if not redis.call('ZSCORE', KEYS[1], ARGV[1]) then return {0, 0, 0, -1} end
redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
local dead = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now, 'LIMIT', 0, 1)
local stale = redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', time[1] - ARGV[3], 'LIMIT', 0, 1)
local parked = redis.call('ZRANGE', KEYS[3], 0, 0, 'WITHSCORES')
local due = -1
if parked[2] then due = math.max(0, parked[2] - now) end
return {1, #dead, #stale, due}
"""
)

# KEYS: unacked_index, held. ARGV: first and last rank in held.
# Sets the time of these messages to now, so that Celery's workers do not restore them. Returns how many there were.
TOUCH = Script(
    _CLOCK
    + _FREE
    + """
local tags = redis.call('ZRANGE', KEYS[2], ARGV[1], ARGV[2])
for _, tag in ipairs(tags) do redis.call('ZADD', KEYS[1], 'XX', time[1], tag) end
return #tags
"""
)

# Empties a queue. KEYS: its lists. Returns how many messages there were.
CLEAR = Script("""
local count = 0
for _, key in ipairs(KEYS) do count = count + redis.call('LLEN', key) end
redis.call('UNLINK', unpack(KEYS))
return count
""")

# Takes one message for a kombu channel, from the first list that has any.
# KEYS: unacked, unacked_index, then the lists. ARGV: the score for unacked_index; then the queue of each list, as JSON,
# with a "-" before it if nobody will ack its messages.
# Returns the queue and the message. kombu keeps the tag of a message in the message, as the last of its properties.
TAKE_ONE = Script("""
redis.call('ZREM', KEYS[2], '')
for number = 3, #KEYS do
  local item = redis.call('RPOP', KEYS[number])
  if item then
    local queue, tag = ARGV[number - 1], string.match(item, '.*"delivery_tag": ?"([^"]+)"')
    if tag and string.sub(queue, 1, 1) ~= '-' then
      redis.call('HSET', KEYS[1], tag, '[' .. item .. ', "", ' .. queue .. ']')
      redis.call('ZADD', KEYS[2], ARGV[1], tag)
    end
    return {queue, item}
  end
end
""")

# Takes messages from queues.
# KEYS: sessions, held, unacked, unacked_index, then the lists of each queue, as many for each.
# ARGV: session, prefix of its tags, number of the first tag, how many messages at most, strict order (1) or by weight
# (0), with how many bytes no further message is taken; then for each queue: its weight, its credit, how many messages
# at most, and the end of its entries in unacked.
# * Strict order: takes from the first queue that has messages, then from the next. After a queue that gave as many as
#   allowed it stops: that queue may have more, and messages of later queues would fill the slots before them.
# * By weight: smooth weighted round robin. For each message, every queue gains its weight as credit; the queue with the
#   most credit gives the message and pays the sum of all weights. The caller keeps the credit from take to take. An
#   empty queue loses its credit.
# Returns the queue's number and the message for each in the order of delivery, the queues' credits, and what is wrong
# with a queue's key. If unacked cannot be written (rights, a key of another type), all messages are put back.
# Times in unacked_index are whole seconds: Redis keeps a short sorted set as a list, and reads the scores in it one by
# one for each member that is added, which is slow for fractions.
TAKE = Script(
    _CLOCK
    + _FREE
    + f"""
if not redis.call('ZSCORE', KEYS[1], ARGV[1]) then return redis.error_reply('{SESSION_OVER} its lease ran out') end
"""
    + """
local number, room, strict, bytes = tonumber(ARGV[3]), tonumber(ARGV[4]), ARGV[5] == '1', tonumber(ARGV[6])
local open, weight, credit, most, list, last, taken, problem = {}, {}, {}, {}, {}, {}, {}, ''
local tags, lists, entries, index, held = {}, {}, {}, {}, {}
local queues = (#ARGV - 6) / 4
local steps = (#KEYS - 4) / queues
for queue = 1, queues do
  open[queue], list[queue], last[queue] = queue, 5 + (queue - 1) * steps, 4 + queue * steps
  weight[queue], credit[queue] = tonumber(ARGV[queue * 4 + 3]), tonumber(ARGV[queue * 4 + 4])
  most[queue] = tonumber(ARGV[queue * 4 + 5])
end
local function pop(queue)
  while list[queue] <= last[queue] and most[queue] > 0 do
    local message = redis.pcall('RPOP', KEYS[list[queue]])
    if type(message) == 'string' then return message end
    if message then problem = KEYS[list[queue]] .. ': ' .. message.err end
    list[queue] = list[queue] + 1
  end
end
local function richest()
  local best = 1
  for index, queue in ipairs(open) do
    if credit[queue] + weight[queue] > credit[open[best]] + weight[open[best]] then best = index end
  end
  return best
end
local function pay(payer)
  for _, queue in ipairs(open) do
    credit[queue] = credit[queue] + weight[queue]
    credit[payer] = credit[payer] - weight[queue]
  end
end
local function add(values, first, second) values[#values + 1], values[#values + 2] = first, second end
while room > 0 and bytes > 0 and #open > 0 do
  local best = strict and 1 or richest()
  local queue = open[best]
  local message = pop(queue)
  if message then
    local tag = ARGV[2] .. number
    tags[#tags + 1], lists[#lists + 1] = tag, KEYS[list[queue]]
    add(taken, queue - 1, message)
    add(entries, tag, '[' .. message .. ARGV[queue * 4 + 6])
    add(index, time[1], tag)
    add(held, number, tag)
    number, room, most[queue], bytes = number + 1, room - 1, most[queue] - 1, bytes - #message
    pay(queue)
    if strict and most[queue] == 0 then break end
  else
    credit[queue] = 0
    table.remove(open, best)
  end
end
if #tags == 0 then return {taken, credit, problem} end
for _, write in ipairs({{'HSET', KEYS[3], entries}, {'ZADD', KEYS[4], index}, {'ZADD', KEYS[2], held}}) do
  local reply = redis.pcall(write[1], write[2], unpack(write[3]))
  if type(reply) == 'table' and reply.err then
    for _, undo in ipairs({{'HDEL', KEYS[3]}, {'ZREM', KEYS[4]}, {'ZREM', KEYS[2]}}) do
      redis.pcall(undo[1], undo[2], unpack(tags))
    end
    for number = #lists, 1, -1 do redis.call('RPUSH', lists[number], taken[number * 2]) end
    return reply
  end
end
return {taken, credit, problem}
"""
)

# KEYS: unacked, unacked_index, held. ARGV: tags. Deletes their messages; returns how many there were.
ACK = Script("""
redis.call('ZREM', KEYS[2], unpack(ARGV))
redis.call('ZREM', KEYS[3], unpack(ARGV))
return redis.call('HDEL', KEYS[1], unpack(ARGV))
""")

# KEYS: sessions, unacked, unacked_index, sweeper.
# ARGV: prefix of held keys, how many at most, visibility timeout (s), for how long the sweeper's lock is taken (ms),
# prefix of sessions' tags.
# Finds messages whose consumer is dead, and keeps the lock if there are any, until RESTORE. Returns the dead session
# ('' for Celery's messages), the tags, and their entries in unacked. Returns nothing if another consumer has the lock.
LOOK = Script(
    _CLOCK
    + _FREE
    + """
if not redis.call('SET', KEYS[4], '1', 'NX', 'PX', ARGV[4]) then return {} end
local session = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now, 'LIMIT', 0, 1)[1] or ''
local tags = {}
if session ~= '' then
  tags = redis.call('ZRANGE', ARGV[1] .. session, -ARGV[2], -1)
  if #tags == 0 then redis.call('ZREM', KEYS[1], session) end
else
  for _, tag in ipairs(redis.call('ZRANGEBYSCORE', KEYS[3], '-inf', time[1] - ARGV[3], 'LIMIT', 0, ARGV[2])) do
    local owner = string.match(tag, '^' .. ARGV[5] .. '([^:]*):')
    if not owner or not redis.call('ZSCORE', KEYS[1], owner) then tags[#tags + 1] = tag end
  end
end
if #tags == 0 then
  redis.call('DEL', KEYS[4])
  return {}
end
return {session, tags, redis.call('HMGET', KEYS[2], unpack(tags))}
"""
)

# KEYS: sessions, unacked, unacked_index, sweeper, held, then the lists that messages go to, message by message.
# ARGV: "own", "dead" or "stale"; the session; visibility timeout (s); after how long to try a dead session again (ms);
# then for each message: its tag, the message, and its number of lists.
# Puts messages back at the end of their lists from which they are taken next. "own": of the caller's session. "dead":
# of the given session, if its lease is still over. "stale": Celery's, if their visibility timeout is still over.
# Returns how many were put back, and a key that is not a list: messages for it stay in unacked. If a dead session has
# only such messages, it is tried again later, so that the others get their turn.
RESTORE = Script(
    _CLOCK
    + _USABLE
    + """
local problem = ''
local session = ARGV[1] == 'dead' and redis.call('ZSCORE', KEYS[1], ARGV[2])
local restored, list = 0, 6
for index = 5, #ARGV, 3 do
  local tag, message, lists = ARGV[index], ARGV[index + 1], tonumber(ARGV[index + 2])
  local may = not session or tonumber(session) <= now
  if ARGV[1] == 'stale' then
    local taken = redis.call('ZSCORE', KEYS[3], tag)
    may = taken and tonumber(taken) <= time[1] - ARGV[3]
  end
  for key = list, list + lists - 1 do
    if may and not usable(KEYS[key]) then may, problem = false, KEYS[key] .. ' is no list' end
  end
  if may then
    redis.call('ZREM', KEYS[3], tag)
    redis.call('ZREM', KEYS[5], tag)
    if redis.call('HDEL', KEYS[2], tag) == 1 then
      restored = restored + 1
      for key = list, list + lists - 1 do redis.call('RPUSH', KEYS[key], message) end
    end
  end
  list = list + lists
end
if ARGV[1] ~= 'own' then redis.call('DEL', KEYS[4]) end
if session and tonumber(session) <= now and restored == 0 and problem ~= '' then
  redis.call('ZADD', KEYS[1], now + ARGV[4], ARGV[2])
end
return {restored, problem}
"""
)

# KEYS: published, parked, unacked, unacked_index, then the lists that messages go to, message by message.
# ARGV: how long published is kept (s), then for each message: held key and tag of the delivery that it replaces ('':
# none); for how long it is parked (ms); after how long its lists expire (ms, 0: never); its text ('': that of the
# replaced delivery); its number of lists.
# Publishes all messages, and returns a digit for each: 1, or 0 if the delivery that it was to replace is not ours any
# more, and so it was not published. The result is kept in published, and a second call only returns it again. Publishes
# nothing if one of the keys for lists is not a list.
PUBLISH = Script(
    _CLOCK
    + _USABLE
    + """
local before = redis.call('GET', KEYS[1])
if before then return before end
for list = 5, #KEYS do
  if KEYS[list] ~= KEYS[list - 1] and not usable(KEYS[list]) then
    return redis.error_reply('WRONGTYPE ' .. KEYS[list] .. ' is no list')
  end
end
redis.call('SET', KEYS[1], '', 'EX', ARGV[1])
local result, list = '', 5
local function put(key, message, delay, expires)
  if delay > 0 then return redis.call('ZADD', KEYS[2], now + delay, key .. '\\0' .. message) end
  redis.call('LPUSH', key, message)
  if expires > 0 then redis.call('PEXPIRE', key, expires) end
end
for index = 2, #ARGV, 6 do
  local held, tag, lists = ARGV[index], ARGV[index + 1], tonumber(ARGV[index + 5])
  local message = ARGV[index + 4]
  if message == '' then message = string.match(redis.call('HGET', KEYS[3], tag) or '', '^%[(.*), "", "') end
  local ours = tag == '' or redis.call('HDEL', KEYS[3], tag) == 1
  if ours and tag ~= '' then
    redis.call('ZREM', KEYS[4], tag)
    redis.call('ZREM', held, tag)
  end
  for key = list, list + lists - 1 do
    if ours then put(KEYS[key], message, tonumber(ARGV[index + 2]), tonumber(ARGV[index + 3])) end
  end
  list = list + lists
  result = result .. (ours and '1' or '0')
end
redis.call('SET', KEYS[1], result, 'EX', ARGV[1])
return result
"""
)

# KEYS: two lists. ARGV: a message of the first list, and the message to put on the second list instead.
# Returns 0, and does nothing, if the first list does not have the message any more.
MOVE = Script(
    _USABLE
    + """
if not usable(KEYS[2]) then return redis.error_reply('WRONGTYPE ' .. KEYS[2] .. ' is no list') end
if redis.call('LREM', KEYS[1], -1, ARGV[1]) == 0 then return 0 end
redis.call('LPUSH', KEYS[2], ARGV[2])
return 1
"""
)

# KEYS: parked. ARGV: how many at most, after how long to try again (ms).
# Moves parked messages that are due to their lists. Returns how many, and a key that is not a list: messages for it
# stay parked, and are tried again later.
PROMOTE = Script(
    _CLOCK
    + _USABLE
    + """
local moved, problem = 0, ''
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now, 'LIMIT', 0, ARGV[1])) do
  local cut = string.find(member, '\\0', 1, true)
  local list = string.sub(member, 1, cut - 1)
  if usable(list) then
    redis.call('ZREM', KEYS[1], member)
    redis.call('LPUSH', list, string.sub(member, cut + 1))
    moved = moved + 1
  else
    redis.call('ZADD', KEYS[1], now + ARGV[2], member)
    problem = list .. ' is no list'
  end
end
return {moved, problem}
"""
)

# KEYS: bindings and permanent bindings of an exchange. ARGV: the binding to add.
BIND = Script("""
redis.call('SREM', KEYS[1], '')
redis.call('SADD', KEYS[1], ARGV[1])
redis.call('SADD', KEYS[2], ARGV[1])
""")
