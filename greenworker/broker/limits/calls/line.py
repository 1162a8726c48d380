"""The calls that share one limit, and which of them goes next.

Calls go in order of arrival. But a call is *nested* if its task has another one open, as when it uploads what it is
downloading. Two such tasks can each hold what the other waits for, so:

* Nested calls go first.
* If every running call of a host is held up by a nested one, a nested call goes ahead beyond ``max_running``. That one
  is not held up, so no more follow until it has ended.

The gate sees that a call is nested if its thread or coroutine has the other one open, or was started meanwhile. A task
can hide that, by passing a response around. So once a response has turned out to be ``unread``, all waiting calls
of its run count as nested in it. Until then they count as parallel.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field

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
    enclosing: list[Call] = field(default_factory=list)  # while it waits
    nested_waits: int = 0  # the waiting calls that it encloses
    is_unread: bool = False


class Line:
    """``count`` is ``max_running``, or 0. With ``permits``, other processes share that number."""

    def __init__(self, count: int, rate: Rate | None, permits: SharedPermits | None) -> None:
        self.rate = rate
        self.permits = permits
        self.due_at = math.inf  # when ``advance`` has to be called again, unless something happens before
        self.running: dict[Call, bool] = {}  # with whether it has one of the ``count`` places
        self._count = count or math.inf
        self._places_taken = 0
        self._started_at = -math.inf
        self._only_for_rate: OrderedDict[Call, None] = OrderedDict()
        self._nested: OrderedDict[Call, None] = OrderedDict()
        self._others: OrderedDict[Call, None] = OrderedDict()

    @property
    def waiting(self) -> list[Call]:
        """The calls that wait for a place."""
        return [*self._nested, *self._others]

    def add(self, call: Call) -> None:
        """Put a call in line. Call this again when it turns out to be nested."""
        if not call.counts_as_running:
            self._only_for_rate[call] = None
        elif call.enclosing:
            self._others.pop(call, None)
            self._nested[call] = None
        else:
            self._others[call] = None

    def remove(self, call: Call) -> bool:
        """Remove a call, and return whether it was waiting."""
        self._places_taken -= self.running.pop(call, False)
        for waiting in self._others, self._nested, self._only_for_rate:
            if call in waiting:
                del waiting[call]
                return True
        return False

    def advance(self, now: float) -> Iterator[Call]:
        """Yield the calls that may start now, and set ``due_at``."""
        self.due_at = math.inf
        if self.permits is not None:
            self.permits.return_overdue(self._places_taken, now)
        while (call := self._next()) is not None:
            if self.rate is not None:
                if (delay := self.rate.delay(now, self._could_start())) > 0:
                    self.due_at = now + delay
                    break
                self.rate.take(now, call.asked_at)
            self.remove(call)
            if call.counts_as_running:
                has_place = self.running[call] = self._free_places() > 0
                self._places_taken += has_place
            self._started_at = now
            yield call
        if self.permits is not None:
            wanted = self._places_taken + len(self._nested) + len(self._others)
            self.due_at = min(self.due_at, self.permits.adjust(self._places_taken, wanted, now))

    def _free_places(self) -> float:
        return (self._count if self.permits is None else self.permits.held) - self._places_taken

    def _could_start(self) -> int:
        return max(1, len(self._only_for_rate) + int(min(self._free_places(), len(self._nested) + len(self._others))))

    def _next(self) -> Call | None:
        if self._only_for_rate:
            return next(iter(self._only_for_rate))
        if self._free_places() > 0:
            return next(iter(self._nested or self._others), None)
        is_full = self.permits is None or self.permits.are_all_taken
        if self._nested and is_full and all(call.nested_waits for call in self.running):
            return next(iter(self._nested))
        return None

    def is_idle(self, now: float) -> bool:
        """Return whether a new line would behave the same."""
        if self.running or self._others or self._nested or self._only_for_rate:
            return False
        if self.permits is not None and self.permits.is_asking:
            return False
        return self.rate is None or now > self._started_at + self.rate.burst * self.rate.interval
