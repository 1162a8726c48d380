"""Batches concurrent publishes into one round trip to the broker, so that fifty cost little more than one.

A batch publishes the messages of one or more callers over one connection, and there is one permit per connection. A
caller that finds a free permit becomes the leader: it briefly lets other callers join, then publishes their messages
with its own. With many callers (SPLIT_THRESHOLD) it takes only half of them, so that two batches overlap: the messages
of one are built while the broker stores those of the other. When no permit is free, callers queue up. The first in the
queue gets the next permit and leads the next batch.

Invariants:

* No caller is queued while a permit is free, except while a leader is collecting its batch. After a batch, successful
  or not, its permit passes to the first caller in the queue.
* Messages that fail in a shared batch are retried once in a batch of their own, so a caller only sees errors caused by
  its own messages.
* A shared batch runs in its own greenlet (or thread). If a time limit interrupts the leader, the leader stops waiting
  but the batch continues. Aborting it would publish the other callers' messages twice.
* Only time in which the broker is silent counts towards a caller's timeout. The timeout restarts whenever any batch is
  confirmed, and time in which the event loop is blocked barely counts (waiting.py).
* A shared batch uses the longest timeout among its callers. A caller with a shorter one simply stops waiting.
"""

from __future__ import annotations

import _thread
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from greenworker.broker.connection_pool import not_confirmed, not_published
from greenworker.broker.publisher import Outgoing
from greenworker.broker.waiting import SharedTimer, Waiter
from greenworker.errors import PublishError, RefusedError
from greenworker.green.backends import is_patched

MAX_BATCH = 500  # messages per shared batch; more would save nothing and delay the leader
SPLIT_THRESHOLD = 20  # callers; fewer are not worth a second batch
OUTCOME_TIMEOUT = 1.0  # seconds that a timed-out caller still waits for its batch's outcome, to get the real error


class _PublishCall(Waiter):
    """One caller's messages.

    ``pending`` holds those not yet confirmed, and is updated by the batch that carries them. ``alone`` means that they
    need a batch of their own.
    """

    def __init__(self, messages: Sequence[Outgoing], timeout: float) -> None:
        self.pending = list(messages)
        self.timeout = self.remaining = timeout  # super().__init__ would cost every publish a call
        self.alone = False
        self.failure: BaseException | None = None  # the error of the shared batch
        self.leads = False  # True if woken to lead a batch, False if another batch took the messages


class PublishBatcher:
    """Runs at most ``connections`` batches at a time. Any greenlet or thread may publish."""

    def __init__(self, connections: int, round_trip: Callable[[Sequence[Outgoing], float], None]) -> None:
        """``round_trip(messages, deadline)`` publishes a batch by the monotonic deadline.

        On failure it raises a PublishError that lists the unpublished messages.
        """
        self._connections = self._free_connections = connections
        self._round_trip = round_trip
        self._collecting = False  # whether a leader is about to start a batch and will take queued callers
        self._waiting: deque[_PublishCall] = deque()
        self._in_flight = 0  # callers whose messages are in flight
        self._lock = threading.Lock()  # guards the four fields above
        self._timer = SharedTimer()

    def publish(self, messages: Sequence[Outgoing], timeout: float) -> None:
        """Publish ``messages`` and wait for all confirms. Raise a PublishError that lists the unconfirmed ones."""
        call = _PublishCall(messages, timeout)
        self._submit(call)
        if call.pending:
            if call.remaining <= 0:
                raise _caller_error(call)
            call.alone = True
            self._submit(call)

    def _submit(self, call: _PublishCall) -> None:
        """Wait until a batch has carried the call's messages. ``call.pending`` then holds the unconfirmed ones."""
        with self._lock:
            leads = self._free_connections > 0 and not self._collecting
            if leads:
                self._free_connections -= 1
                self._collecting = True
            else:
                call.leads = False
                call.prepare()
                self._waiting.append(call)
        if leads or self._wait_in_queue(call):
            self._lead(call)

    def _wait_in_queue(self, call: _PublishCall) -> bool:
        """Wait in the queue. Return True if the caller must lead a batch, or False if another batch took its messages.

        Raise PublishError on timeout.
        """
        try:
            if self._timer.wait(call):
                return call.leads
        except BaseException:  # the greenlet was interrupted: it must leave the queue and release any permit
            self._leave_queue(call)
            raise
        if self._leave_queue(call):
            reason = f"all {self._connections} connections are busy ([broker] publish_connections)"
            raise not_published(reason, call.pending)
        _await_outcome(call)
        return False

    def _leave_queue(self, call: _PublishCall) -> bool:
        """Remove the call from the queue. Return False if another batch has already taken its messages.

        If the call was granted a permit in the meantime, pass it on.
        """
        with self._lock:
            was_queued = call in self._waiting
            if was_queued:
                self._waiting.remove(call)
            if call.leads:
                self._collecting = False
        if call.leads:
            self._release_permit()
        return was_queued or call.leads

    def _lead(self, call: _PublishCall) -> None:
        try:
            followers = self._collect(call)
        except BaseException:  # for example a time limit raised in this greenlet before others joined
            self._finish_batch(1)
            raise
        if not followers:
            self._run_batch([call])
            return
        call.prepare()
        try:
            _thread.start_new_thread(self._run_batch, ([call, *followers],))
        except RuntimeError:  # the OS refuses to start another thread
            self._run_batch([call, *followers])
        if not self._timer.wait(call):
            _await_outcome(call)

    def _run_batch(self, calls: Sequence[_PublishCall]) -> None:
        try:
            self._publish(calls, time.monotonic() + max(each.remaining for each in calls))
        finally:
            if len(calls) > 1:
                for each in calls:
                    each.wake()
            self._finish_batch(len(calls))

    def _finish_batch(self, callers: int) -> None:
        with self._lock:
            self._in_flight -= callers
        self._release_permit()

    def _publish(self, calls: Sequence[_PublishCall], deadline: float) -> None:
        try:
            self._round_trip([message for each in calls for message in each.pending], deadline)
        except BaseException as exc:  # PublishError, or EncodeError, in which case nothing was published
            if len(calls) == 1:
                raise
            is_timeout = (
                time.monotonic() >= deadline and isinstance(exc, PublishError) and not isinstance(exc, RefusedError)
            )
            for each in calls:
                each.failure = exc
                if is_timeout:  # a retry could publish the messages twice
                    each.timeout = each.remaining = 0.0
                if isinstance(exc, PublishError):
                    missing = set(exc.unpublished or ())
                    each.pending = [message for message in each.pending if message in missing]
        else:
            self._timer.restarted_at = time.monotonic()
            for each in calls:
                each.pending = []

    def _collect(self, call: _PublishCall) -> list[_PublishCall]:
        """Return the calls that join the batch: the head of the queue, up to the first call that must go alone.

        They and the leader are counted as ``_in_flight``.
        """
        followers: list[_PublishCall] = []
        count = len(call.pending)
        try:
            if not call.alone:
                _let_others_join()
                with self._lock:
                    callers = self._in_flight + 1 + len(self._waiting)
                    max_followers = callers if callers < SPLIT_THRESHOLD else callers // 2
                    while self._waiting and not self._waiting[0].alone and len(followers) < max_followers:
                        count += len(self._waiting[0].pending)
                        if count > MAX_BATCH:
                            break
                        followers.append(self._waiting.popleft())
        finally:
            with self._lock:
                self._in_flight += 1 + len(followers)
                self._collecting = False
        self._start_next()  # a permit may be free for a caller that did not fit into this batch
        return followers

    def _release_permit(self) -> None:
        with self._lock:
            self._free_connections += 1
        self._start_next()

    def _start_next(self) -> None:
        """Wake the first queued caller to lead a batch, if a permit is free and no other leader is collecting."""
        with self._lock:
            if not self._waiting or not self._free_connections or self._collecting:
                return
            self._free_connections -= 1
            self._collecting = True
            leader = self._waiting.popleft()
            leader.leads = True
        leader.wake()


def _let_others_join() -> None:
    """Yield to all runnable greenlets, so that those about to publish join the queue.

    Native threads need no yield, and sleep(0) would cost them 60 us.
    """
    if is_patched():
        time.sleep(0)


def _await_outcome(call: _PublishCall) -> None:
    """Give the batch that carries a timed-out call a moment to finish. Raise PublishError if it does not."""
    call.event.clear()
    if not call.is_woken:
        call.event.wait(OUTCOME_TIMEOUT)
    if not call.is_woken:
        raise not_confirmed("the broker did not answer in time", call.pending)


def _caller_error(call: _PublishCall) -> PublishError:
    """Return the error of a shared batch, narrowed to one caller's messages."""
    error = PublishError(str(call.failure))
    error.unpublished = call.pending
    error.__cause__ = call.failure
    return error
