"""Asks queues whether the message of a unique task still waits there.

The rules this file keeps:

* A process spends only a small share of its time on close looks (``Publisher.peek``) that find the task. In a flood of
  equal calls, most of them make do with a glance (``Publisher.may_wait``).
* On RabbitMQ, to look at messages is to take them for a moment. So senders take turns at a queue there, by a place in
  the limits store. Else one would miss what another has in its hands. Who waits too long for a turn makes do with a
  glance, too: a task that is sent twice is better than one that is never sent.
* A look that misses its task speaks for other callers as well, since their tasks were probably deleted with it.
"""

from __future__ import annotations

import math
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import field
from typing import Protocol

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import PEEK_TIMEOUT, Miss, Peek, Publisher
from greenworker.limits.store import NEVER, ON_ITS_WAY, Claim, LimitStore
from greenworker.records import record

TURN_TIMEOUT = 1.0  # seconds that a caller waits for those of its process, and again for other processes
TURN_INTERVAL = 0.01  # seconds between two tries
SHARE = 0.02  # of its time
MOST_SAVED = 0.5  # seconds of looking that a process may save up
LONGEST_PAUSE = 2.0  # seconds without a look, however long the last one took
MISS_KNOWN = 5.0  # seconds for which a miss helps a glance; by then a message may have returned from a worker


class Looking(Protocol):
    """What is asked of an App here."""

    @property
    def publisher(self) -> Publisher: ...

    @property
    def limits(self) -> LimitStore: ...


@record
class Sought:
    """A task that was put on ``queue`` at ``sent_at`` (Unix time), and is asked for since ``asked_at`` (monotonic)."""

    queue: QueueSpec
    task_id: str
    sent_at: float
    asked_at: float = field(default_factory=time.monotonic)


class QueueLooks:
    """Any greenlet or thread of one process may use it, and writes its fields."""

    def __init__(self, app: Looking) -> None:
        self._app = app
        self._lock = threading.Lock()  # for one look at a time, on RabbitMQ
        self._spent_until = -math.inf  # monotonic: when the looks so far will be paid for
        self._misses: dict[str, tuple[float, Miss]] = {}  # by queue the last one, and when its look began (monotonic)

    def may_wait(self, sought: Sought) -> bool:
        """As ``Publisher.may_wait``, and surer. Also raises LimitStoreError."""
        publisher = self._app.publisher
        if publisher.peek is None:
            return self._glance(sought)
        if self._spent_until > sought.asked_at and self._glance(sought):
            return True
        if publisher.shows_messages:
            return self._look(publisher.peek, sought, sought.asked_at)
        if not self._lock.acquire(timeout=TURN_TIMEOUT):
            return self._glance(sought)
        try:
            return self._look_in_turn(publisher.peek, sought)
        finally:
            self._lock.release()

    def is_empty(self, queue: str) -> bool:
        """Whether surely no message waits there, of a broker that shows none. Raises as ``may_wait``."""
        with _turn(self._app.limits, queue) as is_ours:
            return is_ours and not self._app.publisher.may_wait(queue, "", 0.0)

    def _look_in_turn(self, peek: Peek, sought: Sought) -> bool:
        began = time.monotonic()
        if self._was_missed(sought, since=sought.asked_at):
            return False
        if self._spent_until > began and self._glance(sought):  # those before us have used the time up
            return True
        with _turn(self._app.limits, sought.queue.name) as is_ours:
            if is_ours:
                return self._look(peek, sought, began)
        self._pay(began)
        return self._glance(sought)

    def _glance(self, sought: Sought) -> bool:
        arrived_at = time.monotonic() - (time.time() - sought.sent_at) + ON_ITS_WAY
        if self._was_missed(sought, since=max(arrived_at, sought.asked_at - MISS_KNOWN)):
            return False
        return self._app.publisher.may_wait(sought.queue.name, sought.task_id, sought.sent_at)

    def _was_missed(self, sought: Sought, since: float) -> bool:
        """Whether a look that began at ``since`` (monotonic) or later has shown that the task was not on the queue."""
        began, miss = self._misses.get(sought.queue.name, (-math.inf, Miss()))
        return began >= since and miss.rules_out(sought.task_id, sought.sent_at)

    def _look(self, peek: Peek, sought: Sought, began: float) -> bool:
        miss = peek(sought.queue, sought.task_id, sought.sent_at)
        if miss is None:
            self._pay(began)
            return True
        self._spent_until = -math.inf  # all the time again, for the others that were deleted
        recent = {name: each for name, each in self._misses.items() if each[0] > began - MISS_KNOWN}
        self._misses = {**recent, sought.queue.name: (began, miss)}
        return False

    def _pay(self, began: float) -> None:
        now, paid_until = time.monotonic(), max(self._spent_until, began - MOST_SAVED / SHARE)
        self._spent_until = min(paid_until + (now - began) / SHARE, now + LONGEST_PAUSE)


@contextmanager
def _turn(store: LimitStore, queue: str) -> Iterator[bool]:
    """Whether it has come to us in time to look into ``queue``. That of a killed process ends by itself."""
    claim = Claim(f"look:{queue}", uuid.uuid4().hex, 2 * PEEK_TIMEOUT)
    deadline = time.monotonic() + TURN_TIMEOUT
    while store.take([claim])[0].holder != claim.holder:
        if time.monotonic() > deadline:
            yield False
            return
        time.sleep(TURN_INTERVAL)
    try:
        yield True
    finally:
        store.give([(claim, NEVER)])
