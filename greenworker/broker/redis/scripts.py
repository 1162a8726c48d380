"""The Lua scripts, for everything that must be atomic or must use Redis' own clock.

Rules:

* A message is in exactly one location. A script that moves one out of ``unacked`` first deletes its tag there, and
  continues only if the tag existed. So if an ack, a replacement and a restore of one delivery race, only one wins.
* Scripts never encode messages, because cjson turns ``[]`` into ``{}``. They only add text before and after them.
* Consuming frees memory, so it must keep working when Redis is out of memory. Redis then refuses a script whose first
  write may allocate, but lets a script finish once it has written anything. So the consumer's scripts start with a
  write that allocates nothing. Publishing must be refused in that state, so its script starts with a SET, unless
  it only parks deliveries.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from greenworker.base.records import record

type Argument = str | bytes | int | float


@dataclass(frozen=True)  # no slots: cached_property needs __dict__
class Script:
    """A Lua script. Calling it returns a ScriptCall for ``RedisConnection.call``."""

    text: str

    @cached_property
    def sha(self) -> str:
        """The hash under which Redis caches the script once it has received the text."""
        return hashlib.sha1(self.text.encode()).hexdigest()

    def __call__(self, keys: Sequence[str], *arguments: Argument) -> ScriptCall:
        """Bind the script to these keys and arguments."""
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


SESSION_EXPIRED = "SESSIONOVER"  # the error code that TAKE returns if the session's lease has expired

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
_NOOP_WRITE = "redis.call('ZREM', KEYS[1], '')\n"  # a no-op write that allocates nothing: see the third rule
# Removes the session ARGV[1] from the lines KEYS[from] and up. Sends the next in each the line's key, which tells it
# that it is first. If another session was first, it may be stuck, so it is removed too, and woken to join again.
# Sessions that no longer listen are dropped.
_LEAVE = """
local function leave(from, channels)
  local function wake(session, text) return redis.pcall('PUBLISH', channels .. session, text) ~= 0 end
  for number = from, #KEYS do
    local line = KEYS[number]
    local first = redis.call('ZPOPMIN', line)[1]
    if first and first ~= ARGV[1] then
      redis.call('ZREM', line, ARGV[1])
      wake(first, '')
    end
    repeat
      first = redis.call('ZRANGE', line, 0, 0)[1]
    until not first or wake(first, line) or redis.call('ZREM', line, first) == 0
  end
end
"""
# The next two are for scripts that take messages. Their first KEYS are sessions, held, unacked and unacked_index, and
# their first ARGV are the session, the prefix of its tags, and the number of the first tag.
_CHECK_SESSION = f"""
if not redis.call('ZSCORE', KEYS[1], ARGV[1]) then
    return redis.error_reply('{SESSION_EXPIRED} its lease has expired')
end
"""
# ``note`` is for each message that has left its list, and ``hold`` then leases them all to the session. If that fails
# (no permission, wrong key type), it pushes them back and returns the error.
# Timestamps in unacked_index are whole seconds: Redis stores a small sorted set as a list and parses its scores one by
# one on every insert, which is slow for fractions.
_HOLD = """
local taken, tags, lists, entries, index, held = {}, {}, {}, {}, {}, {}
local function add(values, first, second) values[#values + 1], values[#values + 2] = first, second end
local function note(message, list, queue, entry_end)
  local number = ARGV[3] + #tags
  local tag = ARGV[2] .. number
  tags[#tags + 1], lists[#lists + 1] = tag, list
  add(taken, queue, message)
  add(entries, tag, '[' .. message .. entry_end)
  add(index, time[1], tag)
  add(held, number, tag)
end
local function hold()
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
end
"""

# KEYS: sessions. ARGV: session, lease (ms). Starts a session.
BEGIN = Script(_CLOCK + _NOOP_WRITE + "redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])")

# KEYS: sessions, held. ARGV: session.
# Ends a session. If it still holds messages, its lease is marked as expired instead, so that they are swept.
END = Script("""
if redis.call('EXISTS', KEYS[2]) == 0 then return redis.call('ZREM', KEYS[1], ARGV[1]) end
redis.call('ZADD', KEYS[1], 'XX', 0, ARGV[1])
""")

# KEYS: sessions, unacked_index, parked. ARGV: session, lease (ms), visibility timeout (s).
# Renews the session's lease. Returns whether the session still exists, whether there are dead sessions, whether any
# message is past its visibility timeout, and the milliseconds until the next parked message is due (-1: none).
RENEW = Script(
    _CLOCK
    + _NOOP_WRITE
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

# KEYS: sessions. Returns the number of sessions whose lease has not expired.
COUNT_LIVE = Script(_CLOCK + "return redis.call('ZCOUNT', KEYS[1], now, '+inf')")

# KEYS: unacked_index, held. ARGV: first and last rank in held.
# Refreshes the timestamps of these messages, so that Celery workers do not restore them. Returns their number.
TOUCH = Script(
    _CLOCK
    + _NOOP_WRITE
    + """
local tags = redis.call('ZRANGE', KEYS[2], ARGV[1], ARGV[2])
for _, tag in ipairs(tags) do redis.call('ZADD', KEYS[1], 'XX', time[1], tag) end
return #tags
"""
)

# KEYS: the lists of a queue. Empties the queue and returns the number of messages it had.
CLEAR = Script("""
local count = 0
for _, key in ipairs(KEYS) do count = count + redis.call('LLEN', key) end
redis.call('UNLINK', unpack(KEYS))
return count
""")

# KEYS: a list. ARGV: the first and last index to search, then the SHA-1 digests of messages.
# Deletes those messages and returns their number. The others keep their order.
DELETE = Script("""
local wanted, count, tombstone = {}, 0, 'greenworker:deleted'
for index = 3, #ARGV do wanted[ARGV[index]] = true end
redis.call('LTRIM', KEYS[1], 0, -1) -- a no-op write that allocates nothing
for number, item in ipairs(redis.call('LRANGE', KEYS[1], ARGV[1], ARGV[2])) do
  if wanted[redis.sha1hex(item)] then
    redis.call('LSET', KEYS[1], ARGV[1] + number - 1, tombstone)
    count = count + 1
  end
end
if count > 0 then redis.call('LREM', KEYS[1], count, tombstone) end
return count
""")

# KEYS: a list of a side queue, and that of its own queue. ARGV: maximum number of messages, suffix of the side queue.
# Moves the oldest messages and returns their number. Removes the suffix from any routing key that has it.
RETURN = Script(
    _USABLE
    + """
if not usable(KEYS[2]) then return redis.error_reply('WRONGTYPE ' .. KEYS[2] .. ' is not a list') end
for count = 0, ARGV[1] - 1 do
  local item = redis.call('RPOP', KEYS[1])
  if not item then return count end
  local from, to = string.find(item, ARGV[2] .. '"}', 1, true)
  redis.call('LPUSH', KEYS[2], from and string.sub(item, 1, from - 1) .. string.sub(item, to - 1) or item)
end
return tonumber(ARGV[1])
"""
)

# Takes one message for a kombu channel, from the first non-empty list.
# KEYS: unacked, unacked_index, then the lists. ARGV: the score for unacked_index; then the queue of each list as JSON,
# prefixed with "-" if it is consumed without acks.
# Returns the queue and the message. kombu stores a message's tag in the message itself, as its last property.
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

# Takes a batch of messages from queues.
# KEYS: sessions, held, unacked, unacked_index, then the lists of each queue (the same number for each), then the lines
# to leave if there is a message.
# ARGV: session, prefix of its tags, number of the first tag, maximum number of messages, strict order (1) or weighted
# (0), the byte count at which to stop, priority first (1) or queue first (0); then for each queue: its weight, its
# credit, its maximum number of messages, and the suffix of its entries in unacked; then the number of lines, and the
# prefix of the wakeup channels.
# * Priority first: as in kombu, there is one round for each priority, and the order of the queues applies within a
#   round. Otherwise there is a single round, in which each queue supplies its own highest priority.
# * Strict order: drains the first queue, then the next. It stops after a queue that reaches its maximum: that queue may
#   have more, and messages from later queues would fill the slots ahead of them.
# * Weighted: smooth weighted round robin. For each message, every queue gains its weight as credit; the queue with the
#   most credit supplies the message and pays the sum of all weights. The caller carries the credits over from call to
#   call. A queue that is empty in the last round loses its credit.
# Returns the queue number and text of each message in delivery order, the queues' credits, any error about a queue's
# key, and the time (ms) if it has left the lines. RPOP is the first write, which allocates nothing.
TAKE = Script(
    _CLOCK
    + _LEAVE
    + _CHECK_SESSION
    + _HOLD
    + """
local capacity, strict, bytes = tonumber(ARGV[4]), ARGV[5] == '1', tonumber(ARGV[6])
local open, weight, credit, limit, list, last, problem = {}, {}, {}, {}, {}, {}, ''
local queues, last_list = (#ARGV - 9) / 4, #KEYS - ARGV[#ARGV - 1]
local steps = (last_list - 4) / queues
local begun, span = 0, ARGV[7] == '1' and 1 or steps
for queue = 1, queues do
  weight[queue], credit[queue] = tonumber(ARGV[queue * 4 + 4]), tonumber(ARGV[queue * 4 + 5])
  limit[queue] = tonumber(ARGV[queue * 4 + 6])
end
local function next_round()
  if begun == steps then return false end
  for queue = 1, queues do
    open[queue], list[queue] = queue, 5 + (queue - 1) * steps + begun
    last[queue] = list[queue] + span - 1
  end
  begun = begun + span
  return true
end
local function pop(queue)
  while list[queue] <= last[queue] and limit[queue] > 0 do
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
while capacity > 0 and bytes > 0 and (#open > 0 or next_round()) do
  local best = strict and 1 or richest()
  local queue = open[best]
  local message = pop(queue)
  if message then
    note(message, KEYS[list[queue]], queue - 1, ARGV[queue * 4 + 7])
    capacity, limit[queue], bytes = capacity - 1, limit[queue] - 1, bytes - #message
    pay(queue)
    if strict and limit[queue] == 0 then break end
    -- A lone message is usual when idle, and this saves an RPOP for each list. An error here would lose the message.
    if #tags == 1 and capacity > 0 and last_list < 1000 and redis.pcall('EXISTS', unpack(KEYS, 5, last_list)) == 0 then
      for each = 1, queues do credit[each] = 0 end
      break
    end
  else
    if begun == steps then credit[queue] = 0 end
    table.remove(open, best)
  end
end
if #tags == 0 then return {taken, credit, problem, 0} end
local refusal = hold()
if refusal then return refusal end
local left = last_list < #KEYS and pcall(leave, last_list + 1, ARGV[#ARGV]) -- an error must not lose the reply
return {taken, credit, problem, left and now or 0}
"""
)

# The next two are for a side queue of ``ordered``. Its head is lent for exactly as long as its tag is in unacked.
_IS_LENT = """
local function is_lent(unacked, heads, queue)
  local tag = redis.call('HGET', heads, queue)
  return tag and redis.call('HEXISTS', unacked, tag) == 1
end
"""

# KEYS: sessions, held, unacked, unacked_index, heads, the queue's list.
# ARGV: session, prefix of its tags, number of the tag, the suffix of the queue's entries in unacked, the queue.
# Takes the first message, unless the one before it is unsettled. Returns it like TAKE.
TAKE_HEAD = Script(
    _CLOCK
    + _CHECK_SESSION
    + _HOLD
    + _IS_LENT
    + """
if is_lent(KEYS[3], KEYS[5], ARGV[5]) then return {} end
redis.call('HDEL', KEYS[5], ARGV[5])
if redis.call('LLEN', KEYS[6]) == 0 then return {} end
redis.call('HSET', KEYS[5], ARGV[5], ARGV[2] .. ARGV[3])
note(redis.call('RPOP', KEYS[6]), KEYS[6], 0, ARGV[4])
return hold() or taken
"""
)

# KEYS: unacked, heads, the queue's list. ARGV: the queue. Returns 1 if it has no message, not even a lent one.
DISCARD_ORDERED = Script(
    _IS_LENT
    + """
if is_lent(KEYS[1], KEYS[2], ARGV[1]) or redis.call('EXISTS', KEYS[3]) == 1 then return 0 end
redis.call('HDEL', KEYS[2], ARGV[1])
return 1
"""
)

# Takes messages by their task names, from anywhere in a part of a queue: see broker/search.
# KEYS: sessions, held, unacked, unacked_index, the key that exists during a pause, then the lists of the queue.
# ARGV: session, prefix of its tags, number of the first tag, maximum number of messages, the byte count at which to
# stop, the suffix of the queue's entries in unacked, the most messages and the most bytes to read, the pause for each
# message read (ms), the default room, the number of messages to skip, the pause for each message that LREM walks past
# (ms), the most messages that all LSETs skip; then pairs of a task name and its room, which is -1 for a skippable name.
# Returns nothing during a pause. Otherwise it returns the messages like TAKE, and the other fields of SearchResult.
# Decoding a backlog would take ten times as long, so a pattern skips the names without room, and the rest is decoded.
# All reading comes before the first message leaves its list, so that no error can lose one.
# Redis tells a message's size only by returning it, so the chunks begin with one message, and grow while those fit.
# Only LREM removes from the middle of a list, and it walks there: 70 ms for a million messages. So the found messages
# are replaced with tombstones, and one LREM removes them all, from the nearer end. LSET gets there much faster, but
# not for free, so a search takes fewer messages in the middle of a long list.
SEARCH = Script(
    "if redis.call('EXISTS', KEYS[5]) == 1 then return end"
    + _CLOCK
    + _CHECK_SESSION
    + _HOLD
    + _NOOP_WRITE
    + """
local capacity, bytes, depth, readable = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[7]), tonumber(ARGV[8])
local room, is_given, found, read, has_more = {}, {}, {}, 0, false
local start, skippable, has_met_other = tonumber(ARGV[11]), 0, false
local largest, tombstone = 1, 'greenworker:deleted'
for number = 14, #ARGV, 2 do room[ARGV[number]], is_given[ARGV[number]] = tonumber(ARGV[number + 1]), true end
local function has_room(name) return not room[name] or room[name] > 0 end
local function name_of(item)
  local at = string.find(item, '"task":', 1, true)
  local name = at and string.match(item, '^ ?"([^"]*)', at + 7)
  if not name or not has_room(name) then return name or '' end
  local is_json, message = pcall(cjson.decode, item)
  name = is_json and type(message) == 'table' and type(message.headers) == 'table' and message.headers.task
  return type(name) == 'string' and name or ''
end
local function is_spent() return read >= depth or readable < largest end
for number = 6, #KEYS do
  local length = start > 0 and redis.call('LLEN', KEYS[number]) or 0
  local done, chunk = math.min(start, length), 1
  start = start - done
  local distance = math.min(done, length - done)
  if distance > 0 then capacity = math.min(capacity, math.ceil(ARGV[13] / distance)) end
  found[number] = {}
  while capacity > 0 and bytes > 0 and not is_spent() do
    local items = redis.call('LRANGE', KEYS[number], -done - chunk, -done - 1)
    for place = #items, 1, -1 do
      local item = items[place]
      local name = capacity > 0 and bytes > 0 and name_of(item)
      done = done + 1
      has_met_other = has_met_other or not name or room[name] ~= -1
      if not has_met_other then skippable = skippable + 1 end
      if name and has_room(name) then
        room[name] = (room[name] or tonumber(ARGV[10])) - 1
        capacity, bytes = capacity - 1, bytes - #item
        if room[name] == 0 and is_given[name] then capacity = 0 end
        has_more = has_more or capacity == 0 or bytes <= 0 or room[name] == 0
        table.insert(found[number], {item = item, place = done})
      end
      readable, largest = readable - #item, math.max(largest, #item)
    end
    read = read + #items
    if #items < chunk then break end
    chunk = math.min(4 * chunk, 100, depth - read, math.floor(readable / largest))
  end
end
local is_partial, walked = is_spent(), 0
for number = 6, #KEYS do
  local rows = found[number]
  if #rows > 0 then
    redis.call('LREM', KEYS[5], 1, '') -- fails now if it is forbidden, and not with tombstones in the list
    local length = redis.call('LLEN', KEYS[number])
    local from_front, from_back = rows[#rows].place, length - rows[1].place
    rows.direction = from_back < from_front and 1 or -1
    rows.origin = from_back < from_front and length or 0 -- Redis 6 walks from the end that an index's sign names
    walked = walked + math.min(from_front, from_back)
  end
end
local pause = math.floor(walked * ARGV[12])
if not has_more then pause = pause + math.ceil((is_partial and depth or read) * ARGV[9]) end
if pause > 0 then redis.call('SET', KEYS[5], '', 'PX', pause) end
for number = 6, #KEYS do
  local list, rows, before = KEYS[number], found[number], #tags
  for _, row in ipairs(rows) do
    local reply = redis.pcall('LSET', list, rows.origin - row.place, tombstone)
    if reply.err and #tags == 0 then return reply end
    if reply.ok then note(row.item, list, 0, ARGV[6]) end
  end
  if #tags > before then redis.call('LREM', list, rows.direction * (#tags - before), tombstone) end
end
return #tags > 0 and hold() or {taken, has_more and 1 or 0, is_partial and 1 or 0, read, skippable}
"""
)

# Takes the message that a blocking pop has just moved, if any, and wakes the consumer with the tag. A session that has
# ended gets none.
# KEYS: sessions, held, unacked, unacked_index, popped, the list that the message has come from.
# ARGV: session, prefix of its tags, number of the tag, the suffix of the queue's entries in unacked, wakeup channel.
# Returns the message like TAKE.
ADOPT = Script(
    _CLOCK
    + _HOLD
    + """
redis.pcall('PUBLISH', ARGV[5], ARGV[2] .. ARGV[3])
local is_alive = redis.call('ZSCORE', KEYS[1], ARGV[1])
local message = redis.call('RPOP', KEYS[5])
if not message then return {} end
if not is_alive then
  redis.call('RPUSH', KEYS[6], message)
  return {}
end
note(message, KEYS[6], 0, ARGV[4])
return hold() or taken
"""
)

# KEYS: popped, the list that its messages have come from. Returns them to the front of that list.
RETURN_POPPED = Script(
    _USABLE
    + """
while redis.call('EXISTS', KEYS[1]) == 1 and usable(KEYS[2]) do
  redis.call('RPUSH', KEYS[2], redis.call('LPOP', KEYS[1]))
end
"""
)

# KEYS: lines. ARGV: session, TTL of the lines (ms).
# Adds the session at the end of each line that it is not in. Returns the number of sessions ahead of it in each.
JOIN = Script("""
local ranks = {}
for number, line in ipairs(KEYS) do
  ranks[number] = redis.call('ZRANK', line, ARGV[1])
  if not ranks[number] then
    local time = redis.call('TIME')
    redis.call('ZREM', line, '')
    redis.call('ZADD', line, time[1] + time[2] / 1000000, ARGV[1])
    ranks[number] = redis.call('ZCARD', line) - 1
  end
  if ranks[number] == 0 then redis.call('PEXPIRE', line, ARGV[2]) end
end
return ranks
""")

# KEYS: lines. ARGV: session, prefix of the wakeup channels.
LEAVE = Script(_LEAVE + "leave(1, ARGV[2])")

# KEYS: unacked, unacked_index, held. ARGV: tags. Deletes their messages and returns how many existed.
ACK = Script("""
redis.call('ZREM', KEYS[2], unpack(ARGV))
redis.call('ZREM', KEYS[3], unpack(ARGV))
return redis.call('HDEL', KEYS[1], unpack(ARGV))
""")

# KEYS: sessions, unacked, unacked_index, sweeper.
# ARGV: prefix of held keys, maximum number of messages, visibility timeout (s), TTL of the sweeper lock (ms), prefix of
# greenworker's tags.
# Finds messages whose consumer is dead and, if there are any, keeps the lock until RESTORE. Returns the dead session
# ('' for Celery's messages), the tags, and their entries in unacked. Returns nothing if another consumer has the lock.
FIND_ORPHANS = Script(
    _CLOCK
    + _NOOP_WRITE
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

# KEYS: sessions, unacked, unacked_index, sweeper, held, then the target lists of each message in turn.
# ARGV: "own", "dead" or "stale"; the session; visibility timeout (s); retry delay for a dead session (ms); then for
# each message: its tag, its text, and its number of lists.
# Requeues messages at the head of their lists. "own": those of the caller's session. "dead": those of the given
# session, if its lease is still expired. "stale": Celery's, if they are still past their visibility timeout.
# Returns the number requeued, and any target key that is not a list; its messages stay in unacked. A dead session that
# has only such messages is postponed, so that it does not starve the others.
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
    if may and not usable(KEYS[key]) then may, problem = false, KEYS[key] .. ' is not a list' end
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

# KEYS: published, parked, unacked, unacked_index, then the target lists of each series in turn. A series is consecutive
# messages that differ only in their texts.
# ARGV: TTL of published (s); whether it only parks deliveries (1); then for each series: held key and tag of the
# delivery that it replaces ('': none); how long to park it (ms, -1: put it first); TTL of its lists (ms, 0: none); its
# numbers of lists and of messages; and for each message its text, or else '+' and any JSON to insert into the headers
# of the replaced delivery's text.
# Publishes all messages and returns one digit for each: 1, or 0 if it was skipped because the delivery it replaces is
# no longer ours. Idempotent: the result is stored in published, and a repeated call only returns it. Publishes nothing
# if any target key is not a list.
PUBLISH = Script(
    _CLOCK
    + _USABLE
    + """
local before = redis.call('GET', KEYS[1])
if before then return before end
for list = 5, #KEYS do
  if KEYS[list] ~= KEYS[list - 1] and not usable(KEYS[list]) then
    return redis.error_reply('WRONGTYPE ' .. KEYS[list] .. ' is not a list')
  end
end
if ARGV[2] == '1' then redis.call('DEL', KEYS[1]) end
redis.call('SET', KEYS[1], '', 'EX', ARGV[1])
local result, list = '', 5
local function put(key, message, delay, expires)
  if delay > 0 then return redis.call('ZADD', KEYS[2], now + delay, key .. '\\0' .. message) end
  redis.call(delay == -1 and 'RPUSH' or 'LPUSH', key, message)
  if expires > 0 then redis.call('PEXPIRE', key, expires) end
end
local function publish(message, held, tag, lists, delay, expires)
  if string.sub(message, 1, 1) == '+' then
    local header = string.sub(message, 2)
    message = string.match(redis.call('HGET', KEYS[3], tag) or '', '^%[(.*), "", "')
    local at = message and not string.find(message, header, 1, true) and string.match(message, '"headers": ?{()"')
    if at then message = string.sub(message, 1, at - 1) .. header .. string.sub(message, at) end
  end
  local ours = tag == '' or redis.call('HDEL', KEYS[3], tag) == 1
  if ours and tag ~= '' then
    redis.call('ZREM', KEYS[4], tag)
    redis.call('ZREM', held, tag)
  end
  for key = list, list + lists - 1 do
    if ours then put(KEYS[key], message, delay, expires) end
  end
  result = result .. (ours and '1' or '0')
end
local index = 3
while index <= #ARGV do
  local delay, expires = tonumber(ARGV[index + 2]), tonumber(ARGV[index + 3])
  local lists, last = tonumber(ARGV[index + 4]), index + 5 + tonumber(ARGV[index + 5])
  for text = index + 6, last do publish(ARGV[text], ARGV[index], ARGV[index + 1], lists, delay, expires) end
  list, index = list + lists, last + 1
end
redis.call('SET', KEYS[1], result, 'EX', ARGV[1])
return result
"""
)

# KEYS: two lists. ARGV: a message in the first list, and the message to push onto the second list instead.
# Returns 0 and does nothing if the message is no longer in the first list.
MOVE = Script(
    _USABLE
    + """
if not usable(KEYS[2]) then return redis.error_reply('WRONGTYPE ' .. KEYS[2] .. ' is not a list') end
if redis.call('LREM', KEYS[1], -1, ARGV[1]) == 0 then return 0 end
redis.call('LPUSH', KEYS[2], ARGV[2])
return 1
"""
)

# KEYS: parked. ARGV: maximum number of messages, retry delay (ms), and optionally the time that counts as now (ms).
# Moves parked messages that are due to their lists. Returns their number, and any target key that is not a list; its
# messages stay parked and are retried later.
PROMOTE = Script(
    _CLOCK
    + _USABLE
    + """
local moved, problem = 0, ''
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', ARGV[3] or now, 'LIMIT', 0, ARGV[1])) do
  local cut = string.find(member, '\\0', 1, true)
  local list = string.sub(member, 1, cut - 1)
  if usable(list) then
    redis.call('ZREM', KEYS[1], member)
    redis.call('LPUSH', list, string.sub(member, cut + 1))
    moved = moved + 1
  else
    redis.call('ZADD', KEYS[1], now + ARGV[2], member)
    problem = list .. ' is not a list'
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
