"""Rate limits: how long the next start of a task has to wait, in this worker or over all of them.

The loop never waits for the store that workers share. It gets starts for the next half second in advance
(limits/store.py), and asks for more while it uses them. So a backlog is worked off at the full rate, however many
workers share it.
"""

from __future__ import annotations

import functools
import random
from collections import OrderedDict
from collections.abc import Callable

from greenworker.base.clock import Clock, Timer, TimerEntry
from greenworker.limits.client import LimitCalls
from greenworker.limits.notation import parse_rate
from greenworker.limits.store import HORIZON, Starts

ASK_INTERVAL = HORIZON / 5  # seconds between two questions to the store while requests wait
ASK_AGAIN = 1.0  # the same after a question that was not answered
MEMORY = 0.95  # weight of older answers at each new one, when the pace is estimated: about the last twenty count

Start = Callable[[float], None]  # called with the seconds until the start


class RateLimits:
    """The rate limits of the tasks. ``of_tasks`` is written by the loop, and read for each message."""

    def __init__(
        self,
        clock: Clock,
        make_shared: Callable[[str, float], SharedRate] | None = None,
        live_nodes: Callable[[], int] = lambda: 1,
        processes: int = 1,
    ) -> None:
        """``make_shared`` makes the rate of a task over all workers; without it such a rate is shared out evenly among
        ``live_nodes``. All other rates are those of ``processes`` workers together.
        """
        self.of_tasks: dict[str, TokenBucket | SharedRate] = {}
        self._clock = clock
        self._make_shared = make_shared
        self._live_nodes = live_nodes
        self._processes = processes
        self._shared: set[str] = set()  # tasks whose rate is that of all workers

    def share(self, task_name: str) -> None:
        """The rate limit of this task is that of all workers together, whatever it is. Before ``limit``."""
        self._shared.add(task_name)

    def limit(self, task_name: str, rate: str | float | None) -> None:
        """Set the rate limit of a task; None lifts it. Raises ValueError for a rate in no known notation."""
        starts = parse_rate(rate)
        if starts is None:
            self.of_tasks.pop(task_name, None)
            return
        limit = self.of_tasks.get(task_name)
        if isinstance(limit, SharedRate):
            limit.change(starts)
        elif limit is None or limit.rate != starts:  # a reconnect must not give a free start
            self.of_tasks[task_name] = self._make(task_name, starts)

    def forget_parked(self) -> None:
        """What was parked on the broker may have been deleted there: tasks that are parked from now on wait for no
        start that was meant for those.
        """
        for limit in self.of_tasks.values():
            limit.forget_parked()

    def _make(self, task_name: str, starts: float) -> TokenBucket | SharedRate:
        if task_name not in self._shared:
            return TokenBucket(starts, self._clock, lambda: self._processes)
        if self._make_shared is None:
            return TokenBucket(starts, self._clock, self._live_nodes)
        return self._make_shared(task_name, starts)


class TokenBucket:
    """Allows ``rate`` starts per second, evenly spaced. Whoever asks gets the next free start, which may lie ahead.

    ``sharers`` returns among how many workers the rate is divided at the moment. Used by the loop alone.
    """

    def __init__(self, rate: float, clock: Clock, sharers: Callable[[], int] = lambda: 1) -> None:
        self.rate = rate
        self._clock = clock
        self._sharers = sharers
        self._next = clock.monotonic()
        self._next_parked = self._next

    @property
    def interval(self) -> float:
        """Seconds from one start to the next."""
        return max(1, self._sharers()) / self.rate

    def reserve(self) -> float:
        """Take the next free start; returns the seconds until then, 0 for now."""
        now = self._clock.monotonic()
        due = max(self._next, now)
        self._next = due + self.interval
        return due - now

    def give_back(self) -> None:
        """Give one reserved start back."""
        self._next -= self.interval

    def park(self) -> float:
        """Give a reserved start back, for a task that will wait on the broker; returns for how many seconds.

        Each parked task waits longer than the one before. If they all waited equally long, they would come back
        together, and most of them would have to be parked again.
        """
        self.give_back()
        now = self._clock.monotonic()
        due = max(self._next, self._next_parked, now)
        self._next_parked = due + self.interval
        return due - now

    def forget_parked(self) -> None:
        """See RateLimits."""
        self._next_parked = 0.0


class SharedRate:
    """The rate limit of a task over all workers. Requests queue here for starts, which the limits store hands out.

    Used by the loop alone.
    """

    def __init__(
        self,
        name: str,
        rate: float,
        *,
        calls: LimitCalls,
        timer: Timer,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        self.rate = rate
        self._name = name
        self._calls = calls
        self._timer = timer
        self._clock = clock
        self._call_soon = call_soon
        self._line: OrderedDict[object, Start] = OrderedDict()  # by place
        self._asking = False
        self._next_question: TimerEntry | None = None  # None: none is planned, or the store is being asked
        self._seconds, self._starts = 1.0 / rate, 1.0  # how long this worker waited lately, and how many starts it got
        self._last_at: float | None = None  # when the last answer came, if requests still waited after it
        self._next_parked = 0.0

    def change(self, rate: float) -> None:
        """From now on the rate is this one, also for those who stand in line."""
        if rate != self.rate:
            self.rate = rate
            self._seconds, self._starts = 1.0 / rate, 1.0

    @property
    def _pace(self) -> float:
        """Estimated seconds from one start to the next in this worker, given that others use part of the rate."""
        return self._seconds / self._starts

    @property
    def delay(self) -> float:
        """How many seconds a new request will probably have to wait."""
        return len(self._line) * self._pace

    def park(self) -> float:
        """For how many seconds to park a request on the broker, so that it comes back after all parked before it."""
        now = self._clock.monotonic()
        due = max(now + self.delay, self._next_parked)
        self._next_parked = due + self._pace
        return due - now

    def forget_parked(self) -> None:
        """See RateLimits."""
        self._next_parked = 0.0

    def wait(self, start: Start) -> Callable[[], None]:
        """Queue for a start. ``start`` is called when there is one. Returns what to call to leave the line."""
        place = object()
        self._line[place] = start
        if not self._asking:
            self._ask()
        return functools.partial(self._leave, place)

    def _leave(self, place: object) -> None:
        self._line.pop(place, None)
        if not self._line:
            self._last_at = None
            if self._next_question is not None:  # whoever comes next need not wait for it
                self._next_question.cancel()
                self._next_question, self._asking = None, False

    def _ask(self) -> None:
        self._next_question = None
        self._asking = bool(self._line)
        if self._asking:
            self._calls.call(functools.partial(self._call, len(self._line)))

    def _call(self, wanted: int) -> None:
        """Ask the store. Runs in the thread of LimitCalls."""
        starts: Starts | None = None
        try:
            starts = self._calls.store.starts(self._name, self.rate, wanted)
        finally:
            self._call_soon(functools.partial(self._answered, starts, wanted))

    def _answered(self, starts: Starts | None, wanted: int) -> None:
        if starts is None:
            self._last_at = None
        else:
            self._give(starts)
            if starts.count == wanted:  # there may be more, for requests that came in the meantime
                self._ask()
                return
        again = ASK_AGAIN
        if starts is not None:
            again = max(ASK_INTERVAL, starts.delay + starts.count / self.rate - HORIZON)
        # At random times, or one worker could always come right after another that has taken all the starts.
        self._next_question = self._timer.call_later(
            again * random.uniform(0.5, 1.0), functools.partial(self._call_soon, self._ask)
        )

    def _give(self, starts: Starts) -> None:
        self._follow(starts.count)
        for number in range(min(starts.count, len(self._line))):
            _, start = self._line.popitem(last=False)
            start(starts.delay + number / self.rate)

    def _follow(self, count: int) -> None:
        now = self._clock.monotonic()
        if self._last_at is not None:
            self._seconds = self._seconds * MEMORY + now - self._last_at
            self._starts = self._starts * MEMORY + count
        self._last_at = now if len(self._line) > count else None
