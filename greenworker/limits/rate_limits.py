"""Rate limits: how long a task's next start must wait, per worker or across the cluster.

The loop never blocks on the shared store. It reserves the starts for the next half second (limits/store.py), and
requests more while it uses them. So a backlog drains at the full rate, however many workers share it.
"""

from __future__ import annotations

import functools
import random
from collections import OrderedDict
from collections.abc import Callable

from greenworker.base.clock import Clock, Timer, TimerEntry
from greenworker.limits.client import LimitClient
from greenworker.limits.notation import parse_rate
from greenworker.limits.store import HORIZON, Starts, StartsClaim

POLL_INTERVAL = HORIZON / 5  # seconds between calls to the store while requests are waiting
RETRY_DELAY = 1.0  # the same, after a failed call
SMOOTHING = 0.95  # the weight of history in the pace estimate: roughly the last twenty replies count

OnStart = Callable[[float], None]  # called with the seconds until the start


class RateLimits:
    """The rate limits of all tasks. The loop writes ``by_task``, and it is read for every message."""

    def __init__(
        self,
        clock: Clock,
        make_shared: Callable[[str, float], SharedRate] | None = None,
        live_nodes: Callable[[], int] = lambda: 1,
        processes: int = 1,
    ) -> None:
        """``make_shared`` creates a task's cluster-wide rate.

        Without it, such a rate is divided evenly among ``live_nodes``. Every other rate is divided among ``processes``.
        """
        self.by_task: dict[str, TokenBucket | SharedRate] = {}
        self._clock = clock
        self._make_shared = make_shared
        self._live_nodes = live_nodes
        self._processes = processes
        self._shared: set[str] = set()  # tasks with a cluster-wide rate
        self._configured: dict[str, tuple[float | None, str, int]] = {}  # task -> starts per second, budget, burst
        self._budgets: dict[str, TokenBucket | SharedRate] = {}  # the limits that several tasks have together

    def configure(self, task_name: str, rate: str | float | None, budget: str, burst: int) -> None:
        """While this task has ``rate``, give it one limit with the others of ``budget``. Call this before ``limit``."""
        if budget or burst > 1:
            self._configured[task_name] = parse_rate(rate), budget, burst

    def share(self, task_name: str) -> None:
        """Make this task's rate limit cluster-wide, whatever its value. Call this before ``limit``."""
        self._shared.add(task_name)

    def is_shared(self, task_name: str) -> bool:
        """Return whether this task has a cluster-wide rate limit."""
        return task_name in self._shared and task_name in self.by_task

    def limit(self, task_name: str, rate: str | float | None) -> None:
        """Set a task's rate limit, or remove it with None. Raises ValueError for an invalid rate."""
        starts = parse_rate(rate)
        if starts is None:
            self.by_task.pop(task_name, None)
            return
        limit = self.by_task.get(task_name)
        configured, budget, _ = self._configured.get(task_name, (None, "", 1))
        if budget and starts == configured:
            if budget not in self._budgets:
                self._budgets[budget] = self._make(task_name, starts, f"[{budget}]")
            self.by_task[task_name] = self._budgets[budget]
        elif isinstance(limit, SharedRate) and limit is not self._budgets.get(budget):
            limit.change(starts)
        elif limit is None or limit.rate != starts:  # a reconnect must not grant an extra start
            self.by_task[task_name] = self._make(task_name, starts, task_name)

    def forget_parked(self) -> None:
        """Forget the starts planned for parked tasks, which may have been deleted on the broker.

        Tasks parked from now on do not wait behind them.
        """
        for limit in self.by_task.values():
            limit.forget_parked()

    def _make(self, task_name: str, starts: float, stored_name: str) -> TokenBucket | SharedRate:
        limit: TokenBucket | SharedRate
        if task_name not in self._shared:
            limit = TokenBucket(starts, self._clock, lambda: self._processes)
        elif self._make_shared is None:
            limit = TokenBucket(starts, self._clock, self._live_nodes)
        else:
            limit = self._make_shared(stored_name, starts)
        _, _, limit.burst = self._configured.get(task_name, (None, "", 1))
        return limit


class TokenBucket:
    """Allows ``rate`` evenly spaced starts per second. Each caller gets the next free start, possibly in the future.

    ``worker_count`` returns the number of workers that currently divide the rate, and the ``burst`` of starts
    that are free at once after a quiet time. Used only by the loop.
    """

    def __init__(self, rate: float, clock: Clock, worker_count: Callable[[], int] = lambda: 1) -> None:
        self.rate = rate
        self.burst = 1
        self.since = clock.monotonic()  # requests received earlier have not passed this rate
        self._clock = clock
        self._worker_count = worker_count
        self._next = clock.monotonic()
        self._next_parked = self._next

    @property
    def interval(self) -> float:
        """Seconds between starts."""
        return max(1, self._worker_count()) / self.rate

    def reserve(self) -> float:
        """Reserve the next free start, and return the seconds until then (0 for now)."""
        now = self._clock.monotonic()
        due = max(self._next, now)
        self._next = due + self.interval
        return max(0.0, due - now - self._credit)

    @property
    def _credit(self) -> float:
        """The seconds by which a start may be early. The microsecond makes up for rounding."""
        return 0.0 if self.burst == 1 else max(0.0, self.burst / self.rate - self.interval) + 1e-6

    def cancel_reservation(self) -> None:
        """Cancel one reservation."""
        self._next -= self.interval

    def park(self) -> float:
        """Cancel the reservation of a task that will be parked on the broker, and return the seconds to park it.

        Each parked task waits longer than the previous one. With equal delays they would all return together, and most
        would have to be parked again.
        """
        self.cancel_reservation()
        now = self._clock.monotonic()
        due = max(self._next - self._credit, self._next_parked, now)
        self._next_parked = due + self.interval
        return due - now

    def forget_parked(self) -> None:
        """See RateLimits.forget_parked."""
        self._next_parked = 0.0


class SharedRate:
    """A task's cluster-wide rate limit. Requests queue here for starts, which the limit store hands out.

    Used only by the loop.
    """

    def __init__(
        self,
        name: str,
        rate: float,
        *,
        calls: LimitClient,
        timer: Timer,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        self.rate = rate
        self.burst = 1
        self.since = clock.monotonic()  # as in TokenBucket
        self._name = name
        self._client = calls
        self._timer = timer
        self._clock = clock
        self._call_soon = call_soon
        self._waiting: OrderedDict[object, OnStart] = OrderedDict()  # by ticket
        self._polling = False
        self._next_poll: TimerEntry | None = None  # None if none is scheduled, or one is in progress
        self._seconds, self._starts = 1.0 / rate, 1.0  # recent waiting time, and the starts granted in it
        self._last_at: float | None = None  # when the last reply arrived, if requests were still waiting afterwards
        self._next_parked = 0.0

    def change(self, rate: float) -> None:
        """Change the rate, also for the requests that are already waiting."""
        if rate != self.rate:
            self.rate, self.since = rate, self._clock.monotonic()
            self._seconds, self._starts = 1.0 / rate, 1.0

    @property
    def _pace(self) -> float:
        """The estimated seconds between starts in this worker, given that others use part of the rate."""
        return self._seconds / self._starts

    @property
    def delay(self) -> float:
        """The estimated seconds that a new request would wait."""
        return len(self._waiting) * self._pace

    def park(self) -> float:
        """Return the seconds to park a request on the broker, so that it returns after those parked before it."""
        now = self._clock.monotonic()
        due = max(now + self.delay, self._next_parked)
        self._next_parked = due + self._pace
        return due - now

    def forget_parked(self) -> None:
        """See RateLimits.forget_parked."""
        self._next_parked = 0.0

    def wait(self, start: OnStart) -> Callable[[], None]:
        """Queue for a start, and call ``start`` when one is granted. Return a function that cancels the wait."""
        ticket = object()
        self._waiting[ticket] = start
        if not self._polling:
            self._poll()
        return functools.partial(self._cancel_wait, ticket)

    def _cancel_wait(self, ticket: object) -> None:
        self._waiting.pop(ticket, None)
        if not self._waiting:
            self._last_at = None
            if self._next_poll is not None:  # the next request should not have to wait for this poll
                self._next_poll.cancel()
                self._next_poll, self._polling = None, False

    def _poll(self) -> None:
        self._next_poll = None
        self._polling = bool(self._waiting)
        if self._polling:
            self._client.call(functools.partial(self._call, len(self._waiting)))

    def _call(self, wanted: int) -> None:
        """Call the store. Runs in the LimitClient thread."""
        starts: Starts | None = None
        try:
            [starts] = self._client.store.reserve_all([StartsClaim(self._name, self.rate, wanted, self.burst)])
        finally:
            self._call_soon(functools.partial(self._on_reply, starts, wanted))

    def _on_reply(self, starts: Starts | None, wanted: int) -> None:
        if starts is None:
            self._last_at = None
            delay = RETRY_DELAY
        else:
            self._grant(starts)
            if starts.count == wanted:  # more may be available, for requests that arrived in the meantime
                self._poll()
                return
            delay = max(POLL_INTERVAL, starts.delay + starts.count / self.rate - HORIZON)
        # Add jitter, or one worker could always poll right after another that has taken all the starts.
        self._next_poll = self._timer.call_later(
            delay * random.uniform(0.5, 1.0), functools.partial(self._call_soon, self._poll)
        )

    def _grant(self, starts: Starts) -> None:
        self._update_pace(starts.count)
        for number in range(min(starts.count, len(self._waiting))):
            _, start = self._waiting.popitem(last=False)
            start(starts.delay + number / self.rate)

    def _update_pace(self, count: int) -> None:
        now = self._clock.monotonic()
        if self._last_at is not None:
            self._seconds = self._seconds * SMOOTHING + now - self._last_at
            self._starts = self._starts * SMOOTHING + count
        self._last_at = now if len(self._waiting) > count else None
