"""What is measured about each task name and each run. The gates decide by these figures."""

from __future__ import annotations

import math
import threading
from collections import deque
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from greenworker.base.clock import Clock
from greenworker.base.observations import CallEnded, Earlier, Observation, ReceiverFailed, ResultAwaited
from greenworker.broker.limits.calls.waits import HostWaits
from greenworker.execution.calls.callers import Caller
from greenworker.execution.calls.counts import CallCounts, Observed
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Failed, Outcome, Rejected, Requeued, Retried, Revoked, TimedOut
from greenworker.execution.request import Request
from greenworker.execution.scheduling.database_turns import DatabaseLimit
from greenworker.execution.scheduling.sampling import WATCHED_RUNS, CallSampler
from greenworker.execution.scheduling.symptoms import Symptom, symptom_of
from greenworker.execution.scheduling.tally import RunTally
from greenworker.execution.scheduling.waits import RATE, Wait
from greenworker.pool.slots import JobRun

if TYPE_CHECKING:
    from greenworker.broker.limits.calls.status import HostStatus

BATCH_TIME = 0.02  # seconds of CPU time that a batch of starts should take: see execution/scheduling/pacer
WAIT_LIFETIME = 0.5  # seconds for which a gate's answer counts as the reason; it is renewed while it holds
# A rate limit counts as the reason for waiting if it holds tasks for more than this share of the time. A generous rate
# also makes tasks wait, but only between two starts of a batch.
RATE_BOUND = 0.25
RATE_WEIGHT = 0.05  # the weight of one of the scheduler's checks in that share, which then covers about a second
RUN_WEIGHT = 0.1  # the weight of one run in a task name's averages
DATABASE_MEMORY = 20  # after this many runs without the database, a task name no longer counts as using it
# A task name counts as meeting a full connection pool of the project until the runs that were running at that time,
# and this many more, have ended.
POOL_MEMORY = 20
# A task name counts as waiting for other tasks' results until its running tasks, and this many more, have ended.
RESULT_MEMORY = 20
MAX_OBSERVATIONS = 100_000  # bounds the observations from native threads that wait for the hub's thread to apply them
NO_WAITS = {"waiting": 0, "wait_seconds": None}  # see HostWaits
NO_LIMITS = {  # see HostStatus
    **dict.fromkeys(("limit", "running_scope", "rate_limit", "rate_scope", "pause_seconds", "pause_reason")),
    "reason": "",
}


class TaskStats:
    """The figures of one task name.

    Times are monotonic. Any thread may change the counts of tasks that are in the database or wait for a pool.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.caller = Caller(name)
        # Written by the scheduler
        self.queue = ""  # the queue of its latest request
        self.received = 0  # requests, in total
        self.ended = 0  # runs, in total
        self.tally = RunTally()
        self.sampler = CallSampler()
        self.running = 0
        self.waiting = 0
        self.asking = 0  # requests that are suspended briefly, with a claim to a slot
        self.starting = 0  # requests in the batch that is being put together
        self.started_at = 0.0
        self._wait: Wait | None = None
        self._wait_at = -math.inf
        self._rate_wait_at = -math.inf
        self._rate_share = 0.0
        self.awaits_results = 0  # for the look-ahead; counts down with each run: see RESULT_MEMORY
        # For the pacer
        self.cost = BATCH_TIME  # the CPU time from a task's start until the loop is idle again
        # For the database gate
        self.database = DatabaseLimit()
        self.uses_database = 0  # counts down with each run: see DATABASE_MEMORY
        self.has_skipped_database = False  # whether its last run did without the database
        self.meets_full_pool = 0  # counts down with each run: see POOL_MEMORY
        self.in_database = 0
        self.pool_waiters = 0
        self.left_database_at = 0.0
        self.database_uses = 1.0  # how often an average run uses the database
        self.outside = 0.0  # the seconds that an average run spends outside the database

    def note_wait(self, wait: Wait, now: float) -> None:
        """Record what keeps its next task from starting."""
        if wait is RATE:
            self._rate_wait_at = now
        else:
            self._wait = wait
            self._wait_at = now

    def sample_wait(self, now: float, checks: int) -> None:
        """Update the share of the time in which its rate limit is the reason. ``checks`` intervals have passed."""
        is_rate = self._rate_wait_at >= max(self._wait_at, now - WAIT_LIFETIME)
        self._rate_share += checks * RATE_WEIGHT * (is_rate - self._rate_share)

    def held_by(self, now: float) -> Wait | None:
        """Return what mostly keeps its tasks from starting, or None if they start as fast as the loop allows."""
        if self._rate_share > RATE_BOUND:
            return RATE
        if now < self._wait_at + WAIT_LIFETIME:
            return self._wait
        return None


class TaskRun(JobRun):
    """The run of a request. ``request`` is None once the run has been counted."""

    __slots__ = (
        "database_since",
        "database_time",
        "database_uses",
        "has_failed",
        "has_succeeded",
        "observed",
        "pool_waits",
        "request",
        "statistics",
        "stats",
        "symptom",
    )

    request: Request | None
    stats: TaskStats
    statistics: Statistics
    symptom: Symptom | None
    has_succeeded: bool  # a run that was revoked or requeued has neither succeeded nor failed
    has_failed: bool
    observed: Observed | None
    pool_waits: int
    database_since: float
    database_time: float
    database_uses: int

    @property
    def may_report_late(self) -> bool:
        """Whether its child may hold back the reports of successful calls."""
        is_watched = self.stats.started_at < self.stats.sampler.watches_calls_until
        return self.stats.ended >= WATCHED_RUNS and not is_watched

    def on_pool_wait(self, change: int) -> None:
        """Note that its task begins (1) or ends (-1) a wait for a library's connection pool, in any thread."""
        if self.request is not None:
            self.statistics.connection_users.add(self.stats.name)
            self.pool_waits += change
            self.stats.pool_waiters += change
            self.stats.meets_full_pool = POOL_MEMORY + self.stats.running

    def observe(self, seen: Observation) -> None:
        """Record what a hook has seen its task do. Any thread may call this."""
        self.statistics.on_observed(self, seen)


class Statistics(Middleware):
    """The figures of all task names, and in ``calls`` those of the hosts that they call.

    As middleware it notes which runs have not ended well. Otherwise the scheduler calls it, with its lock.
    """

    def __init__(self, clock: Clock, *, is_green: bool, lock: AbstractContextManager[Any] | None = None) -> None:
        """``lock`` is the scheduler's. Hold it to read ``calls``, which the slots of a native pool change."""
        self.lock = lock or nullcontext()
        self.calls = CallCounts()
        self.by_name: dict[str, TaskStats] = {}  # no more than there are registered tasks
        self.connection_users: set[str] = set()  # the names that have used the database or waited for a pool
        self.hub_thread = threading.get_native_id() if is_green else None
        self.host_waits = HostWaits()  # a worker with [host PATTERN] replaces it with its own
        self.host_status: HostStatus | None = None  # such a worker also sets this
        self.samples = False  # whether it is enough to observe some of a busy name's runs; set by the worker
        self._now = clock.monotonic
        self._observations: deque[tuple[TaskRun, Observation, float]] = deque(maxlen=MAX_OBSERVATIONS)

    def add_name(self, name: str) -> TaskStats:
        stats = TaskStats(name)
        self.by_name[name] = stats
        return stats

    def services(self) -> dict[str, dict[str, Any]]:
        """Return what has been observed of the busiest hosts that tasks call, with their limits and the waits."""
        waits = self.host_waits.report()
        limited = [*waits, *self.host_waits.named_hosts()]
        with self.lock:
            self.apply_observations()
            rows = self.calls.services(self._now(), also=limited, count_runs=lambda task: self.by_name[task].running)
        for host, row in rows.items():
            row.update(NO_WAITS | NO_LIMITS | waits.get(host, {}))
            if self.host_status is not None:
                row.update(self.host_status.describe(host))
        return rows

    # --- during a run -----------------------------------------------------------------------------------------------

    def on_started(self, run: TaskRun, stats: TaskStats, now: float) -> None:
        stats.running += 1
        stats.started_at = now
        run.request = run.subject
        run.stats = stats
        run.statistics = self
        run.symptom = None
        run.has_succeeded = True
        run.has_failed = False
        run.observed = None
        run.pool_waits = 0
        run.database_time = 0
        run.database_uses = 0
        if self.samples:
            run.subject.call_weight = stats.sampler.weigh(now)

    def on_observed(self, run: TaskRun, seen: Observation) -> None:
        self._observations.append((run, seen, self._now()))
        if self.hub_thread is None:
            with self.lock:
                self.apply_observations()
        elif threading.get_native_id() == self.hub_thread:
            self.apply_observations()

    def apply_observations(self) -> None:
        while self._observations:
            run, seen, at = self._observations.popleft()
            if run.request is None:
                continue
            if isinstance(seen, ResultAwaited):
                run.stats.awaits_results = RESULT_MEMORY + run.stats.running
                continue
            if isinstance(seen, ReceiverFailed):
                run.stats.tally.add_receiver_error(seen.text)
                continue
            if isinstance(seen, CallEnded) and seen.has_failed:
                run.stats.sampler.on_failed_call(at)
            if run.observed is None:
                run.observed = Observed()
            if isinstance(seen, Earlier):
                self.calls.on_earlier(run.stats.caller, run.observed, seen, at)
            else:
                self.calls.on_observed(run.stats.caller, run.observed, seen, at)

    # --- after a run ------------------------------------------------------------------------------------------------

    @property
    def observes_success(self) -> bool:
        return False

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        """Mark failures, retries and timeouts. Exceptions that the task lists in ``throws`` are none of these."""
        if not isinstance(request.run, TaskRun):
            return
        is_unexpected_failure = isinstance(outcome, Failed) and not outcome.expected
        if is_unexpected_failure or isinstance(outcome, Retried | TimedOut):
            request.run.has_succeeded = False
            request.run.has_failed = True
            request.run.symptom = symptom_of(request, outcome)
        elif isinstance(outcome, Rejected | Requeued | Revoked):
            request.run.has_succeeded = False

    def on_ended(self, run: TaskRun) -> None:
        """Count a run that has left its slot, or has been abandoned or cancelled. Idempotent."""
        if self._observations:
            self.apply_observations()
        request = run.request
        if request is None:
            return
        run.request = None
        stats = run.stats
        stats.pool_waiters -= run.pool_waits
        now = self._now()
        if request.started_at:
            stats.ended += 1
            if run.symptom is not None or run.observed is not None or request.started_at > stats.tally.bursts.began_at:
                _count_if_bad(run, request.started_at, now)
            if stats.uses_database:
                stats.uses_database -= 1
                stats.has_skipped_database = not run.database_uses
                stats.database_uses += RUN_WEIGHT * (max(1, run.database_uses) - stats.database_uses)
            if stats.meets_full_pool:
                stats.meets_full_pool -= 1
            if stats.awaits_results:
                stats.awaits_results -= 1
            time_outside = now - request.started_at - run.database_time
            stats.outside += RUN_WEIGHT * (time_outside - stats.outside)
        if run.observed is not None:  # its middleware may have made calls although its body never started
            has_run_to_end = bool(request.started_at) and run.ended
            has_succeeded = run.has_succeeded and has_run_to_end
            self.calls.on_ended(stats.caller, run.observed, now, has_succeeded=has_succeeded, has_failed=run.has_failed)
        stats.running -= 1


def _count_if_bad(run: TaskRun, started_at: float, now: float) -> None:
    tally = run.stats.tally
    seen = run.observed if run.has_succeeded else None
    is_bad = False
    if run.symptom is not None:
        is_customers = run.observed is not None and run.observed.has_customer_error
        is_bad = tally.add_bad(run.symptom, is_customers=is_customers)
    elif seen and (seen.caught or seen.has_logged_error or seen.has_refusal or seen.has_server_error):
        is_bad = tally.add_if_caught(seen)
    if is_bad:
        tally.bursts.add_bad_run(started_at, now)
    elif run.has_succeeded:
        tally.bursts.add_good_run(started_at, now)
