"""What has been seen of one host. All of it is bounded, and times are monotonic."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from greenworker.base.observations import RATE_LIMITS

MAX_USUAL = 0.25  # the largest share of refusals that is still occasional
MAX_CALLERS = 20  # task names that are listed for a host
WINDOW = 60.0  # seconds that a host's figures cover, roughly
RECENT = 600.0  # seconds for which swallowed refusals are reported
OUTAGE_REFUSALS = 20  # in a row
CUSTOMER_REFUSALS = 5  # in a row, before a host is reported that only some runs of a task call
MAX_REPORT_DELAY = 2.0  # seconds for which a child holds back its calls
RATE_ANSWERS = 2  # times the slowest answer. A service that only limits the calls at once has room again sooner


@dataclass(slots=True)
class SwallowedRefusals:
    """Runs that succeeded although their last call to a host was refused."""

    runs: int = 0
    last_at: float = -math.inf
    is_user: bool = False  # see Host


class StartedCall(NamedTuple):
    """A call in progress. In a sample, it stands for ``weight`` calls."""

    began_at: float
    open_calls: float  # at its start; infinite if they are only estimated from a sample
    weight: int


class HostUser(Protocol):
    """See Caller."""

    name: str
    changed_hosts_at: float


class Host:
    """One host and port. Its ``users`` are the task names that call it in most runs."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.users: set[HostUser] = set()
        self.callers: dict[str, SwallowedRefusals] = {}  # by task name
        self.calls = 0
        self.open_calls = 0
        self.refusals = 0
        self.last_refusal = ""
        self.failures = 0  # calls that have failed in any way, including the refused ones
        self.failures_in_a_row = 0
        self.last_failure = ""
        self.failed_at = -math.inf
        self._sampled_at = -math.inf
        self._reported_late_at = -math.inf
        # These sums fade, so that they cover about WINDOW.
        self._faded_at = -math.inf
        self._recent_calls = 0.0
        self._recent_refusals = 0.0
        self._recent_seconds = 0.0
        self._recent_since = -math.inf  # when the calls began, or resumed after a pause
        self._slowest_answer = 0.0  # seconds
        # What its recent refusals have in common, for the doctor
        self._refused_at = -math.inf
        self._fewest_refused = math.inf  # calls at once
        self._accepted_at_refusal = 0.0  # calls in the minute before the last refusal
        self._share_at_refusal = 0.0  # of the calls in that minute that were refused
        self._refusing_since = math.inf  # without an answer in between
        self._in_a_row = 0  # refusals since then
        self._limits_rate = False

    def note_late_report(self, now: float) -> None:
        """Note that a child has held back a call, so that ``open_calls`` may lack those of the other children."""
        self._sampled_at = self._reported_late_at = now

    def count_start(self, task: str, now: float, weight: int = 1) -> StartedCall:
        self.calls += weight
        self.open_calls += weight
        if weight > 1:
            self._sampled_at = now
        if task not in self.callers and len(self.callers) < MAX_CALLERS:
            self.callers[task] = SwallowedRefusals()
        is_estimate = now < self._sampled_at + self._slowest_answer + 1
        return StartedCall(now, math.inf if is_estimate else self.open_calls, weight)

    def count_answer(self) -> None:
        """End a series of refusals. A streamed answer does that minutes before its call ends."""
        self._refusing_since = math.inf
        self._in_a_row = 0

    def count_end(self, call: StartedCall, now: float, seconds: float, refusal: str = "") -> None:
        self._fade(now)
        self.open_calls -= call.weight
        weight = 1 if refusal else call.weight  # no refused call is left out of a sample
        if self._recent_calls < 0.5:
            self._recent_since = now
        self._recent_calls += weight
        self._recent_seconds += weight * seconds
        if refusal:
            self._count_refusal(call, refusal, now)
        else:
            self._slowest_answer = max(self._slowest_answer, seconds)
            self.count_answer()

    def _count_refusal(self, call: StartedCall, refusal: str, now: float) -> None:
        if now > self._refused_at + RECENT:
            self._fewest_refused = math.inf
            self._refusing_since = math.inf
            self._limits_rate = False
        self._refusing_since = min(self._refusing_since, now)
        if 0 < RATE_ANSWERS * self._slowest_answer < now - self._refusing_since:
            self._limits_rate = True
        self.refusals += 1
        self._in_a_row += 1
        self.last_refusal = refusal
        self._recent_refusals += 1
        self._refused_at = now
        # A call that began alone may have been overtaken while it connected, and have met the others at the service.
        at_once = call.open_calls if call.open_calls > 1 else self.open_calls + 1
        self._fewest_refused = min(self._fewest_refused, at_once)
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
        is_refusing_service = bool(self.users) and now < self._refused_at + RECENT
        return is_refusing_service, self.open_calls + self._recent_calls

    def describe(self, now: float, count_runs: Callable[[str], int]) -> dict[str, Any]:
        """Return its row in ``inspect services``. ``count_runs`` returns how many tasks of a name are running."""
        self._fade(now)
        has_calls = self._recent_calls > 0.01
        # A fading sum takes minutes to fill: after one, it has only 63 % of that minute's calls.
        windows = max(now - self._recent_since, 0.001) / WINDOW
        filled = (1 - math.exp(-windows)) / min(windows, 1.0)
        running = self.open_calls
        if now < self._reported_late_at + MAX_REPORT_DELAY:  # short calls are reported only once they have ended
            average = round(self._recent_seconds / (WINDOW * (1 - math.exp(-windows))))
            running = max(running, min(average, sum(map(count_runs, self.callers))))
        return {
            "host": self.name,
            "tasks": sorted(self.callers),
            "running": running,
            "seconds": self._recent_seconds / self._recent_calls if has_calls else None,
            "calls_per_minute": round(self._recent_calls / filled),
            "refusals_per_minute": round(self._recent_refusals / filled),
            "refusals": self.refusals,
            "failures": self.failures,
            "last_failure": self.last_failure,
        }

    def swallowed(self, now: float) -> dict[str, Any]:
        """Return the recent runs that swallowed a refusal, by task name, and what the host has accepted."""
        at_once = self._fewest_refused - 1
        is_rate_limit = self.last_refusal in RATE_LIMITS and (self._limits_rate or not at_once)
        is_known = at_once < math.inf  # otherwise there has been only one burst of refusals, during a sample
        recent = {task: each for task, each in self.callers.items() if now < each.last_at + RECENT}
        refuses_all = self._in_a_row >= CUSTOMER_REFUSALS
        is_service = bool(self.users) and any(each.is_user for each in recent.values())
        return {
            "runs": {task: each.runs for task, each in recent.items() if each.is_user or refuses_all},
            "tasks": sorted(user.name for user in self.users) if now < self._refused_at + RECENT else [],
            "calls": self.refusals,
            "is_one_of_many": not is_service and refuses_all and bool(recent),
            "refusal": self.last_refusal,
            "at_once": at_once if is_known else None,
            "is_occasional": self._share_at_refusal <= MAX_USUAL,
            "per_minute": self._accepted_at_refusal if is_rate_limit else None,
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
        self._faded_at = max(self._faded_at, now)  # a late report has an earlier time
        self._recent_calls *= weight
        self._recent_refusals *= weight
        self._recent_seconds *= weight
        self._slowest_answer *= weight
