"""What has been seen of one host, and how many tasks may use it. All of it is bounded."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from greenworker.base.observations import RATE_LIMITS, CallEnded
from greenworker.execution.auto_concurrency.ceiling import OPEN, Ceiling
from greenworker.execution.auto_concurrency.fixed_limits import LOCK, fixed_limit_of
from greenworker.execution.auto_concurrency.quotas import Accounts, Quota

MAX_USUAL = 0.25  # the largest share of refusals that is still occasional
STALL_TIMEOUT = 30.0  # seconds without a start or an answer, after which one more task starts
MAX_CALLERS = 20  # task names that are listed for a host
WINDOW = 60.0  # seconds that a host's figures cover, roughly
RECENT = 600.0  # seconds for which swallowed refusals are reported
OUTAGE_REFUSALS = 20  # in a row
CUSTOMER_REFUSALS = 5  # in a row, before a host is reported that only some runs of a task call
RANDOM_REFUSALS = 30  # fewer can look random although a load near the capacity has caused them
QUOTA_ANSWERS = 2  # times the slowest answer. A service that only limits the calls at once has room again sooner


@dataclass(slots=True)
class SwallowedRefusals:
    """Runs that succeeded although their last call to a host was refused."""

    runs: int = 0
    last_at: float = -math.inf
    is_user: bool = False  # see Service


class Call(NamedTuple):
    """A call in progress: its position among the service's calls, and the tasks and calls at once at its start."""

    number: int
    began_at: float
    load: int
    open_calls: float  # infinite if they are only estimated from a sample
    weight: int = 1


class ServiceUser(Protocol):
    """See TaskState."""

    name: str
    changed_hosts_at: float
    running: int
    progress_at: float

    def may_call(self, service: Service) -> int: ...


class Service:
    """One host and port. Its ``ceiling`` applies to its ``users``, the task names that call it in most runs."""

    def __init__(self, host: str, floor: int, baseline: int, log: Callable[[str], object]) -> None:
        self.host = host
        self.ceiling = Ceiling(floor, baseline, MAX_USUAL, lambda text: self.users and log(text))
        self.quota = Quota(baseline)
        self.accounts = Accounts()
        self.users: set[ServiceUser] = set()
        self.fixed_limit = fixed_limit_of(host)
        self.fixed_users: set[ServiceUser] = set()  # the names that spend most of their time here, and have that limit
        self.runs: Counter[str] = Counter()  # the running tasks that have called it, by name
        self.active_at = self.warned_at = -math.inf
        self.refused_account = 0  # if only one account's rate limit has lowered the ceiling
        self.callers: dict[str, SwallowedRefusals] = {}
        self.calls = self.open_calls = self.refusals = 0
        self.last_refusal = ""
        self.failures = self.failures_in_a_row = 0  # calls that have failed in any way, including the refused ones
        self.last_failure = ""
        self.failed_at = -math.inf
        self._floor = floor
        self._fewest_refused = math.inf  # calls at once, at a recent refusal
        self._refused_at = self._faded_at = self._sampled_at = -math.inf
        self._recent_calls = self._recent_refusals = self._recent_seconds = 0.0
        self._recent_since = -math.inf  # when the calls began, or resumed after a pause
        self._accepted_at_refusal = 0.0  # calls in the minute before the last refusal
        self._share_at_refusal = 0.0  # of the calls in that minute that were refused
        self._slowest_answer = 0.0  # seconds, lately
        self._refusing_since = math.inf  # without an answer in between
        self._in_a_row = 0  # refusals since then
        self._has_quota = False

    @property
    def load(self) -> int:
        """The running tasks that have called it, or are expected to."""
        return self.runs.total() + sum(user.may_call(self) for user in self.users)

    def is_at_fixed_limit(self, user: ServiceUser) -> bool:
        """At a server, each name may run one task, so that a newsletter does not hold up a password reset."""
        running = sum(each.running for each in self.fixed_users)
        if self.fixed_limit is LOCK:
            return running > 0
        return user.running > 0 and running >= self._floor

    def is_full(self, now: float) -> bool:
        """Return whether no more tasks may start. After a stall one may, since the others may be waiting for it."""
        ceiling = self.ceiling
        return ceiling.state is not OPEN and self.load >= ceiling.limit and now < self.active_at + STALL_TIMEOUT

    def on_answer(self, call: Call, account: int, now: float, is_busy: Callable[[float], bool]) -> None:
        self._refusing_since = math.inf  # a stream may end only minutes later
        self._in_a_row = 0
        self.accounts.on_answer(account, now)
        self.quota.on_answer(call.load, call.began_at, now)
        self.ceiling.on_success(call.load, call.began_at, now, is_busy)
        if self.refused_account not in {0, account} and self.ceiling.state is not OPEN and self.accounts.others_succeed:
            self.ceiling.lift("it has refused only one account", now)

    def on_refusal(self, call: Call, seen: CallEnded, now: float) -> None:
        account = 0
        if seen.refusal in RATE_LIMITS:
            account = seen.account
            if self.accounts.on_refusal(account, now):
                return
        if self.ceiling.state is OPEN:
            self.refused_account = account if self.accounts.is_only_refused(account) else 0
        elif account != self.refused_account:
            self.refused_account = 0
        self.ceiling.chance.on_refusal(call.number)
        self.ceiling.on_failure(call.number, call.load, call.began_at, now, f"it refused calls ({seen.refusal})")

    def count_start(self, task: str, now: float, weight: int = 1) -> Call:
        self.calls += weight
        self.open_calls += weight
        if weight > 1:
            self._sampled_at = now
        if task not in self.callers and len(self.callers) < MAX_CALLERS:
            self.callers[task] = SwallowedRefusals()
        load = self.load
        is_estimate = now < self._sampled_at + self._slowest_answer + 1
        return Call(self.ceiling.begin(load, now), now, load, math.inf if is_estimate else self.open_calls, weight)

    def count_end(self, now: float, seconds: float, refusal: str, open_at_start: float, weight: int = 1) -> None:
        self._fade(now)
        self.active_at = now
        self.open_calls -= weight
        if refusal:  # none of those is left out of a sample
            weight = 1
        if self._recent_calls < 0.5:
            self._recent_since = now
        self._recent_calls += weight
        self._recent_seconds += weight * seconds
        if not refusal:
            self._slowest_answer = max(self._slowest_answer, seconds)
            self._refusing_since = math.inf
            self._in_a_row = 0
            return
        if now > self._refused_at + RECENT:
            self._fewest_refused = self._refusing_since = math.inf
            self._has_quota = False
        self._refusing_since = min(self._refusing_since, now)
        self._has_quota |= 0 < QUOTA_ANSWERS * self._slowest_answer < now - self._refusing_since
        self.refusals += 1
        self._in_a_row += 1
        self.last_refusal = refusal
        self._recent_refusals += 1
        self._refused_at = now
        self._fewest_refused = min(self._fewest_refused, open_at_start)
        self._accepted_at_refusal = self._recent_calls - self._recent_refusals
        self._share_at_refusal = self._recent_refusals / self._recent_calls

    def count_failure(self, failure: str, now: float) -> None:
        self.failures += 1
        self.failures_in_a_row += 1
        self.last_failure = failure
        self.failed_at = now

    def count_swallowed(self, task: str, now: float, *, is_user: bool = True) -> None:
        if (swallowed := self.callers.get(task)) is not None:
            if now > swallowed.last_at + RECENT:
                swallowed.runs = 0
                swallowed.is_user = False
            swallowed.is_user |= is_user
            swallowed.runs += 1
            swallowed.last_at = now

    def activity(self, now: float) -> tuple[bool, float]:
        """Return a key that sorts the hosts which matter most last."""
        self._fade(now)
        is_limiting = bool(self.users) and now < self._refused_at + RECENT
        return is_limiting, self.open_calls + self._recent_calls

    def describe(self, now: float) -> dict[str, Any]:
        """Return its row in ``inspect services``."""
        self._fade(now)
        limit, reason = self.explain(now, is_fixed=bool(self.fixed_users))
        has_calls = self._recent_calls > 0.01
        # A fading sum takes minutes to fill: after one, it has only 63 % of that minute's calls.
        windows = max(now - self._recent_since, 0.001) / WINDOW
        filled = (1 - math.exp(-windows)) / min(windows, 1.0)
        return {
            "host": self.host,
            "tasks": sorted(self.callers),
            "running": self.open_calls,
            "seconds": self._recent_seconds / self._recent_calls if has_calls else None,
            "calls_per_minute": round(self._recent_calls / filled),
            "refusals_per_minute": round(self._recent_refusals / filled),
            "refusals": self.refusals,
            "failures": self.failures,
            "last_failure": self.last_failure,
            "limit": limit,
            "reason": reason,
        }

    def explain(self, now: float, *, is_fixed: bool) -> tuple[int | None, str]:
        """Return the limit on its tasks at once, if there is one, and the reason."""
        if self.users and now < self.quota.paused_until:
            return 0, f"its quota is spent, so its tasks pause for up to {self.quota.paused_until - now:.0f} s"
        if is_fixed:
            return 1 if self.fixed_limit is LOCK else self._floor, self.fixed_limit.reason
        if not self.users or self.ceiling.state is OPEN:
            return None, ""
        return int(self.ceiling.limit), self.ceiling.reason

    def swallowed(self, now: float) -> dict[str, Any]:
        """Return the recent runs that swallowed a refusal, by task name, and what the service has accepted."""
        is_conclusive = self.refusals >= RANDOM_REFUSALS or self._fewest_refused <= self._floor
        at_once = 0 if self.ceiling.fails_at_random and is_conclusive else self._fewest_refused - 1
        is_quota = self.last_refusal in RATE_LIMITS and (self._has_quota or not at_once)
        is_known = at_once < math.inf  # otherwise there has been only one burst of refusals, during a sample
        recent = {task: each for task, each in self.callers.items() if now < each.last_at + RECENT}
        refuses_all = self._in_a_row >= CUSTOMER_REFUSALS
        return {
            "runs": {task: each.runs for task, each in recent.items() if each.is_user or refuses_all},
            "tasks": sorted(user.name for user in self.users) if now < self._refused_at + RECENT else [],
            "calls": self.refusals,
            "is_one_of_many": not (self.users and any(each.is_user for each in recent.values()))
            and refuses_all
            and bool(recent),
            "refusal": self.last_refusal,
            "at_once": at_once if is_known else None,
            "is_occasional": self._share_at_refusal <= MAX_USUAL and not self.ceiling.learned,
            "per_minute": self._accepted_at_refusal if is_quota else None,
        }

    def outage(self, now: float) -> dict[str, Any] | None:
        if self._in_a_row < OUTAGE_REFUSALS or now > self._refused_at + RECENT:
            return None
        # A burst for one customer makes a task the user of that customer's host.
        has_changed_hosts = any(user.changed_hosts_at > -math.inf for user in self.users)
        return {
            "tasks": sorted(user.name for user in self.users) or sorted(self.callers),
            "is_one_of_many": not self.users or has_changed_hosts,
            "refusal": self.last_refusal,
            "calls": self._in_a_row,
        }

    def _fade(self, now: float) -> None:
        weight = math.exp(min(0.0, self._faded_at - now) / WINDOW)
        self._faded_at = now
        self._recent_calls *= weight
        self._recent_refusals *= weight
        self._recent_seconds *= weight
        self._slowest_answer *= weight
