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
from typing import TYPE_CHECKING, Any, TypedDict, cast

from greenworker.base.clock import Clock
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.notation import Quota, is_plain, parse_rates
from greenworker.broker.limits.store import HORIZON, Starts, StartsClaim

if TYPE_CHECKING:
    from greenworker.broker.limits.quota_rates import QuotaRate
    from greenworker.broker.limits.quotas import Usage
    from greenworker.broker.limits.weights import Scale

POLL_INTERVAL = HORIZON / 5  # seconds between calls to the store while requests are waiting
RETRY_DELAY = 1.0  # the same, after a failed call
CATCH_UP = 0.2  # seconds by which starts may be late, as in a busy event loop, without lowering the rate
LATE_SHARE = 0.1  # of the interval, for which a start of a slow cluster-wide rate can still be taken
ROUNDING = 1e-6  # seconds


class StoreAccess(TypedDict):
    """What a cluster-wide rate needs to ask the limit store. See SharedRate."""

    calls: LimitClient
    clock: Clock
    call_soon: Callable[[Callable[[], None]], None]
    on_granted: Callable[[], None]


class RateLimits:
    """The rate limits of all tasks. The loop writes ``by_task``, and it is read for every message."""

    def __init__(
        self,
        access: StoreAccess | None = None,
        live_nodes: Callable[[], int] = lambda: 1,
        processes: int = 1,
        call_soon: Callable[[Callable[[], None]], None] = lambda function: function(),
    ) -> None:
        """Without ``access`` to a store, a cluster-wide rate is divided evenly among ``live_nodes``.

        Every other rate is divided among ``processes``. ``call_soon`` has a function called in the loop.
        """
        self.by_task: dict[str, Rate] = {}
        self.weighted: dict[str, tuple[QuotaRate, Scale]] = {}  # the same for lists of rates, and rates with weights
        self._access = access
        self._live_nodes = live_nodes
        self._processes = processes
        self._call_soon = call_soon
        self._shared: set[str] = set()  # tasks with a cluster-wide rate
        self._configured: dict[str, tuple[tuple[Quota, ...], str, int]] = {}  # task -> rates, budget, burst
        self._budgets: dict[str, Rate] = {}  # the limits that several tasks have together
        self._usage: dict[str, Usage] = {}  # of this worker's own quotas, which outlasts a change of them

    def configure(self, task_name: str, rate: str | float | None, budget: str, burst: int) -> None:
        """While this task has ``rate``, give it one limit with the others of ``budget``. Call this before ``limit``."""
        if budget or burst > 1:
            self._configured[task_name] = parse_rates(rate), budget, burst

    def share(self, task_name: str) -> None:
        """Make this task's rate limit cluster-wide, whatever its value. Call this before ``limit``."""
        self._shared.add(task_name)

    def is_shared(self, task_name: str) -> bool:
        """Return whether this task has a cluster-wide rate limit."""
        return task_name in self._shared and task_name in self.by_task

    def limit(self, task_name: str, rate: str | float | None, function: Callable[..., Any] = lambda: None) -> None:
        """Set a task's rate limit, or remove it with None. Raises ValueError for an invalid rate.

        ``function`` has the arguments that weights refer to.
        """
        quotas = parse_rates(rate)
        if not quotas:
            self.by_task.pop(task_name, None)
            self.weighted.pop(task_name, None)
            return
        limit = self._limit_for(task_name, quotas)
        if limit is self.by_task.get(task_name):
            return
        if is_plain(quotas):
            self.by_task[task_name] = limit
            self.weighted.pop(task_name, None)
            return
        from greenworker.broker.limits.weights import Scale  # imported lazily: most workers have no such rates

        self.weighted[task_name] = cast("QuotaRate", limit), Scale(quotas, function, self._call_soon)
        self.by_task[task_name] = limit

    def forget_parked(self) -> None:
        """Forget the starts planned for parked tasks, which may have been deleted on the broker.

        Tasks parked from now on do not wait behind them.
        """
        for limit in self.by_task.values():
            limit.forget_parked()

    def _limit_for(self, task_name: str, quotas: tuple[Quota, ...]) -> Rate:
        """Keep the task's Rate if possible, because a reconnect must not grant an extra start."""
        limit = self.by_task.get(task_name)
        configured, budget, _ = self._configured.get(task_name, ((), "", 1))
        if budget and _are_same(quotas, configured):
            if budget not in self._budgets:
                self._budgets[budget] = self._make(task_name, quotas, f"[{budget}]")
            return self._budgets[budget]
        if limit is None or limit is self._budgets.get(budget):
            return self._make(task_name, quotas, task_name)
        if isinstance(limit, SharedRate) and is_plain(quotas):
            limit.change(quotas[0].per_second)
        if _are_same(quotas, limit.quotas):
            return limit
        return self._make(task_name, quotas, task_name)

    def _make(self, task_name: str, quotas: tuple[Quota, ...], stored_name: str) -> Rate:
        is_shared = task_name in self._shared
        if is_shared and self._access is not None:
            limit = _shared_rate(stored_name, quotas, self._access)
        elif is_shared:
            limit = self._local_rate(stored_name, quotas, self._live_nodes)
        else:
            limit = self._local_rate(stored_name, quotas, lambda: self._processes)
        _, _, limit.burst = self._configured.get(task_name, ((), "", 1))
        return limit

    def _local_rate(self, name: str, quotas: tuple[Quota, ...], worker_count: Callable[[], int]) -> Rate:
        if is_plain(quotas):
            return TokenBucket(quotas[0].per_second, worker_count)
        from greenworker.broker.limits.quota_rates import LocalQuotas  # imported lazily, like Scale

        limit = LocalQuotas(quotas, worker_count, self._usage.get(name))
        self._usage[name] = limit.usage
        return limit


def _shared_rate(name: str, quotas: tuple[Quota, ...], access: StoreAccess) -> Rate:
    if is_plain(quotas):
        return SharedRate(name, quotas[0].per_second, **access)
    from greenworker.broker.limits.quota_rates import SharedQuotas  # imported lazily, like Scale

    return SharedQuotas(name, quotas, **access)


def _are_same(quotas: tuple[Quota, ...], others: tuple[Quota, ...]) -> bool:
    """Plain rates such as "60/m" and "1/s" differ only in how they are written."""
    if others and is_plain(quotas) and is_plain(others):
        return quotas[0].per_second == others[0].per_second
    return quotas == others


class Rate:
    """Allows ``rate`` evenly spaced starts per second, and a ``burst`` of them after a quiet time.

    Times are monotonic. The scheduler calls ``delay`` and ``take`` with its lock, and the loop the other methods.
    """

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.burst = 1
        self._next_parked = 0.0

    @property
    def quotas(self) -> tuple[Quota, ...]:
        """The rates that it enforces."""
        return (Quota(self.rate, 1.0),)

    @property
    def interval(self) -> float:
        """The least seconds between starts in this worker."""
        return 1 / self.rate

    @property
    def memory(self) -> float:
        """The seconds after its last start from which a new Rate would behave the same."""
        return self.burst * self.interval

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
        due = max(now + waiting / self.rate, self._next_parked)
        self._next_parked = due + 1 / self.rate
        return due - now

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
            self._delayed_until = now + delay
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
            pause = 0.0 if starts.count == wanted else max(POLL_INTERVAL, free_in)
        # Add jitter, or one worker could always ask right after another that has taken all the starts.
        self._ask_at = now + pause * random.uniform(0.5, 1.0)
        self._on_granted()
