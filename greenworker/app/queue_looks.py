"""Asks queues whether the message of a unique task still waits there.

The rules this file keeps:

* A process spends only a small share of its time on close looks (``Publisher.peek``) that find the task. In a flood of
  equal calls, most of them make do with ``Publisher.may_wait``.
* On RabbitMQ, to look at messages is to take them for a moment. So senders take turns at a queue there, by a place in
  the limits store. Else one would miss what another has in its hands. Who waits too long for a turn goes without:
  a task that is sent twice is better than one that is never sent.
"""

from __future__ import annotations

import math
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import PEEK_TIMEOUT, Publisher
from greenworker.limits.store import NEVER, Claim, LimitStore

TURN_TIMEOUT = 1.0  # seconds that a caller waits for those of its process, and again for other processes
TURN_INTERVAL = 0.01  # seconds between two tries
SHARE = 0.02  # of its time
MOST_SAVED = 0.5  # seconds of looking that a process may save up
LONGEST_PAUSE = 2.0  # seconds without a look, however long the last one took


class QueueLooks:
    """Any greenlet or thread of one process may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # one look at a time; whoever has it writes the next one
        self._spent_until = -math.inf  # monotonic: when the looks so far will be paid for

    def may_wait(self, publisher: Publisher, store: LimitStore, queue: QueueSpec, task_id: str, sent_at: float) -> bool:
        """As ``Publisher.may_wait``, and surer. Also raises LimitStoreError."""
        peek, at_a_glance = publisher.peek, partial(publisher.may_wait, queue.name, task_id, sent_at)
        if peek is None:
            return at_a_glance()
        in_flood = self._spent_until > time.monotonic()
        if in_flood and at_a_glance():
            return True
        if not self._lock.acquire(timeout=TURN_TIMEOUT):
            return at_a_glance()
        try:
            began = time.monotonic()
            if not in_flood and self._spent_until > began and at_a_glance():
                return True  # those before us have used the time up
            with nullcontext(enter_result=True) if publisher.shows_messages else _turn(store, queue.name) as is_ours:
                found = peek(queue, task_id, sent_at) if is_ours else at_a_glance()
            self._pay(began, found=found)
            return found
        finally:
            self._lock.release()

    def _pay(self, began: float, *, found: bool) -> None:
        """After a miss there is all the time again, since other tasks were probably deleted with that one."""
        now, paid_until = time.monotonic(), max(self._spent_until, began - MOST_SAVED / SHARE)
        self._spent_until = min(paid_until + (now - began) / SHARE, now + LONGEST_PAUSE) if found else -math.inf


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
