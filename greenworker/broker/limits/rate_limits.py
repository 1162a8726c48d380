"""Rate limits: how long a task's next start must wait, per worker or across the cluster.

The scheduler never blocks on the shared store. It reserves the starts for the next half second
(broker/limits/store.py), and requests more while it uses them. So a backlog drains at the full rate, however many
workers share it. Lists of rates, and rates with weights, are in broker/limits/quota_rates.py.
"""

from __future__ import annotations

import functools
import math
import random
from collections import deque
from collections.abc import Callable

from greenworker.base.clock import Clock
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.notation import Quota
from greenworker.broker.limits.store import HORIZON, Starts, StartsClaim

POLL_INTERVAL = HORIZON / 5  # seconds between calls to the store while requests are waiting
RETRY_DELAY = 1.0  # the same, after a failed call
CATCH_UP = 0.2  # seconds by which starts may be late, as in a busy event loop, without lowering the rate
LATE_SHARE = 0.1  # of the interval, for which a start of a slow cluster-wide rate can still be taken
ROUNDING = 1e-6  # seconds


class Rate:
    """Allows ``rate`` evenly spaced starts per second, and a ``burst`` of them after a quiet time.

    Times are monotonic. The scheduler calls ``delay`` and ``take`` with its lock, and the loop the other methods.
    """

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.burst = 1
        self.full_until = -math.inf  # as of the last ``delay``, there is no start before this
        self._next_parked = 0.0
        self._parked = 0  # as of the last ``park``

    @property
    def quotas(self) -> tuple[Quota, ...]:
        """The rates that it enforces."""
        return (Quota(self.rate, 1.0),)

    @property
    def quotas_in_starts(self) -> tuple[Quota, ...]:
        """The same without weights, as if each start weighed what recent ones have."""
        return self.quotas

    @property
    def interval(self) -> float:
        """The least seconds between starts in this worker."""
        return 1 / self.rate

    @property
    def memory(self) -> float:
        """The seconds after its last start from which a new Rate would behave the same."""
        return self.burst * self.interval

    def used_up_for(self, now: float) -> float:
        """Return the seconds for which a quota is known to be used up. The pause between two starts does not count."""
        return 0.0

    def delay(self, now: float, waiting: int) -> float:
        """Return the seconds until the next of ``waiting`` tasks may start, or 0 or less if it may now."""
        raise NotImplementedError

    def take(self, now: float, received_at: float) -> None:
        """Count the start of a task for which ``delay`` has just returned no delay."""
        raise NotImplementedError

    def park(self, now: float, waiting: int) -> float:
        """Return the seconds to park a task on the broker, so that it is back when ``waiting`` others have started.

        Each parked task waits longer than the previous one. With equal delays they would all return together, and most
        would have to be parked again. The delays assume the whole rate, even if other workers use a part of it: those
        may stop, and a task that is back too early is only parked again.
        """
        due = max(self._open_at(now) + waiting / self.rate, self._next_parked)
        self._parked = self.count_parked(now) + 1
        self._next_parked = due + 1 / self.rate
        return due - now

    def _open_at(self, now: float) -> float:
        return now

    def count_parked(self, now: float) -> int:
        """Return about how many tasks ``park`` has sent to the broker that are not back yet."""
        return max(0, min(self._parked, math.floor((self._next_parked - now) * self.rate)))

    def forget_parked(self) -> None:
        """See RateLimits.forget_parked."""
        self._next_parked = 0.0


class TokenBucket(Rate):
    """A rate of this worker. ``worker_count`` returns the number of workers that currently divide it."""

    def __init__(self, rate: float, worker_count: Callable[[], int] = lambda: 1) -> None:
        super().__init__(rate)
        self._worker_count = worker_count
        self._next = self._delayed_until = -math.inf

    @property
    def interval(self) -> float:
        return max(1, self._worker_count()) / self.rate

    def delay(self, now: float, waiting: int) -> float:
        credit = max(0.0, self.burst / self.rate - self.interval)
        delay = self._next - credit - now - ROUNDING
        if delay > 0:
            self._delayed_until = self.full_until = now + delay
        return delay

    def take(self, now: float, received_at: float) -> None:
        has_waited_for_rate = now < self._delayed_until + 2 * CATCH_UP
        earliest = max(now - CATCH_UP, received_at) if has_waited_for_rate else now
        self._next = max(self._next, earliest) + self.interval


class SharedRate(Rate):
    """A cluster-wide rate, whose starts the limit store hands out. ``on_granted`` is called when some have arrived."""

    def __init__(
        self,
        name: str,
        rate: float,
        *,
        calls: LimitClient,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        on_granted: Callable[[], None],
    ) -> None:
        super().__init__(rate)
        self._name = name
        self._client = calls
        self._clock = clock
        self._call_soon = call_soon
        self._on_granted = on_granted
        self._starts: deque[float] = deque()  # granted and not yet taken
        self._granted_rate = rate  # that of those starts
        self._taken = 0  # since one was last left unused, which is lost to all workers
        self._ask_at = 0.0  # infinite while a question is on its way

    def change(self, rate: float) -> None:
        """Change the rate, also for the requests that are already waiting."""
        if rate != self.rate:
            self.rate = rate
            self.forget_parked()
            if self._ask_at < math.inf:
                self._ask_at = 0.0

    def delay(self, now: float, waiting: int) -> float:
        starts = self._starts
        if self._granted_rate != self.rate:  # not in ``change``, which may run between this method and ``take``
            self._granted_rate = self.rate
            starts.clear()
        while starts and starts[0] < now - max(HORIZON, LATE_SHARE / self.rate):
            starts.popleft()
            self._taken = 0
        missing = waiting - len(starts)
        runs_out = not starts or starts[-1] < now + POLL_INTERVAL
        if missing > 0 and runs_out and now >= self._ask_at:
            self._ask_at = math.inf
            ask = functools.partial(self._ask, min(missing, self.burst + self._taken))
            self._call_soon(functools.partial(self._client.call, ask))
        return starts[0] - now - ROUNDING if starts else self._ask_at - now

    def take(self, now: float, received_at: float) -> None:
        self._starts.popleft()
        self._taken += 1

    def _ask(self, wanted: int) -> None:
        """Call the store. Runs in the LimitClient thread."""
        starts: Starts | None = None
        try:
            [starts] = self._client.store.reserve_all([StartsClaim(self._name, self.rate, wanted, self.burst)])
        finally:
            self._call_soon(functools.partial(self._on_reply, starts, wanted))

    def _on_reply(self, starts: Starts | None, wanted: int) -> None:
        now = self._clock.monotonic()
        if starts is None:
            pause = RETRY_DELAY
        else:
            self._starts.extend([now + starts.delay + number / self.rate for number in range(starts.count)])
            free_in = starts.delay + starts.count / self.rate - HORIZON
            self.full_until = now + starts.delay
            pause = 0.0 if starts.count == wanted else max(POLL_INTERVAL, free_in)
        # Add jitter, or one worker could always ask right after another that has taken all the starts.
        self._ask_at = now + pause * random.uniform(0.5, 1.0)
        self._on_granted()
