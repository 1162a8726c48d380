"""Applies the rules of ``concurrency = auto`` to what the pool reports: starts, observations and ends of runs.

A task starts only below its name's limit (``task_limit``), and below that of the service which gets most of that name's
calls (``service_limit``). With any other concurrency, calls are only counted. Times are monotonic.
"""

from __future__ import annotations

import enum
import heapq
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from greenworker.adaptive.memory import MemoryBudget
from greenworker.adaptive.service_limit import Call
from greenworker.adaptive.services import Service, TaskState
from greenworker.adaptive.task_limit import TaskLimit
from greenworker.base.observations import CallEnded, CallStarted, Caught, MailTime, Observation, Swallowed

MAX_SERVICES = 500  # that are tracked; a crawler's other hosts are forgotten
MAX_LISTED = 20
MAX_RUN_HOSTS = 100  # that are remembered of one run
MAX_OPEN_CALLS = 1_000  # of one run, which may abandon any number
MAIL_SHARE = 0.5  # of its time in smtplib that makes a name a mail sender. It stays one down to half of that
RUN_WEIGHT = 0.1  # of one run, in a name's averages
CALLING_SHARE = 0.1  # if more of a name's runs make calls, the others have skipped the work
ROUTINE_SHARE = 0.9  # if more of all its runs have logged an error, that means nothing
MIN_ROUTINE_RUNS = 10


class Verdict(enum.Enum):
    """What the end of a run means for its name's limit."""

    SUCCESS = enum.auto()
    FAILURE = enum.auto()
    NEITHER = enum.auto()


SUCCESS = Verdict.SUCCESS  # looking up a member takes as long as a call, and each run needs this one


@dataclass(slots=True)
class Observed:
    """What has been observed in one run."""

    open_calls: dict[int, tuple[Service, Call, int]] = field(default_factory=dict)  # with the calls at once then
    last_refused: dict[Service, bool] = field(default_factory=dict)  # for each host, whether its last call was
    refused_by: set[Service] = field(default_factory=set)
    has_cut_limit: bool = False
    has_logged_error: bool = False
    has_retried: bool = False
    caught: str = ""  # see Caught
    mail_server: Service | None = None
    mail_seconds: float = 0.0


class ConcurrencyPolicy:
    """The state of all task names and services. Not thread-safe."""

    def __init__(
        self,
        *,
        floor: int | None,
        memory_budget: int,
        clock_offset: float = 0.0,
        has_max_running: Callable[[str], bool] = lambda name: False,
        log: Callable[[str], object],
    ) -> None:
        """``floor`` is prefork's concurrency, or None to limit nothing. For ``clock_offset`` see RunTimes."""
        self.memory = MemoryBudget(memory_budget)
        self._floor = floor
        self._clock_offset = clock_offset
        self._has_max_running = has_max_running
        self._log = log
        self._tasks: dict[str, TaskState] = {}  # no more than there are registered tasks
        self._services: dict[str, Service] = {}  # the least recently called first
        self._saved_mail_servers: dict[str, str] = {}  # by task name
        self._has_logged_memory = False

    def add_task(self, name: str, maximum: int) -> TaskState:
        def log(text: str) -> None:
            self._log(f"Concurrency of task {name} {text}")

        task = self._tasks[name] = TaskState(name, None)
        if self._floor is not None:
            task.limit = TaskLimit(self._floor, maximum, self.memory, self._clock_offset, log)
            if name in self._saved_mail_servers:
                self._set_mail_server(task, self._service(self._saved_mail_servers.pop(name)))
        return task

    def _service(self, host: str) -> Service:
        service = self._services.pop(host, None)
        if service is None:
            service = Service(host, self._floor or 1, lambda text: self._log(f"Service {host} {text}"))
        if len(self._services) >= MAX_SERVICES:
            unused = (key for key, each in self._services.items() if not (each.users or each.mail_senders))
            self._services.pop(next(unused, ""), None)
        self._services[host] = service
        return service

    # --- during a run -----------------------------------------------------------------------------------------------

    def on_started(self, task: TaskState, now: float) -> None:
        """Count a start, which ``task.running`` includes."""
        if task.limit is not None:
            task.limit.on_started(now, task.running)
            for service in task.services:
                service.limit.on_started(now)

    def on_observed(self, task: TaskState, run: Observed, seen: Observation, started_at: float, now: float) -> None:
        if isinstance(seen, CallStarted):
            self._on_call_started(task, run, seen, now)
        elif isinstance(seen, CallEnded):
            self._on_call_ended(task, run, seen, now)
        elif isinstance(seen, MailTime):
            run.mail_server = self._service(seen.host)
            run.mail_seconds += seen.seconds
            if not task.ended and run.mail_seconds > MAIL_SHARE * (now - started_at):  # it may run for long
                self._set_mail_server(task, run.mail_server)
        elif isinstance(seen, Caught):
            run.caught = seen.kind
        elif isinstance(seen, Swallowed):
            if seen.is_retry:
                run.has_retried = True
            else:
                run.has_logged_error = True

    def _on_call_started(self, task: TaskState, run: Observed, seen: CallStarted, now: float) -> None:
        if len(run.open_calls) >= MAX_OPEN_CALLS:
            return
        service = self._service(seen.host)
        service.count_start(task.name)
        is_first_to_host = service not in run.last_refused and len(run.last_refused) < MAX_RUN_HOSTS
        task.hosts.add(seen.host, is_first_of_run=not run.last_refused, is_first_to_host=is_first_to_host)
        if is_first_to_host:
            run.last_refused[service] = False
        if task.limit is not None:
            task.update_services(service)
        run.open_calls[seen.number] = service, Call(service.calls, now, service.tasks), service.open_calls

    def _on_call_ended(self, task: TaskState, run: Observed, seen: CallEnded, now: float) -> None:
        if seen.number not in run.open_calls:
            return
        service, call, open_at_start = run.open_calls.pop(seen.number)
        service.count_end(now, now - call.began_at, seen.refusal, open_at_start)
        if service in run.last_refused:
            run.last_refused[service] = bool(seen.refusal)
            if seen.refusal:
                run.refused_by.add(service)
        if task.limit is None or task not in service.users:
            return
        if not seen.refusal:
            service.limit.on_answer(call, now)
        elif service.limit.on_refusal(call, now, seen.refusal, seen.retry_after):
            run.has_cut_limit = True
            task.limit.on_refused(now)

    # --- after a run ------------------------------------------------------------------------------------------------

    def on_deferred(self, task: TaskState, now: float) -> None:
        """Note that middleware has kept a started task from running."""
        for service in task.services:
            service.limit.quota.on_deferred(now)

    def on_ended(
        self,
        task: TaskState,
        run: Observed | None,
        verdict: Verdict,
        started_at: float,
        now: float,
        *,
        running_at_start: int,
    ) -> None:
        """Count a run, which ``task.running`` still includes."""
        task.ended += 1
        is_typical = True
        if run is not None or task.seconds:
            run = run or Observed()
            self._close_calls(task, run, verdict, now)
            self._update_averages(task, run, now - started_at)
            verdict = self._judge(task, run, verdict)
            is_typical = bool(run.last_refused) or task.calling_share < CALLING_SHARE
        limit = task.limit
        if limit is None:
            return
        if verdict is SUCCESS:
            limit.on_success(started_at, now, task.running, is_typical=is_typical)
        elif verdict is Verdict.FAILURE:
            limit.on_failure(started_at, now, task.running)
        limit.on_ended(now, running_at_start)

    def _close_calls(self, task: TaskState, run: Observed, verdict: Verdict, now: float) -> None:
        for service, call, open_at_start in run.open_calls.values():  # its child has died, for example
            service.count_end(now, now - call.began_at, "", open_at_start)
        for service in task.services:
            service.limit.quota.accepted += not run.last_refused.get(service)
        if verdict is SUCCESS and not run.has_retried:
            for service in run.refused_by:
                if run.last_refused[service] and task.hosts.is_regular(service.host):
                    service.count_swallowed(task.name, now)

    def _update_averages(self, task: TaskState, run: Observed, seconds: float) -> None:
        task.calling_share += max(RUN_WEIGHT / 10, 1 / task.ended) * (bool(run.last_refused) - task.calling_share)
        task.refused_share += RUN_WEIGHT * (bool(run.refused_by) - task.refused_share)
        cold_runs = self._floor or 1  # they also import and connect, so their times say little
        weight = 1.0 if task.ended <= cold_runs + 1 else RUN_WEIGHT
        task.seconds += weight * (seconds - task.seconds)
        task.mail_seconds += weight * (run.mail_seconds - task.mail_seconds)
        if task.ended <= cold_runs:
            self._set_mail_server(task, run.mail_server or task.mail_server)
        elif task.mail_seconds < MAIL_SHARE / 2 * task.seconds:
            task.set_mail_server(None)
        elif task.mail_server is not None or task.mail_seconds > MAIL_SHARE * task.seconds:
            self._set_mail_server(task, run.mail_server or task.mail_server)

    def _set_mail_server(self, task: TaskState, server: Service | None) -> None:
        is_exempt = task.limit is None or self._has_max_running(task.name)
        task.set_mail_server(None if is_exempt else server)

    def _judge(self, task: TaskState, run: Observed, verdict: Verdict) -> Verdict:
        """Return the verdict in the light of what the run has swallowed."""
        task.logged_errors += run.has_logged_error and verdict is SUCCESS
        is_routine = task.logged_errors >= max(MIN_ROUTINE_RUNS, ROUTINE_SHARE * task.ended)
        if verdict is SUCCESS and (run.has_retried or (run.has_logged_error and not is_routine)):
            verdict = Verdict.FAILURE
        if not run.refused_by:
            return verdict
        if run.has_cut_limit:  # its service's limit has dealt with it
            return Verdict.NEITHER
        others = run.refused_by.difference(task.services)
        is_regular = any(task.hosts.is_regular(each.host) for each in others)
        is_widespread = task.refused_share > 0.5 and 2 * len(others) > len(run.last_refused)
        if is_regular or is_widespread:
            return Verdict.FAILURE
        # One bad host among many, or one of the usual refusals, must not slow the other runs.
        has_answer = not all(run.last_refused.values())
        return SUCCESS if verdict is SUCCESS and has_answer else Verdict.NEITHER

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
        service = task.full_service(now)
        if service is None:
            task.limit.on_backlog(now, ages, computing)
        elif service is task.mail_server and not service.has_logged_mail:
            service.has_logged_mail = True
            self._log(
                f"Tasks that send mail through {service.host} run {self._floor} at once, as in prefork, because "
                f"finding the server's limit would lose mail. If it takes more, set max_running in [limit {task.name}]"
            )
        is_near_budget = task.limit.is_capped_by_memory and self.memory.used > self.memory.budget / 2
        if is_near_budget and not self._has_logged_memory:
            self._has_logged_memory = True
            self._log(f"Concurrency of task {task.name} stops at {task.limit.limit}: {task.limit.explain()[1]}")

    # --- reports ----------------------------------------------------------------------------------------------------

    def explain(self, task: TaskState, now: float) -> tuple[int, str, str]:
        """Return the lowest limit that applies to a name, and what has set it, in a word and in a sentence."""
        assert task.limit is not None
        task.limit.review(now, task.running)
        limits = []
        for service in filter(None, (task.mail_server, *task.services)):
            is_mail = service is task.mail_server
            limit, reason = service.explain(now, for_mail=is_mail)
            if limit is not None:
                limits.append((limit, "mail" if is_mail else "service", f"{service.host}: {reason}"))
        limits.append((task.limit.limit, *task.limit.explain()))
        return limits[0] if task.full_service(now) else min(limits, key=lambda each: each[0])

    def services(self, now: float) -> dict[str, dict[str, Any]]:
        """Describe the busiest hosts."""
        called = (each for each in self._services.values() if each.calls)
        busiest = heapq.nlargest(MAX_LISTED, called, key=lambda each: each.activity(now))
        return {each.host: each.describe(now) for each in busiest}

    def swallowed(self, now: float) -> dict[str, dict[str, Any]]:
        """Describe the hosts whose refusals tasks have lately swallowed."""
        found = [(host, each.swallowed(now)) for host, each in self._services.items() if each.refusals]
        return dict([(host, row) for host, row in found if row["runs"]][-MAX_LISTED:])

    def learned(self) -> dict[str, dict[str, Any]]:
        """Return what to remember of each service in use. A ``ceiling`` of 0 means none."""
        return {
            host: {
                "ceiling": 0 if each.limit.ceiling == math.inf else each.limit.ceiling,
                "confirmations": each.limit.confirmations,
                "mail_senders": sorted(task.name for task in each.mail_senders),
            }
            for host, each in self._services.items()
            if each.users or each.mail_senders
        }

    def restore(self, learned: Mapping[str, Mapping[str, Any]]) -> None:
        """Begin with what an earlier process has ``learned``. Each row also has the Unix time ``saved_at``."""
        for host, row in learned.items():
            if row["ceiling"]:
                cut_at = row["saved_at"] - self._clock_offset
                self._service(host).limit.restore(row["ceiling"], row["confirmations"], cut_at)
            self._saved_mail_servers.update(dict.fromkeys(row["mail_senders"], host))
