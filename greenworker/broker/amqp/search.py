"""Finds out whether the message of a unique task still waits in a queue of RabbitMQ.

To look at messages is to take them for a moment (peek.py). So these are the rules this file keeps:

* A search ends at the first message that tells. Later calls only look at the first message of the queue: if it is one
  that the search has seen, and none are missing behind it, nothing was deleted.
* Senders take turns at a queue. Else one would miss what another has in its hands.
* Where consumers want the messages, a process spends only a small share of its time on searches, unless the queue has
  shrunk as after a purge.
* In doubt the task counts as waiting.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Protocol, TypeVar

from amqp.exceptions import ChannelError

from greenworker.broker.amqp.peek import Peeker, Shown, Waiting
from greenworker.broker.publisher import CLOCKS_DIFFER, LATE, SEARCH_TIMEOUT, Doubts, Sought, Turn
from greenworker.limits.store import ON_ITS_WAY

logger = logging.getLogger(__name__)

FEW = 100  # messages that are all looked at, whatever their times say
MOST_WANTED = 1_000  # messages of a queue that has consumers, which go without them for a third of a second
MOST = 10_000  # of one that has none; that takes as long
MOST_BYTES = 64 * 2**20
TURN_TIMEOUT = 3.0  # seconds that a caller waits for those of its process, and again for other processes
TRUSTED = 100  # times as long as a search took: a worker may have come and gone since, and put back the first message
JUST_SEEN = 0.1  # seconds in which a caller does not wait for other processes, but goes by the last look
STILL_KNOWN = 5.0  # seconds in which the last look will do for who has waited in vain
SHARE = 0.02  # of its time
MOST_SAVED = 0.5  # seconds of searching that a process may save up
LONGEST_PAUSE = 2.0  # seconds without a search, however long the last one took

Answer = TypeVar("Answer")


class Ask(Protocol):
    def __call__(self, queue: str, question: Callable[[Peeker], Answer], /) -> Answer:
        """Put a question about ``queue`` over one of the connections. Raises BrokerError."""


@dataclass(slots=True)
class Sight:
    """What a search has seen of a queue, as of the last look at it. Nobody changes one that others can see."""

    places: dict[str, int] = field(default_factory=dict)  # of tasks, counted from the first message of the search
    first: int = 0  # the place of the message that is the first by now
    end: int = 0  # the place after the last message
    gone_before: float = -math.inf  # Unix time; what was sent earlier and has no place is gone
    waits_after: float = math.inf  # the same; what was sent later is behind those that were seen
    searched_at: float = 0.0  # the same
    seen_at: float = -math.inf  # monotonic: when the last look began
    trusted_until: float = -math.inf  # monotonic

    def has(self, sought: Sought) -> bool | None:
        """None if it does not tell."""
        place = self.places.get(sought.task_id)
        if place is not None:
            return place >= self.first
        if sought.sent_at < self.gone_before:
            return False
        return True if sought.sent_at > self.waits_after else None

    def renewed(self, head: Shown, now: float, *, is_in_order: bool) -> Sight | None:
        """What still holds, now that ``head`` is the first message; None if something may have been deleted."""
        first = self.places.get(head.task_id, -1)
        end = first + 1 + head.behind
        if first < self.first or end < self.end or now > self.trusted_until:
            return None
        sight = replace(self, first=first, end=end, seen_at=now)
        if end > self.end:
            sight.gone_before = min(self.gone_before, self.searched_at - LATE)
            if is_in_order:
                sight.waits_after = min(self.waits_after, self.searched_at + ON_ITS_WAY)
        return sight

    def heed_time(self, message: Shown) -> None:
        """For a queue that keeps the order in which messages came."""
        if message.timestamp is not None:
            self.gone_before = max(self.gone_before, message.timestamp - CLOCKS_DIFFER)
            if message.is_fresh:  # a timestamp has whole seconds
                self.waits_after = min(self.waits_after, message.timestamp + 1 + CLOCKS_DIFFER)


class Searches:
    """Of one publisher. Any greenlet or thread may call it. Sights and the time spent are written under the lock."""

    def __init__(self, ask: Ask) -> None:
        self._ask = ask
        self._lock = threading.Lock()
        self._sights: dict[str, Sight] = {}  # by queue
        self._refused: set[str] = set()  # queues; RabbitMQ logs an error each time
        self._spent_until = -math.inf  # monotonic: when the searches so far will be paid for
        self._last_count = "", -math.inf, False  # a queue, when it was counted (monotonic), whether it had messages
        self._doubts = Doubts()

    def may_wait(self, sought: Sought, turn: Turn) -> bool:
        """See broker/publisher.Peek."""
        queue = sought.queue
        if queue.type != "classic" or not queue.declare or queue.private or queue.name in self._refused:
            return self._has_any(sought)
        if not self._lock.acquire(timeout=TURN_TIMEOUT):
            return self._without_turn(sought)
        try:
            last = self._sights.get(queue.name, Sight())
            known = last.has(sought)
            if known is not None and last.seen_at >= sought.asked_at:  # another caller has looked meanwhile
                return known
            will_do = bool(known) and last.seen_at >= sought.asked_at - JUST_SEEN
            with turn(0.0 if will_do else TURN_TIMEOUT) as is_ours:
                if is_ours:
                    return self._ask(queue.name, partial(self._look, sought, last))
            return will_do or self._without_turn(sought)
        finally:
            self._lock.release()

    def _has_any(self, sought: Sought) -> bool:
        queue, counted_at, has_any = self._last_count
        if queue != sought.queue.name or counted_at < sought.asked_at:
            queue, counted_at = sought.queue.name, time.monotonic()
            has_any = self._ask(queue, lambda peeker: peeker.waiting(queue).messages > 0)
            self._last_count = queue, counted_at, has_any
        return has_any

    def _without_turn(self, sought: Sought) -> bool:
        queue = sought.queue.name
        last = self._sights.get(queue, Sight())
        known = last.has(sought) if last.seen_at > sought.asked_at - STILL_KNOWN else None
        if known is not None and (known or sought.sent_at < last.searched_at - ON_ITS_WAY):
            return known
        self._doubts.tell(queue, f"other senders have looked into it for {TURN_TIMEOUT:g} s")
        return self._has_any(sought)

    def _look(self, sought: Sought, last: Sight, peeker: Peeker) -> bool:
        queue, sight = sought.queue, Sight(searched_at=time.time(), seen_at=time.monotonic())
        waiting = peeker.waiting(queue.name)
        if not waiting.messages:
            sight.gone_before = sight.searched_at
        elif self._must_rest(sought, last, waiting):
            return True
        else:
            may_consume = not (waiting.consumers or queue.auto_delete)  # the last consumer would take that with it
            try:
                with peeker.showing(queue, may_consume=may_consume) as messages:
                    sight = self._seen(sought, last, sight, messages, MOST if may_consume else MOST_WANTED)
            except ChannelError as exc:
                logger.info("Queue %s cannot be searched for unique tasks that others delete: %s", queue.name, exc)
                self._refused.add(queue.name)
                return True
        if sight.has(sought) is False:
            self._spent_until = -math.inf  # all the time again, for the others that were deleted
        kept = {name: each for name, each in self._sights.items() if each.trusted_until + STILL_KNOWN > sight.seen_at}
        self._sights = {**kept, queue.name: sight}
        return sight.has(sought) is not False

    def _must_rest(self, sought: Sought, last: Sight, waiting: Waiting) -> bool:
        """Where the first message changes, one search would follow the other in a flood of equal calls."""
        changes = waiting.consumers > 0 or sought.queue.max_priority is not None
        is_as_before = 0 < last.end - last.first < 2 * waiting.messages and last.has(sought) is not False
        return changes and is_as_before and self._spent_until > time.monotonic()

    def _seen(self, sought: Sought, last: Sight, new: Sight, messages: Iterator[Shown], most: int) -> Sight:
        """The ``last`` sight if it still holds and tells, else the ``new`` one, after a search."""
        at_least = 0
        if (head := next(messages, None)) is not None:
            renewed = last.renewed(head, new.seen_at, is_in_order=sought.queue.max_priority is None)
            if renewed is not None and renewed.has(sought) is not None:
                return renewed
            if renewed is not None:  # else calls for one task after the other would each search a step further
                at_least = 2 * len(last.places)
            new.end, messages = head.behind + 1, chain([head], messages)
        doubt = _search(sought, new, messages, at_least, most)
        if new.has(sought) is None:
            self._doubts.tell(sought.queue.name, doubt)
            new.waits_after = -math.inf
        now = time.monotonic()
        took, paid_until = now - new.seen_at, max(self._spent_until, new.seen_at - MOST_SAVED / SHARE)
        self._spent_until = min(paid_until + took / SHARE, now + LONGEST_PAUSE)
        new.trusted_until = now + TRUSTED * took
        return new


def _search(sought: Sought, sight: Sight, messages: Iterator[Shown], at_least: int, most: int) -> str:
    """Enter messages into ``sight`` until it tells, and has ``at_least`` so many. Returns why it has given up."""
    heeds_time = sight.end >= FEW and sought.queue.max_priority is None
    is_too_long, size = sight.end > most, 0
    for place, message in enumerate(messages):
        sight.places.setdefault(message.task_id, place)
        if heeds_time:
            sight.heed_time(message)
        if place >= at_least and sight.has(sought) is not None:
            return ""
        # Of a queue that is too long, only the times can tell, and only behind the messages that were put back.
        if place >= most or (is_too_long and (message.is_fresh or place >= FEW or not heeds_time)):
            return f"it has more than {most:,} messages, and the time of the first does not tell"
        size += message.size
        if size > MOST_BYTES or time.monotonic() > sight.seen_at + SEARCH_TIMEOUT:
            return f"to search it takes more than {MOST_BYTES >> 20} MiB or {SEARCH_TIMEOUT:g} s"
    sight.gone_before = max(sight.gone_before, sight.searched_at)
    return ""
