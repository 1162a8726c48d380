"""A consumer's session, which holds the lease on its messages. It builds the script calls and parses their replies.

One lease, timed by Redis' clock, covers the whole session. Celery workers know nothing of it: they restore any message
whose timestamp in ``unacked_index`` is older than their visibility timeout. So those timestamps are refreshed too, at a
third of the shorter of the two timeouts.

While a task blocks the event loop, a native thread renews the lease, but not the timestamps, and not indefinitely:
other workers must be able to take over the messages of a hung process. If that process then recovers, its session has
expired and its tasks may run twice. The solo pool always runs tasks in the loop's thread, so there a thread renews both
for as long as the task takes.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any
from uuid import uuid4

from greenworker.base.records import record
from greenworker.broker.redis.keys import (
    DEFAULT_LAYOUT,
    HEADS,
    PARKED,
    SESSIONS,
    TAG_PREFIX,
    UNACKED,
    UNACKED_INDEX,
    WAKEUP_PREFIX,
    Layout,
    held_key,
    line_key,
    popped_key,
    queue_key,
    queue_keys,
    searched_key,
    tag_of,
)
from greenworker.broker.redis.message import entry_end
from greenworker.broker.redis.scripts import (
    ACK,
    ADOPT,
    BEGIN,
    DISCARD_ORDERED,
    END,
    JOIN,
    LEAVE,
    PROMOTE,
    RENEW,
    SEARCH,
    TAKE,
    TAKE_HEAD,
    TOUCH,
    ScriptCall,
)
from greenworker.broker.search import DEPTH, PAUSE_PER_MESSAGE, Search

# Redis serves no other client while a script runs, so these scripts do their work in chunks.
TOUCH_CHUNK = 1_000  # timestamps that one call refreshes
PROMOTE_CHUNK = 100  # parked messages that one call moves to their lists
SEARCH_BYTES = 8 * 1024 * 1024  # of the messages that one search reads
SEARCH_SKIPS = 4_000_000  # the messages that one search takes, times their distance from the nearer end; about 8 ms
PAUSE_PER_WALKED = 0.5e-6  # seconds for each message of that distance, which keeps Redis free for most of the time

LINE_TTL = 3_600.0  # seconds; removes the line of a queue whose consumers were all killed
PROMOTE_RETRY_DELAY = 60.0  # seconds until a message is retried whose target key is not a list


@record
class QueueQuota:
    """A request for up to ``limit`` messages from one queue. See scripts.TAKE for ``weight`` and ``credit``."""

    queue: str
    limit: int
    weight: int = 1
    credit: int = 0


@record
class TakenMessage:
    """A message taken from Redis. ``fetched_from`` is set if it came from a side queue of ``queue``."""

    tag: str
    queue: str
    raw: bytes
    fetched_from: str = ""

    @property
    def size(self) -> int:
        return len(self.raw)


@record
class TakeCall:
    """A call of a script that takes messages, with the context needed to parse its reply.

    The call takes at most ``capacity`` messages, and stops once it has ``capacity_bytes``.
    """

    call: ScriptCall
    session: str
    first_number: int
    wanted: Sequence[QueueQuota]
    capacity: int
    capacity_bytes: int

    def filled(self, taken: Sequence[TakenMessage]) -> bool:
        """Return whether ``taken`` reached the overall limit or that of one queue, so that there may be more."""
        counts = Counter(each.queue for each in taken)
        if len(taken) == self.capacity:
            return True
        return any(counts[each.queue] == each.limit for each in self.wanted)

    def read(self, reply: Any) -> TakeResult:
        """Parse the reply to scripts.TAKE."""
        rows, credits, problem, left_at = reply
        by_queue = {each.queue: credit for each, credit in zip(self.wanted, credits, strict=True)}
        return TakeResult(self.messages(rows), by_queue, problem, left_at / 1000)

    def messages(self, rows: Sequence[Any]) -> list[TakenMessage]:
        """Parse the first part of the reply, in which each message takes two rows: its queue's index, and its bytes."""
        taken = []
        for index in range(0, len(rows), 2):
            tag = tag_of(self.session, self.first_number + index // 2)
            queue = self.wanted[rows[index]].queue
            taken.append(TakenMessage(tag, queue, rows[index + 1]))
        return taken


@record
class TakeResult:
    """The messages in delivery order, the queues' new credits, and any error about a queue's key.

    ``left_at``: when the session left the lines, in seconds by Redis' clock, or 0 if it did not.
    """

    taken: Sequence[TakenMessage]
    credits: Mapping[str, int]
    problem: bytes
    left_at: float = 0.0


@record
class LeaseStatus:
    """The reply to a lease renewal (scripts.RENEW).

    ``alive``: the session still exists. ``parked_due``: seconds until the next parked message is due, or None.
    """

    alive: bool
    dead_sessions: bool
    stale_messages: bool
    parked_due: float | None

    @classmethod
    def of(cls, reply: Sequence[int]) -> LeaseStatus:
        alive, dead, stale, due = reply
        parked_due = None if due < 0 else due / 1000
        return cls(bool(alive), bool(dead), bool(stale), parked_due)


class RedisSession:
    """Builds a session's script calls. Only the loop uses it, but native threads also call ``renew`` and ``touch``."""

    def __init__(self, lease_timeout: float, visibility_timeout: float, layout: Layout = DEFAULT_LAYOUT) -> None:
        self.layout = layout
        self.id = uuid4().hex
        self.held = held_key(self.id)
        self.channel = layout.prefix + WAKEUP_PREFIX + self.id
        self.lease_timeout = lease_timeout
        self.visibility_timeout = visibility_timeout
        self._number = 0  # the number of the next tag
        self._touch_at = time.monotonic() + self.touch_interval

    @property
    def touch_interval(self) -> float:
        """Seconds between refreshes of the held messages' timestamps in ``unacked_index``."""
        return min(self.lease_timeout, self.visibility_timeout) / 3

    def begin(self) -> ScriptCall:
        return BEGIN([SESSIONS], self.id, self._lease_ms)

    def end(self, other: str = "") -> ScriptCall:
        """Return the call that ends this session, or the ``other`` one."""
        session = other or self.id
        return END([SESSIONS, held_key(session)], session)

    def renew(self) -> ScriptCall:
        """Return the call that renews the lease. ``LeaseStatus.of`` parses its reply."""
        return RENEW([SESSIONS, UNACKED_INDEX, PARKED], self.id, self._lease_ms, int(self.visibility_timeout))

    def touch(self, held: int) -> list[ScriptCall]:
        """Return the calls that refresh the timestamps in ``unacked_index`` of the session's ``held`` messages."""
        return [
            TOUCH([UNACKED_INDEX, self.held], first, first + TOUCH_CHUNK - 1) for first in range(0, held, TOUCH_CHUNK)
        ]

    def touch_if_due(self, held: int) -> list[ScriptCall]:
        """Like ``touch``, but return no calls until a refresh is due."""
        if time.monotonic() < self._touch_at:
            return []
        self._touch_at = time.monotonic() + self.touch_interval
        return self.touch(held)

    def take(
        self,
        wanted: Sequence[QueueQuota],
        capacity: int,
        *,
        strict: bool,
        by_priority: bool = False,
        capacity_bytes: int = sys.maxsize,
        lines: Sequence[str] = (),
    ) -> TakeCall:
        """Return the call that takes up to ``capacity`` messages from ``wanted``, stopping at ``capacity_bytes``.

        If it finds one, it also leaves the lines of the queues in ``lines``.
        """
        first = self._number
        self._number += capacity
        lists = [key for each in wanted for key in queue_keys(each.queue, self.layout)]
        queues: list[Any] = []
        for each in wanted:
            queues += (each.weight, each.credit, each.limit, entry_end(each.queue))
        call = TAKE(
            [SESSIONS, self.held, UNACKED, UNACKED_INDEX, *lists, *map(line_key, lines)],
            self.id,
            f"{TAG_PREFIX}{self.id}:",
            first,
            capacity,
            int(strict),
            capacity_bytes,
            int(by_priority),
            *queues,
            len(lines),
            self.layout.prefix + WAKEUP_PREFIX,
        )
        return TakeCall(call, self.id, first, wanted, capacity, capacity_bytes)

    def take_head(self, queue: str) -> TakeCall:
        """Return the call of scripts.TAKE_HEAD."""
        first = self._number
        self._number += 1
        keys = [SESSIONS, self.held, UNACKED, UNACKED_INDEX, HEADS, queue_key(queue, 0, self.layout)]
        call = TAKE_HEAD(keys, self.id, f"{TAG_PREFIX}{self.id}:", first, entry_end(queue), queue)
        return TakeCall(call, self.id, first, [QueueQuota(queue, 1)], 1, sys.maxsize)

    def discard_ordered(self, queue: str) -> ScriptCall:
        """Return the call of scripts.DISCARD_ORDERED."""
        return DISCARD_ORDERED([UNACKED, HEADS, queue_key(queue, 0, self.layout)], queue)

    def search(self, search: Search, capacity_bytes: int) -> TakeCall:
        """Return the call of scripts.SEARCH, which stops taking messages at ``capacity_bytes``."""
        first = self._number
        self._number += search.limit
        queue = search.queue
        pause_key = searched_key(queue, search.passed)
        rooms: list[Any] = []
        for task, room in search.rooms.items():
            rooms += (task.encode(errors="replace"), -1 if task in search.skippable else room)
        call = SEARCH(
            [SESSIONS, self.held, UNACKED, UNACKED_INDEX, pause_key, *queue_keys(queue, self.layout)],
            self.id,
            f"{TAG_PREFIX}{self.id}:",
            first,
            search.limit,
            capacity_bytes,
            entry_end(queue),
            DEPTH,
            SEARCH_BYTES,
            PAUSE_PER_MESSAGE * 1000,
            search.default_room,
            search.start,
            PAUSE_PER_WALKED * 1000,
            SEARCH_SKIPS,
            *rooms,
        )
        return TakeCall(call, self.id, first, [QueueQuota(queue, search.limit)], search.limit, capacity_bytes)

    def adopt(self, queue: str) -> TakeCall:
        """Return the call of scripts.ADOPT, which follows a blocking pop from ``queue``."""
        first = self._number
        self._number += 1
        keys = [SESSIONS, self.held, UNACKED, UNACKED_INDEX, popped_key(queue), queue]
        call = ADOPT(keys, self.id, f"{TAG_PREFIX}{self.id}:", first, entry_end(queue), self.channel)
        return TakeCall(call, self.id, first, [QueueQuota(queue, 1)], 1, sys.maxsize)

    def join(self, queues: Sequence[str]) -> ScriptCall:
        """Return the call that joins the lines of ``queues``. Its reply is the number of sessions ahead in each."""
        return JOIN([line_key(queue) for queue in queues], self.id, int(LINE_TTL * 1000))

    def leave(self, queues: Sequence[str]) -> ScriptCall:
        """Return the call that leaves the lines of ``queues``."""
        return LEAVE([line_key(queue) for queue in queues], self.id, self.layout.prefix + WAKEUP_PREFIX)

    def ack(self, tags: Sequence[str]) -> ScriptCall:
        """Return the call that acks ``tags``. Its reply is the number of them that this session still held."""
        return ACK([UNACKED, UNACKED_INDEX, self.held], *tags)

    @property
    def _lease_ms(self) -> int:
        return int(self.lease_timeout * 1000)


def promote() -> ScriptCall:
    """Return the call that moves due parked messages to their lists."""
    return PROMOTE([PARKED], PROMOTE_CHUNK, int(PROMOTE_RETRY_DELAY * 1000))
