"""Which hosts each task name calls, and what has been seen of each host. All of it is bounded."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from greenworker.adaptive.service_limit import ServiceLimit
from greenworker.adaptive.task_limit import TaskLimit
from greenworker.base.observations import TOO_MANY_REQUESTS

MAIN_SHARE = 0.4  # of a name's calls; less than half, for a task that fetches from one service and sends to another
MAX_COUNTED_RUNS = 500  # after which a name's counts are halved, so that they follow a change
MAX_COUNTED_HOSTS = 200  # likewise
MAX_CALLERS = 20  # task names that are listed for a host
WINDOW = 60.0  # seconds that a host's figures cover, roughly
RECENT = 600.0  # seconds for which swallowed refusals are reported
QUOTA_ANSWERS = 2  # times the slowest answer. A service that only limits the calls at once has room again sooner


@dataclass(slots=True)
class SwallowedRefusals:
    """Runs that succeeded although their last call to a host was refused."""

    runs: int = 0
    last_at: float = -math.inf


class Service:
    """One host and port. Its ``limit`` applies to its ``users``, the task names that send it most of their calls."""

    def __init__(self, host: str, floor: int, log: Callable[[str], object]) -> None:
        self.host = host
        self.limit = ServiceLimit(floor, log)
        self.users: set[TaskState] = set()
        self.mail_senders: set[TaskState] = set()
        self.has_logged_mail = False
        self.callers: dict[str, SwallowedRefusals] = {}
        self.calls = self.open_calls = self.refusals = 0
        self.last_refusal = ""
        self._floor = floor
        self._fewest_refused = math.inf  # calls at once, at a recent refusal
        self._refused_at = self._faded_at = -math.inf
        self._recent_calls = self._recent_refusals = self._recent_seconds = 0.0
        self._accepted_at_refusal = 0.0  # calls in the minute before the last refusal
        self._slowest_answer = 0.0  # seconds, lately
        self._refusing_since = math.inf  # without an answer in between
        self._has_quota = False

    @property
    def tasks(self) -> int:
        """The running tasks of its users."""
        return sum(each.running for each in self.users)

    @property
    def is_mail_full(self) -> bool:
        return sum(each.running for each in self.mail_senders) >= self._floor

    def count_start(self, task: str) -> None:
        self.calls += 1
        self.open_calls += 1
        if task not in self.callers and len(self.callers) < MAX_CALLERS:
            self.callers[task] = SwallowedRefusals()

    def count_end(self, now: float, seconds: float, refusal: str, open_at_start: int) -> None:
        self._fade(now)
        self.open_calls -= 1
        self._recent_calls += 1
        self._recent_seconds += seconds
        if not refusal:
            self._slowest_answer = max(self._slowest_answer, seconds)
            self._refusing_since = math.inf
            return
        if now > self._refused_at + RECENT:
            self._fewest_refused = self._refusing_since = math.inf
            self._has_quota = False
        self._refusing_since = min(self._refusing_since, now)
        self._has_quota |= 0 < QUOTA_ANSWERS * self._slowest_answer < now - self._refusing_since
        self.refusals += 1
        self.last_refusal = refusal
        self._recent_refusals += 1
        self._refused_at = now
        self._fewest_refused = min(self._fewest_refused, open_at_start)
        self._accepted_at_refusal = self._recent_calls - self._recent_refusals

    def count_swallowed(self, task: str, now: float) -> None:
        if (swallowed := self.callers.get(task)) is not None:
            if now > swallowed.last_at + RECENT:
                swallowed.runs = 0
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
        limit, reason = self.explain(now, for_mail=bool(self.mail_senders))
        has_calls = self._recent_calls > 0.01
        return {
            "host": self.host,
            "tasks": sorted(self.callers),
            "running": self.open_calls,
            "seconds": self._recent_seconds / self._recent_calls if has_calls else None,
            "calls_per_minute": round(self._recent_calls),
            "refusals_per_minute": round(self._recent_refusals),
            "refusals": self.refusals,
            "limit": limit,
            "reason": reason,
        }

    def explain(self, now: float, *, for_mail: bool) -> tuple[int | None, str]:
        """Return the limit on its tasks at once, if there is one, and the reason."""
        limit = self.limit
        quota = limit.quota
        if self.users and quota.is_spent:
            pause = max(0.0, quota.next_start_at - now)
            return int(not pause), f"it answers most calls with 429, so the next task starts in {pause:.0f} s"
        if for_mail:
            return self._floor, "a mail server gets one task per core, unless max_running is set"
        if not self.users:
            return None, ""
        # Without a ceiling, the limit grows with every answer until it no longer matters.
        is_limited = limit.ceiling < math.inf or limit.limit <= 2 * max(self.tasks, self._floor)
        count = int(limit.limit) if is_limited else None
        if spacing := quota.spacing(now):
            return count, f"it has a quota, so {60 / spacing:.0f} tasks start in a minute"
        return count, limit.reason

    def swallowed(self, now: float) -> dict[str, Any]:
        """Return the recent runs that swallowed a refusal, by task name, and what the service has accepted."""
        at_once = 0 if self.limit.refuses_at_random else self._fewest_refused - 1
        is_quota = self.last_refusal == TOO_MANY_REQUESTS and (self._has_quota or not at_once)
        return {
            "runs": {task: each.runs for task, each in self.callers.items() if now < each.last_at + RECENT},
            "refusal": self.last_refusal,
            "at_once": at_once,
            "per_minute": self._accepted_at_refusal if is_quota else None,
        }

    def _fade(self, now: float) -> None:
        weight = math.exp(min(0.0, self._faded_at - now) / WINDOW)
        self._faded_at = now
        self._recent_calls *= weight
        self._recent_refusals *= weight
        self._recent_seconds *= weight
        self._slowest_answer *= weight


class HostShares:
    """Counts a task name's recent calls by host, and the runs that have made any."""

    def __init__(self) -> None:
        self._calls: Counter[str] = Counter()
        self._runs: Counter[str] = Counter()
        self._all_calls = self._all_runs = 0.0

    def add(self, host: str, *, is_first_of_run: bool, is_first_to_host: bool) -> None:
        if self._all_runs >= MAX_COUNTED_RUNS or len(self._calls) >= MAX_COUNTED_HOSTS:
            self._calls = Counter({key: count // 2 for key, count in self._calls.items() if count > 1})
            self._runs = Counter({key: self._runs[key] // 2 for key in self._calls})
            self._all_calls /= 2
            self._all_runs /= 2
        self._calls[host] += 1
        self._runs[host] += is_first_to_host
        self._all_calls += 1
        self._all_runs += is_first_of_run

    def is_regular(self, host: str) -> bool:
        """Return whether most runs call ``host``, and not as one of dozens."""
        return 2 * self._runs[host] > self._all_runs and 10 * self._calls[host] > self._all_calls

    def is_main(self, host: str) -> bool:
        return self.is_regular(host) and self._calls[host] >= MAIN_SHARE * self._all_calls


class TaskState:
    """What the adaptive limits know of a task name. ``limit`` is None unless ``concurrency = auto``."""

    def __init__(self, name: str, limit: TaskLimit | None) -> None:
        self.name = name
        self.limit = limit
        self.running = 0  # the pool counts them
        self.hosts = HostShares()
        self.services: list[Service] = []  # those that get most of its calls
        self.mail_server: Service | None = None
        self.ended = 0
        self.logged_errors = 0  # runs
        self.calling_share = 0.0  # of its recent runs, like the next
        self.refused_share = 0.0
        self.mail_seconds = 0.0  # of an average run, like the next
        self.seconds = 0.0
        self.measured_end_at = -math.inf  # when memory was last measured right after one of its runs

    def is_at_limit(self, now: float) -> bool:
        """Return whether no more of its tasks may start."""
        if self.limit is None:
            return False
        return self.running >= self.limit.limit or self.full_service(now) is not None

    def full_service(self, now: float) -> Service | None:
        """Return the service that keeps its tasks from starting, if any."""
        server = self.mail_server
        if server is not None and self.running and server.is_mail_full:
            return server
        for service in self.services:
            if service is not server and service.limit.is_full(now, service.tasks):
                return service
        return None

    def update_services(self, called: Service) -> None:
        """Decide again which services get most of its calls."""
        candidates = dict.fromkeys([*self.services, called])
        self.services = [each for each in candidates if self.hosts.is_main(each.host)]
        for service in candidates:
            if service in self.services:
                service.users.add(self)
            else:
                service.users.discard(self)

    def set_mail_server(self, server: Service | None) -> None:
        if self.mail_server is not None:
            self.mail_server.mail_senders.discard(self)
        self.mail_server = server
        if server is not None:
            server.mail_senders.add(self)
