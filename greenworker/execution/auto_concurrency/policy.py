"""Applies the rules of ``concurrency = auto`` to what the pool reports: starts, observations and ends of runs.

A task starts only below its name's limit (``task_limit``), and below those of the services that most of its runs call
(``services``). The scheduler ignores these limits below the baseline. With a fixed concurrency, calls are only counted.
Times are monotonic.
"""

from __future__ import annotations

import enum
import heapq
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from greenworker.base.observations import (
    RATE_LIMITS,
    BodyEnded,
    CallEnded,
    CallStarted,
    Caught,
    Connecting,
    LockTime,
    MailTime,
    Observation,
    SshLogin,
    Swallowed,
)
from greenworker.execution.auto_concurrency.ceiling import BACKING_OFF, Ceiling
from greenworker.execution.auto_concurrency.fixed_limits import LOCK
from greenworker.execution.auto_concurrency.fixed_rules import FixedRules, FixedUse
from greenworker.execution.auto_concurrency.memory import MemoryBudget
from greenworker.execution.auto_concurrency.services import RECENT, STALL_TIMEOUT, Call, Service
from greenworker.execution.auto_concurrency.task_limit import TaskLimit
from greenworker.execution.auto_concurrency.task_state import MAX_HOSTS, RUN_WEIGHT, FailingNames, TaskState

MAX_SERVICES = 500  # that are tracked; a crawler's other hosts are forgotten
MAX_FAILING = 1_000  # hosts that are tracked besides, because their last call has failed
MAX_LISTED = 20
MAX_LISTED_FAILING = 10
MAX_RUN_HOSTS = 100  # that are remembered of one run
MAX_OPEN_CALLS = 1_000  # of one run, which may abandon any number
CALLING_SHARE = 0.1  # if more of a name's runs make calls, the others have skipped the work
SKIPPED_TIME = 0.25  # unless they take this share of the time of a run with calls
MAX_USUAL_FAILURES = 0.9  # any more is an outage
WARNING_INTERVAL = 30.0  # seconds between two warnings about a service's quota
ROUTINE_SHARE = 0.9  # if more of all its runs have logged an error, that means nothing
MIN_ROUTINE_RUNS = 10
NOT_MODIFIED = 304


class Verdict(enum.Enum):
    """What the end of a run means for its name's limit."""

    SUCCESS = enum.auto()
    FAILURE = enum.auto()
    NEITHER = enum.auto()


SUCCESS = Verdict.SUCCESS  # looking up a member takes as long as a call, and each run needs this one


@dataclass(slots=True)
class Observed:
    """What has been observed in one run."""

    open_calls: dict[int, tuple[Service, Call]] = field(default_factory=dict)
    last_refused: dict[Service, bool] = field(default_factory=dict)  # for each host, whether its last call was
    refused_by: set[Service] = field(default_factory=set)
    has_server_error: bool = False
    has_customer_error: bool = False  # its last call has failed for one account, or at one host among many
    has_host_failure: bool = False  # a call has failed, and its host is to blame
    last_failure: str = ""  # how the last call has failed, if its host is to blame
    last_status: tuple[Service, int] | None = None  # of the last call, if that is from 300 to 499
    unanswered: int = 0  # the calls and connections for which it waits now
    connecting_since: float = math.inf  # urllib3's call begins only once that has ended or failed
    has_streamed: bool = False
    has_logged_error: bool = False
    has_retried: bool = False
    caught: str = ""  # see Caught, like the next
    caught_failure: str = ""
    fixed: FixedUse = field(default_factory=FixedUse)


class ConcurrencyPolicy:
    """The state of all task names and services. Not thread-safe."""

    def __init__(
        self,
        *,
        floor: int | None,
        baseline: int = 1,
        memory_budget: int,
        clock_offset: float = 0.0,
        has_max_running: Callable[[str], bool] = lambda name: False,
        log: Callable[[str], object],
        warn: Callable[[str], object] | None = None,
    ) -> None:
        """Each task name may always run ``floor`` tasks, and all together ``baseline``. Without a floor, nothing is
        limited. ``clock_offset`` is the Unix time minus the monotonic time.
        """
        self.memory = MemoryBudget(memory_budget)
        self.is_limiting = floor is not None
        self._floor = floor or 1
        self._baseline = max(baseline, self._floor)
        self._failing = FailingNames(self._baseline)
        self._clock_offset = clock_offset
        self._fixed_rules = FixedRules(self._floor, self._service, has_max_running)
        self._log = log
        self._warn = warn or log
        self._tasks: dict[str, TaskState] = {}  # no more than there are registered tasks
        self._services: dict[str, Service] = {}  # the least recently called first
        self._failing_services: dict[str, Service] = {}  # the least recent failure first

    def add_task(self, name: str, maximum: int) -> TaskState:
        def log(text: str) -> None:
            self._log(f"Concurrency of task {name} {text}")

        task = self._tasks[name] = TaskState(name, None, self._floor, self._failing)
        if self.is_limiting:
            failures = Ceiling(self._floor, self._baseline, MAX_USUAL_FAILURES, log)
            task.limit = TaskLimit(self._floor, maximum, failures, self.memory, self._clock_offset)
        return task

    def _service(self, host: str) -> Service:
        def log(text: str) -> None:
            self._log(f"Concurrency of service {host} {text}")

        known = self._services.pop(host, None) or self._failing_services.get(host)
        service = known or Service(host, self._floor, self._baseline, log)
        if len(self._services) >= MAX_SERVICES:
            unused = (key for key, each in self._services.items() if not (each.users or each.fixed_users))
            self._services.pop(next(unused, ""), None)
        self._services[host] = service
        return service

    # --- during a run -----------------------------------------------------------------------------------------------

    def on_started(self, task: TaskState, now: float) -> int:
        """Count a start, which ``task.running`` includes, and return the run's number."""
        assert task.limit is not None
        for service in task.services:
            service.active_at = now
        if task.running == 1:
            task.progress_at = now
        return task.limit.on_started(now, task.running)

    def on_observed(self, task: TaskState, run: Observed, seen: Observation, started_at: float, now: float) -> None:
        if isinstance(seen, CallStarted):
            run.unanswered += 1
            self._on_call_started(task, run, seen, now)
        elif isinstance(seen, CallEnded):
            run.unanswered -= 1
            self._on_call_ended(task, run, seen, started_at, now)
        elif isinstance(seen, BodyEnded):
            if seen.refusal:
                # As with a 500, the name's limit reacts. The service's would take the next headers for a recovery.
                self._on_call_ended(task, run, CallEnded(seen.number, seen.refusal, is_error=True), started_at, now)
            elif seen.number in run.open_calls:  # the limits have counted its answer at the headers
                service, call = run.open_calls.pop(seen.number)
                service.count_end(now, now - call.began_at, "", call.open_calls, call.weight)
        elif isinstance(seen, Connecting):
            run.unanswered += -1 if seen.is_finished else 1
            run.connecting_since = math.inf if seen.is_finished else now
        elif isinstance(seen, MailTime):
            self._fixed_rules.on_mail_time(task, run.fixed, seen, now - started_at)
        elif isinstance(seen, SshLogin):
            self._fixed_rules.on_ssh_login(task, run.fixed, seen)
        elif isinstance(seen, LockTime):
            self._fixed_rules.on_lock_time(task, run.fixed, seen, started_at, now)
        elif isinstance(seen, Caught):
            run.caught = seen.kind
            run.caught_failure = seen.failure
        elif isinstance(seen, Swallowed):
            run.has_retried |= seen.is_retry
            run.has_logged_error |= not seen.is_retry

    def _on_call_started(self, task: TaskState, run: Observed, seen: CallStarted, now: float) -> None:
        if len(run.open_calls) >= MAX_OPEN_CALLS:
            return
        service = self._service(seen.host)
        if not run.last_refused:
            task.calling += 1
            if task.calls_one_host:  # the end of the run would show a burst to another host too late
                task.add_run([service])
        if service not in run.last_refused and len(run.last_refused) < MAX_RUN_HOSTS:
            run.last_refused[service] = False
            service.runs[task.name] += 1
        task.refusals.on_call_started()
        run.open_calls[seen.number] = service, service.count_start(task.name, now, seen.weight)

    def _on_call_ended(self, task: TaskState, run: Observed, seen: CallEnded, started_at: float, now: float) -> None:
        if seen.number not in run.open_calls:
            return
        service, call = run.open_calls[seen.number]
        if seen.has_body:
            service.active_at = now
        else:
            del run.open_calls[seen.number]
            seconds = now - min(call.began_at, run.connecting_since)
            service.count_end(now, seconds, seen.refusal, call.open_calls, call.weight)
        run.has_server_error |= seen.is_error
        self._note_failure(task, run, service, seen, now)
        if service in run.last_refused:
            run.last_refused[service] = bool(seen.refusal)
            if seen.refusal and not seen.is_error:
                run.refused_by.add(service)
        if task.limit is None or seen.is_error:
            return
        if seen.refusal:
            task.refusals.on_refusal(started_at, now, task.running)
            service.on_refusal(call, seen, now)
            if seen.refusal == "timeout" and service.ceiling.state is BACKING_OFF and task in service.users:
                task.limit.on_timeout(started_at, now, call.load)
            if seen.refusal in RATE_LIMITS and service.ceiling.is_down and task in service.users:
                self._pause(task, service, seen, now)
            return
        if seen.failure and task.has_other_hosts(now):  # if most hosts fail, the network or the resolver may be down
            task.refusals.on_refusal(started_at, now, task.running)
            return
        task.refusals.on_answer()
        service.on_answer(call, seen.account, now, task.is_experimenting)
        paused = task.paused_service(now)
        if paused is not None and task.calls_one_host:
            paused.quota.on_answer(0, call.began_at, now)  # any accepted call ends it
        if seen.is_streamed and not run.has_streamed:  # its body may take minutes
            run.has_streamed = True
            task.limit.on_stream(started_at, now, min(call.load, task.running), task.is_experimenting)

    def _note_failure(self, task: TaskState, run: Observed, service: Service, seen: CallEnded, now: float) -> None:
        """Note whether a call has failed, and whether that is its host's own doing."""
        lost = seen.refusal or seen.failure
        is_bad_status = seen.is_error or (seen.status >= 300 and seen.status != NOT_MODIFIED)
        failure = lost or (f"HTTP {seen.status}" if is_bad_status else "")
        run.last_status = None
        if lost or seen.is_error:
            self._count_failure(service, failure, now)
        elif failure:  # a redirect or a 404 may be just what the task expects, which shows when it ends
            run.last_status = service, seen.status
        elif service.failures_in_a_row:
            service.failures_in_a_row = 0
            self._failing_services.pop(service.host, None)
        # If the one service of a task rejects a request, concurrent runs may have mixed up their requests.
        is_own_service = task in service.users
        is_hosts_fault = bool(failure) and (bool(lost) or not is_own_service or task.has_other_hosts(now))
        run.last_failure = failure if is_hosts_fault else ""
        run.has_customer_error = seen.is_client_error or (bool(failure) and not is_own_service)
        if seen.is_client_error or (is_hosts_fault and not 300 <= seen.status < 400):
            run.has_host_failure = True

    def _count_failure(self, service: Service, failure: str, now: float) -> None:
        service.count_failure(failure, now)
        self._failing_services.pop(service.host, None)
        self._failing_services[service.host] = service
        if len(self._failing_services) > MAX_FAILING:
            del self._failing_services[next(iter(self._failing_services))]

    def _pause(self, task: TaskState, service: Service, seen: CallEnded, now: float) -> None:
        has_other_accounts = service.refused_account and service.accounts.has_several(now)
        if task.has_other_hosts(now) or has_other_accounts:
            return
        seconds = service.quota.pause(now, seen.retry_after)
        if seconds and now >= service.warned_at + WARNING_INTERVAL:
            service.warned_at = now
            self._warn(
                f"This worker has spent the quota of {service.host} ({seen.refusal}), so the tasks that call it pause "
                f"for up to {math.ceil(seconds)} s. To stay within the quota, set rate_limit in [limit {task.name}]"
            )

    # --- after a run ------------------------------------------------------------------------------------------------

    def on_ended(
        self,
        task: TaskState,
        run: Observed | None,
        verdict: Verdict,
        started_at: float,
        now: float,
        *,
        running_at_start: int,
        number: int = 0,
    ) -> None:
        """Count a run, which ``task.running`` still includes. ``on_started`` has returned its ``number``."""
        task.ended += 1
        if started_at < task.progress_at + STALL_TIMEOUT:  # a later run has only been let past one that hangs
            task.progress_at = now
        is_proof = True
        if run is not None or task.seconds:
            run = run or Observed()
            task.refusals.on_ended(started_at)
            self.close_calls(task, run, verdict, now)
            is_proof = self._count_hosts(task, run, now - started_at, now) and not run.has_streamed
            self._fixed_rules.on_ended(task, run.fixed, now - started_at)
            verdict = self._judge(task, run, verdict)
        limit = task.limit
        if limit is None:
            return
        if verdict is SUCCESS:
            limit.failures.on_success(running_at_start, started_at, now, task.is_experimenting)
            if is_proof:
                limit.on_success(started_at, now, running_at_start, task.is_experimenting)
        elif verdict is Verdict.FAILURE:
            limit.on_failure(number, running_at_start, started_at, now)
        if verdict is not SUCCESS and task.fails_at_baseline:
            self._failing.failed_at[task] = now
        elif task in self._failing.failed_at:
            del self._failing.failed_at[task]
        limit.on_ended(now, running_at_start)

    def close_calls(self, task: TaskState, run: Observed, verdict: Verdict, now: float) -> None:
        """Take a run off the load of its services."""
        for service, call in run.open_calls.values():  # it has left a response open, or its child has died
            service.count_end(now, now - call.began_at, "", call.open_calls, call.weight)
        task.calling -= bool(run.last_refused)
        if run.last_status and (verdict is Verdict.FAILURE or run.caught or run.has_logged_error or run.has_retried):
            service, status = run.last_status
            self._count_failure(service, f"HTTP {status}", now)
        for service, was_refused in run.last_refused.items():
            service.runs[task.name] -= 1
            if was_refused and verdict is SUCCESS and not run.has_retried:
                service.count_swallowed(task.name, now, is_user=task in service.users)

    def _count_hosts(self, task: TaskState, run: Observed, seconds: float, now: float) -> bool:
        """Count the hosts that a run has called. Return False if it has skipped the work, and so proves nothing."""
        hosts = list(run.last_refused)
        task.calling_share += max(RUN_WEIGHT / 10, 1 / task.ended) * (bool(hosts) - task.calling_share)
        if not hosts:
            if task.calling_share >= CALLING_SHARE and seconds < SKIPPED_TIME * task.calling_seconds:
                return False
            task.add_run(hosts)
            task.refusals.on_answer()
            return True
        weight = max(RUN_WEIGHT, 1 / task.ended)
        task.calling_seconds += weight * (seconds - task.calling_seconds)
        task.hosts_per_run += weight * (min(2, len(hosts)) - task.hosts_per_run)
        if not task.calls_one_host:
            task.add_run(hosts)
        if task.last_hosts and task.last_hosts.isdisjoint(hosts):
            task.changed_hosts_at = now
        task.last_hosts = set(hosts)
        return True

    def _judge(self, task: TaskState, run: Observed, verdict: Verdict) -> Verdict:
        """Return the verdict in the light of what the run has swallowed."""
        task.logged_errors += run.has_logged_error and verdict is SUCCESS
        is_routine = task.logged_errors >= max(MIN_ROUTINE_RUNS, ROUTINE_SHARE * task.ended)
        if verdict is SUCCESS and (run.has_retried or (run.has_logged_error and not is_routine)):
            verdict = Verdict.FAILURE
        if run.refused_by:  # that is for the service's ceiling to act on
            has_answer = not all(run.last_refused.values())
            is_unharmed = verdict is SUCCESS and has_answer and run.refused_by.isdisjoint(task.services)
            return SUCCESS if is_unharmed else Verdict.NEITHER
        if verdict is SUCCESS and run.has_server_error and len(run.last_refused) <= MAX_HOSTS:
            verdict = Verdict.FAILURE
        has_lost_call = bool(run.last_failure) and not run.last_status and len(run.last_refused) == 1
        if run.has_customer_error and (verdict is Verdict.FAILURE or has_lost_call):
            return Verdict.NEITHER  # as a success, its short run time would make all others look slow
        return verdict

    # --- now and then -----------------------------------------------------------------------------------------------

    def on_memory_measured(self, used: int, now: float, ended: TaskState | None = None) -> None:
        """Take in the bytes in use, perhaps right after a task has ``ended``."""
        self.memory.on_measured(used)
        if ended is not None:
            ended.measured_end_at = now
        capped = []
        for task in self._tasks.values():
            if task.running and task.limit is not None:
                task.limit.on_memory_measured()
                if task.limit.is_capped_by_memory and task.running >= task.limit.limit:
                    capped.append(task)
        if capped:
            running = sum(task.running for task in capped)
            self.memory.review(now, running, min(task.measured_end_at for task in capped))

    def on_backlog(self, task: TaskState, now: float, ages: Sequence[float], computing: float = 0.0) -> None:
        """Call a few times a second while tasks of this name wait for a limit: see ``TaskLimit.on_backlog``."""
        assert task.limit is not None
        task.limit.waited_at = now
        service = task.full_service(now)
        if task.running >= task.refusals.limit:
            task.refusals.on_backlog(now, ages)
        elif service is None:
            task.limit.on_backlog(now, ages, computing)

    # --- reports ----------------------------------------------------------------------------------------------------

    def explain(self, task: TaskState, now: float) -> tuple[int, str, str]:
        """Return the lowest limit that applies to a name, and what has set it, in a word and in a sentence."""
        assert task.limit is not None
        task.limit.review(now, task.running)
        limits = []
        for service in filter(None, (task.fixed_service, *task.services)):
            is_fixed = service is task.fixed_service
            limit, reason = service.explain(now, is_fixed=is_fixed)
            if limit is not None:
                cause = service.fixed_limit.cause if is_fixed else "service"
                limits.append((limit, cause, f"{service.host}: {reason}"))
        if task.refusals.limit < math.inf:
            limits.append((self._floor, "refusals", "most of its calls are refused"))
        if task in self._failing.failed_at and self._failing.holds(task, task.running, now):
            limits.append((max(1, task.running), "failing", "it shares the baseline with other task names that fail"))
        limits.append((task.limit.limit, *task.limit.explain()))
        limit, cause, reason = limits[0] if task.full_service(now) else min(limits, key=lambda each: each[0])
        if limit and cause != LOCK.cause and not self.memory.is_full:
            others = sum(each.running for each in self._tasks.values()) - task.running
            limit = max(limit, self._baseline - others)
        return limit, cause, reason

    def services(self, now: float, also: Iterable[str] = ()) -> dict[str, dict[str, Any]]:
        """Describe the busiest hosts, those that have failed most often in a row, and ``also`` these."""
        called = (each for each in self._services.values() if each.calls)
        busiest = heapq.nlargest(MAX_LISTED, called, key=lambda each: each.activity(now))
        listed = [*busiest, *self._worst_first(now)[:MAX_LISTED_FAILING], *map(self._service, also)]
        return {each.host: each.describe(now) for each in listed}

    def failing_hosts(self, now: float) -> dict[str, Any]:
        """Count the hosts whose last call has failed, and describe the worst."""
        failing = self._worst_first(now)
        worst = {
            each.host: {"calls": each.failures_in_a_row, "failure": each.last_failure, "tasks": sorted(each.callers)}
            for each in failing[:MAX_LISTED_FAILING]
        }
        return {"count": len(failing), "is_complete": len(failing) < MAX_FAILING, "worst": worst}

    def _worst_first(self, now: float) -> list[Service]:
        recent = (each for each in self._failing_services.values() if now < each.failed_at + RECENT)
        return sorted(recent, key=lambda each: -each.failures_in_a_row)

    def swallowed(self, now: float) -> dict[str, dict[str, Any]]:
        """Describe the hosts that have lately refused calls. Those whose refusals tasks have swallowed matter most."""
        found = [(host, each.swallowed(now)) for host, each in self._services.items() if each.refusals]
        refusing = [(host, row) for host, row in found if row["runs"] or row["tasks"]]
        return dict(sorted(refusing, key=lambda pair: bool(pair[1]["runs"]))[-MAX_LISTED:])

    def outages(self, now: float) -> dict[str, dict[str, Any]]:
        """Describe the hosts that refuse every call."""
        found = [(host, each.outage(now)) for host, each in self._services.items() if each.refusals]
        return dict([(host, row) for host, row in found if row][-MAX_LISTED:])
