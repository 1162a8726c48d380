"""A consumer's session, which has the lease on its messages: makes the calls to Redis, and reads the replies.

There is one lease for the whole session, by Redis' clock. Celery's workers do not know of it: they restore messages
whose time in ``unacked_index`` is older than their visibility timeout. So these times are renewed, too, every third of
the shorter of both timeouts.

While a task blocks the green loop, a native thread renews the lease, but not the times in ``unacked_index``, and not
for ever: when a process hangs, the others must be able to take over its messages. If it then goes on, its session is
over, and the tasks of its messages may run twice. The solo pool's tasks always run in the loop's thread, so there a
thread renews both for as long as they take.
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
    KOMBUS,
    PARKED,
    SESSIONS,
    TAG_PREFIX,
    UNACKED,
    UNACKED_INDEX,
    Layout,
    held_key,
    queue_keys,
    tag_of,
)
from greenworker.broker.redis.message import entry_end
from greenworker.broker.redis.scripts import ACK, BEGIN, END, PROMOTE, RENEW, TAKE, TOUCH, ScriptCall

TOUCH_CHUNK = 1_000  # held messages renewed in one script
PROMOTE_CHUNK = 100
PROMOTE_RETRY_DELAY = 60.0  # seconds until a message is tried again whose queue's key is not a list


@record
class Wanted:
    """A queue to take up to ``most`` messages from. For ``weight`` and ``credit`` see scripts.TAKE."""

    queue: str
    most: int
    weight: int = 1
    credit: int = 0


@record
class Taken:
    """A message that was taken. ``fetched_from`` is set if it was not on ``queue`` itself but on a side queue of it."""

    tag: str
    queue: str
    raw: bytes
    fetched_from: str = ""


@record
class Take:
    """A call of scripts.TAKE, and what is needed to read its reply.

    ``room``: how many messages it may take at most. ``room_bytes``: with so many bytes it takes no further one.
    """

    call: ScriptCall
    session: str
    first_number: int
    wanted: Sequence[Wanted]
    room: int
    room_bytes: int

    def filled(self, taken: Sequence[Taken]) -> bool:
        """Whether ``taken`` is as many messages as was allowed, in all or from one queue: then there may be more."""
        counts = Counter(each.queue for each in taken)
        return len(taken) == self.room or any(counts[each.queue] == each.most for each in self.wanted)

    def read(self, reply: Any) -> TakeResult:
        """Decode the reply to ``call``."""
        rows, credits, problem = reply
        taken = [
            Taken(tag_of(self.session, self.first_number + index // 2), self.wanted[rows[index]].queue, rows[index + 1])
            for index in range(0, len(rows), 2)
        ]
        by_queue = {each.queue: credit for each, credit in zip(self.wanted, credits, strict=True)}
        return TakeResult(taken, by_queue, problem)


@record
class TakeResult:
    """Messages in the order of delivery, the queues' new credits, and what is wrong with a queue's key, if anything."""

    taken: Sequence[Taken]
    credits: Mapping[str, int]
    problem: bytes


@record
class News:
    """The reply to a renewal of the lease (scripts.RENEW).

    ``alive``: the session still exists. ``parked_due``: seconds until a parked message is due, None: none is parked.
    """

    alive: bool
    dead_sessions: bool
    stale_messages: bool
    parked_due: float | None

    @classmethod
    def of(cls, reply: Sequence[int]) -> News:
        alive, dead, stale, due = reply
        return cls(bool(alive), bool(dead), bool(stale), None if due < 0 else due / 1000)


class Session:
    """Used by the consumer's loop alone, except for ``renew`` and ``touch``, which native threads call, too."""

    def __init__(self, lease_timeout: float, visibility_timeout: float, layout: Layout = KOMBUS) -> None:
        self.layout = layout
        self.id = uuid4().hex
        self.held = held_key(self.id)
        self.lease_timeout = lease_timeout
        self.visibility_timeout = visibility_timeout
        self._number = 0  # the number of the next tag
        self._touch_at = time.monotonic() + self.touch_interval

    @property
    def touch_interval(self) -> float:
        """Seconds between two renewals of the held messages' times in ``unacked_index``."""
        return min(self.lease_timeout, self.visibility_timeout) / 3

    def begin(self) -> ScriptCall:
        return BEGIN([SESSIONS], self.id, self._lease_ms)

    def end(self, other: str = "") -> ScriptCall:
        """The call that ends this session, or the ``other`` one."""
        return END([SESSIONS, held_key(other or self.id)], other or self.id)

    def renew(self) -> ScriptCall:
        """The call that renews the lease. ``News.of`` decodes its reply."""
        return RENEW([SESSIONS, UNACKED_INDEX, PARKED], self.id, self._lease_ms, int(self.visibility_timeout))

    def touch(self, held: int) -> list[ScriptCall]:
        """The calls that renew the times of all ``held`` messages in ``unacked_index``; ``held`` is their number."""
        return [
            TOUCH([UNACKED_INDEX, self.held], first, first + TOUCH_CHUNK - 1) for first in range(0, held, TOUCH_CHUNK)
        ]

    def touch_if_due(self, held: int) -> list[ScriptCall]:
        """As ``touch``, but no calls if it is too early."""
        if time.monotonic() < self._touch_at:
            return []
        self._touch_at = time.monotonic() + self.touch_interval
        return self.touch(held)

    def take(self, wanted: Sequence[Wanted], room: int, *, strict: bool, room_bytes: int = sys.maxsize) -> Take:
        """The call that takes up to ``room`` messages from the ``wanted`` queues, and none after ``room_bytes``."""
        first, self._number = self._number, self._number + room
        lists = [key for each in wanted for key in queue_keys(each.queue, self.layout)]
        queues = [
            argument for each in wanted for argument in (each.weight, each.credit, each.most, entry_end(each.queue))
        ]
        call = TAKE(
            [SESSIONS, self.held, UNACKED, UNACKED_INDEX, *lists],
            self.id,
            f"{TAG_PREFIX}{self.id}:",
            first,
            room,
            int(strict),
            room_bytes,
            *queues,
        )
        return Take(call, self.id, first, wanted, room, room_bytes)

    def ack(self, tags: Sequence[str]) -> ScriptCall:
        """The call that acks ``tags``. Its reply is how many of them this session still held."""
        return ACK([UNACKED, UNACKED_INDEX, self.held], *tags)

    @property
    def _lease_ms(self) -> int:
        return int(self.lease_timeout * 1000)


def promote() -> ScriptCall:
    """The call that moves parked messages that are due to their lists."""
    return PROMOTE([PARKED], PROMOTE_CHUNK, int(PROMOTE_RETRY_DELAY * 1000))
