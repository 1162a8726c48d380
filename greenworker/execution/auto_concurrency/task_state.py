"""Which services a task name uses, how its calls fare, and which of the limits holds its tasks."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Sequence

from greenworker.execution.auto_concurrency.fixed_limits import FIXED_SHARE, LOCK
from greenworker.execution.auto_concurrency.quotas import CUSTOMER_TIME
from greenworker.execution.auto_concurrency.services import STALL_TIMEOUT, Service
from greenworker.execution.auto_concurrency.task_limit import MEASURING, TaskLimit

RECENT_RUNS = 16  # of which most must have called a service for its limit to apply
MAX_HOSTS = 10  # a run that calls more has no service of its own
ONE_HOST = 1.5  # hosts in an average run
RUN_WEIGHT = 0.1  # of one run, in a name's averages
CALL_WEIGHT = 0.05  # of one call, in the share of refused calls
FAILING_TIME = 30.0  # seconds after its last failure, in which a name shares the baseline
RECENT_HOLDS = 5  # of a lock, of which most must have outlasted its timeout
ACCEPTED_AFTER = 4  # times the duration of a refused run; a run that lasts longer has not been refused


class Refusals:
    """Keeps a task name at its floor while most of its calls are refused, whichever hosts and accounts they go to.

    The tasks that were running before do not count. Otherwise one customer's burst of refusals would stop the others
    until all of those had ended.
    """

    def __init__(self, floor: int) -> None:
        self.limit = math.inf
        self._floor = floor
        self._share = 0.0
        self._since = self._refused_at = -math.inf
        self._earlier = 0  # running tasks from before most calls were refused
        self._run_seconds = 0.0  # until the last refusal
        self._answers = 0  # since then

    def on_call_started(self) -> None:
        self._share *= 1 - CALL_WEIGHT
        if self._share < 0.5:
            self.limit = math.inf

    def on_refusal(self, started_at: float, now: float, running: int) -> None:
        if self._share < 0.5:
            self._since = now
            self._earlier = running
        self._share = min(1.0, self._share + CALL_WEIGHT)
        self._refused_at = now
        self._run_seconds = now - started_at
        self._answers = 0
        if self._share >= 0.5:
            self.limit = self._floor + self._earlier

    def on_answer(self) -> None:
        self._answers += 1
        if self._answers >= self._floor:
            self.limit = math.inf

    def on_ended(self, started_at: float) -> None:
        if started_at <= self._since and self._earlier:
            self._earlier -= 1
            self.limit -= 1

    def on_backlog(self, now: float, ages: Sequence[float]) -> None:
        """Lift the limit if the calls since the last refusal are accepted, though they have no answers yet."""
        self._earlier = sum(age >= now - self._since for age in ages)
        self.limit = self._floor + self._earlier
        oldest = now - self._refused_at + self._run_seconds
        if sum(ACCEPTED_AFTER * self._run_seconds < age <= oldest for age in ages) >= min(2, self._floor):
            self.limit = math.inf


class FailingNames:
    """The task names that fail even at the baseline. They share it, or each would use up its backlog as fast."""

    def __init__(self, baseline: int) -> None:
        self._baseline = baseline
        self.failed_at: dict[TaskState, float] = {}  # until the name's next success

    def holds(self, task: TaskState, running: int, now: float) -> bool:
        """Return whether ``task``, which is one of them, has to leave room for the others."""
        others = sum(each.running for each in self.failed_at if each is not task)
        return others > 0 and others + running >= self._baseline and now < self.failed_at[task] + FAILING_TIME


class TaskState:
    """What the adaptive limits know of a task name. ``limit`` is None unless ``concurrency = auto``."""

    def __init__(self, name: str, limit: TaskLimit | None, floor: int = 1, failing: FailingNames | None = None) -> None:
        self.name = name
        self.limit = limit
        self.running = 0  # the scheduler counts them
        self.calling = 0  # those of them that have made a call
        self.refusals = Refusals(floor)
        self.services: list[Service] = []  # those that most of its recent runs have called
        self.fixed_service: Service | None = None  # see fixed_rules
        self.login_server: Service | None = None  # the same for mail and SSH, even if the concurrency is fixed
        self.progress_at = -math.inf  # it stands still while a run hangs
        self.ssh_host = ""  # of its last login
        self.locks: set[str] = set()  # the first two that it has waited for or held
        self.long_holds: deque[bool] = deque(maxlen=RECENT_HOLDS)  # whether each has outlasted the lock's timeout
        self.ended = 0
        self.logged_errors = 0  # runs
        self.calling_share = 0.0  # of its recent runs
        self.hosts_per_run = 1.0  # of an average run with calls, like the next
        self.calling_seconds = 0.0
        self.lock_seconds = 0.0  # the part of ``fixed_seconds`` under a Redis lock
        self.fixed_seconds = 0.0  # of an average run, like the next
        self.seconds = 0.0
        self.measured_end_at = -math.inf  # when memory was last measured right after one of its runs
        self.last_hosts: set[Service] = set()
        self.changed_hosts_at = -math.inf  # when two runs in a row last had no host in common
        self._failing = failing or FailingNames(floor)
        self._recent: deque[Sequence[Service]] = deque()
        self._counts: Counter[Service] = Counter()

    @property
    def calls_one_host(self) -> bool:
        """Whether the first call of a run shows which service it uses."""
        return self.hosts_per_run < ONE_HOST

    @property
    def has_several_locks(self) -> bool:
        return len(self.locks) > 1

    @property
    def skips_at_lock(self) -> bool:
        """Whether it holds its lock for longer than its runs wait for it. They are then meant to give up."""
        return 2 * sum(self.long_holds) > len(self.long_holds)

    @property
    def fails_at_baseline(self) -> bool:
        assert self.limit is not None
        ceilings = (self.limit.failures, *(service.ceiling for service in self.services))
        return self.refusals.limit < math.inf or any(ceiling.is_down for ceiling in ceilings)

    def has_other_hosts(self, now: float) -> bool:
        """Return whether its runs have lately called different hosts, as with customers' webhooks."""
        return now < self.changed_hosts_at + CUSTOMER_TIME

    def may_call(self, service: Service) -> int:
        """Return how many of its running tasks have not called ``service`` yet, and are expected to."""
        return self.running - (self.calling if self.calls_one_host else service.runs[self.name])

    def add_run(self, hosts: Sequence[Service]) -> None:
        """Count the hosts of a run, and decide again which services it uses."""
        if len(hosts) > MAX_HOSTS:
            hosts = ()
        self._recent.append(hosts)
        self._counts.update(hosts)
        if len(self._recent) > RECENT_RUNS:
            for service in self._recent.popleft():
                self._counts[service] -= 1
                if not self._counts[service]:
                    del self._counts[service]
        for service in self.services:
            service.users.discard(self)
        self.services = [service for service, count in self._counts.items() if 2 * count > len(self._recent)]
        for service in self.services:
            service.users.add(self)

    def set_fixed_service(self, server: Service | None) -> None:
        if self.fixed_service is not None:
            self.fixed_service.fixed_users.discard(self)
        self.fixed_service = server
        if server is not None:
            server.fixed_users.add(self)

    def is_experimenting(self, now: float) -> bool:
        """Return whether one of its limits is being tested. A second experiment would falsify the first."""
        assert self.limit is not None
        ceilings = (self.limit.failures, *(service.ceiling for service in self.services))
        return self.limit.phase is MEASURING or any(ceiling.is_experimenting(now) for ceiling in ceilings)

    def is_at_limit(self, now: float, starting: int = 0) -> bool:
        """Return whether no more of its tasks may start, beside those that are running or ``starting``."""
        if self.limit is None:
            return False
        running = self.running + starting
        if self in self._failing.failed_at and self._failing.holds(self, running, now):
            return True
        return running >= self.limit.limit or running >= self.refusals.limit or self.full_service(now) is not None

    def full_service(self, now: float) -> Service | None:
        """Return the service that keeps its tasks from starting, if any."""
        server = self.fixed_service
        if server is not None and server.is_at_fixed_limit(self):
            return server
        for service in self.services:
            if service is not server and service.is_full(now):
                return service
        return None

    def would_wait_for_lock(self, now: float) -> bool:
        """Return whether another run needs the lock under which it does most of its work."""
        lock = self.fixed_service
        if lock is None or lock.fixed_limit is not LOCK or self.fixed_seconds <= FIXED_SHARE * self.seconds:
            return False
        return any(each.running and now < each.progress_at + STALL_TIMEOUT for each in lock.fixed_users)  # it may hang

    def paused_service(self, now: float) -> Service | None:
        """Return the service whose spent quota has paused it, if any."""
        for service in self.services:
            if now < service.quota.paused_until:
                return service
        return None
