"""Lets callers that publish at the same time share a round trip to the broker: fifty cost little more than one.

A trip publishes the messages of one or several callers over one connection. There are as many places for trips as there
are connections. A caller that finds a place free gives others that are about to publish a moment to join, and then
publishes their messages together with its own. If there are many callers (CROWD), it takes only half of them, so that
two trips overlap: while the broker stores the messages of one, those of the other are made. While no place is free,
callers wait in a line. The first one gets the next place, and takes messages of the others along.

Rules this file keeps:

* Nobody waits in the line while a place is free, unless a caller is just gathering others. After a trip its place goes
  to the first in the line, whatever became of the trip.
* Messages that failed on a shared trip are tried once more on a trip of their own, so that a caller only gets errors
  over its own messages.
* A shared trip runs in a greenlet (or thread) of its own. If a time limit is thrown into the caller that started it,
  that caller stops waiting, but the trip goes on: if it ended, the messages of the others would be published twice.
* Only the broker's silence counts towards a caller's timeout. The timeout restarts whenever a trip is confirmed, and
  time in which the event loop is blocked hardly counts (WAIT_STEPS).
* A shared trip has the longest timeout of its callers. A caller with a shorter one just stops waiting for it.
"""

from __future__ import annotations

import _thread
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from greenworker.broker.connection_pool import WAIT_STEPS, not_confirmed, not_published
from greenworker.broker.publisher import Outgoing
from greenworker.errors import PublishError, RefusedError
from greenworker.green.backends import is_patched

MOST_TOGETHER = 500  # messages on a shared trip; more would save nothing, and the first caller would wait longer
CROWD = 20  # callers; fewer are not worth a second trip
END_TIMEOUT = 1.0  # seconds after their timeout that callers wait for the outcome of their trip, and so for its error


class _Call:
    """One caller's messages. ``left`` has those that are not confirmed yet; the trip that takes them along writes it.

    ``alone``: they must have a trip of their own. ``remaining``: the seconds of ``timeout`` that are not used up.
    """

    __slots__ = ("alone", "failure", "goes", "left", "remaining", "timeout", "woken")

    def __init__(self, messages: Sequence[Outgoing], timeout: float) -> None:
        self.left = list(messages)
        self.timeout = self.remaining = timeout
        self.alone = False
        self.failure: BaseException | None = None  # the error of the shared trip
        self.goes = False  # whether the caller was woken to make a trip; else another one has taken its messages along
        self.woken: threading.Event


class RoundTrips:
    """At most ``places`` trips at a time. Any greenlet or thread may publish."""

    def __init__(self, places: int, trip: Callable[[Sequence[Outgoing], float], None]) -> None:
        """``trip(messages, deadline)`` publishes messages by the monotonic deadline, or raises PublishError, which has
        those that were not published.
        """
        self._places = self._free = places
        self._trip = trip
        self._gathers = False  # whether a caller is about to start a trip, and will take others in the line along
        self._line: deque[_Call] = deque()
        self._aboard = 0  # callers whose messages are under way
        self._lock = threading.Lock()  # for the four above
        self._confirmed = 0  # trips so far; callers only check whether it has changed

    def publish(self, messages: Sequence[Outgoing], timeout: float) -> None:
        """Publish ``messages``; returns when all are confirmed. Raises PublishError, which has those that were not."""
        call = _Call(messages, timeout)
        self._travel(call)
        if call.left:
            if call.remaining <= 0:
                raise _own(call)
            call.alone = True
            self._travel(call)

    def _travel(self, call: _Call) -> None:
        """Wait until the call's messages have been on a trip. Then ``call.left`` has those that were not confirmed."""
        with self._lock:
            goes = self._free > 0 and not self._gathers
            if goes:
                self._free -= 1
                self._gathers = True
            else:
                call.goes, call.woken = False, threading.Event()
                self._line.append(call)
        if goes or self._is_next(call):
            self._go(call)

    def _is_next(self, call: _Call) -> bool:
        """Wait in the line. Returns True if the caller has to make a trip itself, False if its messages have been on
        another one's. Raises PublishError after the timeout.
        """
        try:
            if self._wait(call):
                return call.goes
        except BaseException:  # thrown into this greenlet: it must neither stay in the line nor keep a place
            self._leave_line(call)
            raise
        if self._leave_line(call):
            reason = f"all {self._places} connections are busy ([broker] publish_connections)"
            raise not_published(reason, call.left)
        _await_outcome(call)
        return False

    def _wait(self, call: _Call) -> bool:
        """Wait until the call is woken; False if its timeout runs out first."""
        while call.remaining > 0:
            confirmed, step = self._confirmed, min(call.remaining, call.timeout / WAIT_STEPS)
            if call.woken.wait(step):
                return True
            call.remaining = call.remaining - step if confirmed == self._confirmed else call.timeout
        return False

    def _leave_line(self, call: _Call) -> bool:
        """Take the call out of the line; False if another trip has taken its messages along already.

        If the call was given a place meanwhile, the next one gets it.
        """
        with self._lock:
            waits = call in self._line
            if waits:
                self._line.remove(call)
            if call.goes:
                self._gathers = False
        if call.goes:
            self._hand_on()
        return waits or call.goes

    def _go(self, call: _Call) -> None:
        try:
            company = self._gather(call)
        except BaseException:  # such as a time limit thrown into this greenlet, before others have joined
            self._arrive(1)
            raise
        if not company:
            self._carry([call])
            return
        call.woken = threading.Event()
        try:
            _thread.start_new_thread(self._carry, ([call, *company],))
        except RuntimeError:  # the system gives no more threads
            self._carry([call, *company])
        if not self._wait(call):
            _await_outcome(call)

    def _carry(self, together: Sequence[_Call]) -> None:
        try:
            self._publish(together, time.monotonic() + max(each.remaining for each in together))
        finally:
            if len(together) > 1:
                for each in together:
                    each.woken.set()
            self._arrive(len(together))

    def _arrive(self, callers: int) -> None:
        with self._lock:
            self._aboard -= callers
        self._hand_on()

    def _publish(self, together: Sequence[_Call], deadline: float) -> None:
        try:
            self._trip([message for each in together for message in each.left], deadline)
        except BaseException as exc:  # PublishError; or EncodeError, and then none was published
            if len(together) == 1:
                raise
            is_timeout = (
                time.monotonic() >= deadline and isinstance(exc, PublishError) and not isinstance(exc, RefusedError)
            )
            for each in together:
                each.failure = exc
                if is_timeout:  # another trip could publish the messages twice
                    each.timeout = each.remaining = 0.0
                if isinstance(exc, PublishError):
                    missing = set(exc.unpublished or ())
                    each.left = [message for message in each.left if message in missing]
        else:
            self._confirmed += 1
            for each in together:
                each.left = []

    def _gather(self, call: _Call) -> list[_Call]:
        """Choose who joins the trip: the first calls in the line, up to one that needs a trip of its own.

        Counts all of them as ``_aboard``, and the caller.
        """
        company: list[_Call] = []
        count = len(call.left)
        try:
            if not call.alone:
                _let_others_join()
                with self._lock:
                    callers = self._aboard + 1 + len(self._line)
                    seats = callers if callers < CROWD else callers // 2
                    while self._line and not self._line[0].alone and len(company) < seats:
                        count += len(self._line[0].left)
                        if count > MOST_TOGETHER:
                            break
                        company.append(self._line.popleft())
        finally:
            with self._lock:
                self._aboard += 1 + len(company)
                self._gathers = False
        self._start_next()  # there may be a free place for a caller that did not fit in
        return company

    def _hand_on(self) -> None:
        with self._lock:
            self._free += 1
        self._start_next()

    def _start_next(self) -> None:
        """Let the first in the line start a trip, if there is a place and nobody is gathering others."""
        with self._lock:
            if not self._line or not self._free or self._gathers:
                return
            self._free -= 1
            self._gathers = True
            following = self._line.popleft()
            following.goes = True
        following.woken.set()


def _let_others_join() -> None:
    """Let all greenlets run that are ready: those that publish join the line.

    Threads run at any time, and one that sleeps for 0 seconds does so for 60 us.
    """
    if is_patched():
        time.sleep(0)


def _await_outcome(call: _Call) -> None:
    """Give the trip that carries a timed-out call a moment to end. Raises PublishError if it goes on."""
    if not call.woken.wait(END_TIMEOUT):
        raise not_confirmed("the broker did not answer in time", call.left)


def _own(call: _Call) -> PublishError:
    """The error of a shared trip, for the messages of one caller."""
    error = PublishError(str(call.failure))
    error.unpublished = call.left
    error.__cause__ = call.failure
    return error
