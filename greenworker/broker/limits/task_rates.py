"""Which Rate each task has, as its ``rate_limit`` and its scope say."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypedDict, cast

from greenworker.base.clock import Clock
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.notation import Quota, is_plain, parse_rates
from greenworker.broker.limits.rate_limits import Rate, SharedRate, TokenBucket

if TYPE_CHECKING:
    from greenworker.broker.limits.quota_rates import QuotaRate
    from greenworker.broker.limits.quotas import Usage
    from greenworker.broker.limits.weights import Scale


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

    def budget_of(self, task_name: str) -> str:
        """Return the pattern of the tasks that have this one's rate together, or else its name."""
        _, budget, _ = self._configured.get(task_name, ((), "", 1))
        is_pooled = budget in self._budgets and self._budgets[budget] is self.by_task.get(task_name)
        return budget if is_pooled else task_name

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
