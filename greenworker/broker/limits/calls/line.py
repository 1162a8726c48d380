"""The calls that share one limit, and which of them goes next.

Calls go in order of arrival. But a call is *nested* if its task has another one open, as when it uploads what it is
downloading. Two such tasks can each hold what the other waits for, so:

* A call that is nested in a call of the same line goes first, because that frees a place. Other nested calls keep
  their order, or tasks that stream from elsewhere would starve all plain calls.
* If every running call of a host, in all processes that share it, is held up by a nested one, a nested call goes ahead
  beyond ``max_running``. That one is not held up, so no more follow in this process until it has ended.

The gate sees that a call is nested if its thread or coroutine has the other one open, or was started meanwhile. A task
can hide that, by passing a response around. So once a response has turned out to be ``unread``, all waiting calls
of its run count as nested in it. Until then they count as parallel.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field

from greenworker.broker.limits.calls.held_up import HeldUpCalls
from greenworker.broker.limits.calls.holds import Hold
from greenworker.broker.limits.calls.permits import SharedPermits
from greenworker.broker.limits.rate_limits import Rate


@dataclass(eq=False, slots=True)
class Call:
    """A call that waits or runs. ``run`` is None if that has ended. Times are monotonic."""

    caller: Hashable
    number: int
    host: str
    task_name: str  # empty if no task is known to have made it
    line: Line
    run: Hashable | None
    asked_at: float
    counts_as_running: bool = True
    may_serve_any_run: bool = False  # its thread may be in a global pool, whichever run has started it
    enclosing: set[Call] = field(default_factory=set)  # while it waits
    nested_waits: int = 0  # the waiting calls that it encloses
    for_rate: Call | None = None  # its entry in the line of a rate with a key of its own, once it has a place


class Line:
    """``count`` is ``max_running``, or 0. With ``permits`` and ``held_up``, other processes share that number."""

    def __init__(
        self, count: int, rate: Rate | None, permits: SharedPermits | None, held_up: HeldUpCalls | None = None
    ) -> None:
        self.rate = rate
        self.permits = permits
        self.hold: Hold | None = None  # the arbiter sets it once a call comes whose section has obey_retry_after
        self.due_at = math.inf  # when ``advance`` has to be called again, unless something happens before
        self.closed_until = -math.inf  # no call starts before this, because of the hold or the rate
        self.warned_until = -math.inf  # for the arbiter
        self.running: dict[Call, bool] = {}  # with whether it has one of the ``count`` places
        self._held_up = held_up
        self._count = count or math.inf
        self._places_taken = 0
        self._started_at = -math.inf
        self._only_for_rate: OrderedDict[Call, None] = OrderedDict()
        self._waiting: OrderedDict[Call, None] = OrderedDict()  # for a place
        self._nested: OrderedDict[Call, None] = OrderedDict()  # of those
        self._nested_here: OrderedDict[Call, None] = OrderedDict()  # of those, in a call of this line

    def add(self, call: Call) -> None:
        """Put a call in line. Call this again when it turns out to be nested."""
        if not call.counts_as_running:
            self._only_for_rate[call] = None
            return
        self._waiting[call] = None
        if call.enclosing:
            self._nested[call] = None
        if any(other.line is self for other in call.enclosing):
            self._nested_here[call] = None

    def remove(self, call: Call) -> bool:
        """Remove a call, and return whether it was waiting."""
        self._places_taken -= self.running.pop(call, False)
        was_waiting = call in self._waiting or call in self._only_for_rate
        for calls in self._waiting, self._nested, self._nested_here, self._only_for_rate:
            calls.pop(call, None)
        return was_waiting

    def advance(self, now: float) -> Iterator[Call]:
        """Yield the calls that may start now, and set ``due_at``."""
        self.due_at = math.inf
        if self.permits is not None:
            self.permits.return_overdue(self._places_taken, now)
        while (call := self._next()) is not None:
            if self.hold is not None and (free_at := self.hold.free_at(now)) > now:
                self.due_at = free_at
                self.closed_until = self.hold.until
                break
            if self.rate is not None:
                if (delay := self.rate.delay(now, self._could_start())) > 0:
                    self.due_at = now + delay
                    self.closed_until = self.rate.full_until
                    break
                self.rate.take(now, call.asked_at)
            self.remove(call)
            if call.counts_as_running:
                has_place = self.running[call] = self._free_places() > 0
                self._places_taken += has_place
                if not has_place and self._held_up is not None:
                    self._held_up.are_all = False
            self._started_at = now
            yield call
        if self.permits is not None:
            wanted = self._places_taken + len(self._waiting)
            self.due_at = min(self.due_at, self.permits.adjust(self._places_taken, wanted, now))
        if self._held_up is not None:
            here = sum(has_place for call, has_place in self.running.items() if call.nested_waits)
            due_at = self._held_up.adjust(here, now, wants_to_know=self._is_stuck_here())
            self.due_at = min(self.due_at, due_at)

    def first_waiting(self) -> Call | None:
        """Return the call that has waited longest."""
        return next(iter(self._only_for_rate or self._waiting), None)

    def waiting(self) -> list[Call]:
        """Return the calls that wait. Any thread may ask."""
        return [*self._only_for_rate, *self._waiting]

    def _free_places(self) -> float:
        return (self._count if self.permits is None else self.permits.held) - self._places_taken

    def _could_start(self) -> int:
        return max(1, len(self._only_for_rate) + int(min(self._free_places(), len(self._waiting))))

    def _next(self) -> Call | None:
        if self._only_for_rate:
            return next(iter(self._only_for_rate))
        if self._free_places() > 0:
            return next(iter(self._nested_here or self._waiting), None)
        has_all_places = self._places_taken >= self._count
        are_all_held_up = has_all_places or (self._held_up is not None and self._held_up.are_all)
        if are_all_held_up and self._is_stuck_here():
            return next(iter(self._nested_here or self._nested))
        return None

    def _is_stuck_here(self) -> bool:
        """Return whether a nested call waits for a place that no call of this process is going to free."""
        is_full = self._free_places() <= 0 and (self.permits is None or self.permits.are_all_taken)
        return bool(self._nested) and is_full and all(call.nested_waits for call in self.running)

    def is_idle(self, now: float) -> bool:
        """Return whether a new line would behave the same."""
        if self.running or self._waiting or self._only_for_rate:
            return False
        if any(each is not None and each.is_asking for each in (self.permits, self._held_up)):
            return False
        if self.hold is not None and now < self.hold.until:
            return False
        if self.rate is not None and self.rate.used_up_for(now):  # a new one could not tell that to HostStatus
            return False
        return self.rate is None or now > self._started_at + self.rate.memory
