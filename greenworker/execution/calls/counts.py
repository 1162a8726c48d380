"""Adds what has been observed in each run to the figures of its hosts. Times are monotonic."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from greenworker.base.observations import (
    BodyEnded,
    CallEnded,
    CallStarted,
    Caught,
    Connecting,
    Earlier,
    Observation,
    Swallowed,
)
from greenworker.execution.calls.callers import Caller
from greenworker.execution.calls.hosts import RECENT, Host, StartedCall

MAX_HOSTS = 500  # that are tracked; a crawler's other hosts are forgotten
MAX_FAILING = 1_000  # hosts that are tracked besides, because their last call has failed
MAX_LISTED = 20
MAX_LISTED_FAILING = 10
MAX_RUN_HOSTS = 100  # that are remembered of one run
MAX_OPEN_CALLS = 1_000  # of one run, which may abandon any number
NOT_MODIFIED = 304


@dataclass(slots=True)
class Observed:
    """What has been observed in one run."""

    open_calls: dict[int, tuple[Host, StartedCall]] = field(default_factory=dict)
    last_refused: dict[Host, bool] = field(default_factory=dict)  # for each host, whether its last call was
    has_refusal: bool = False
    has_server_error: bool = False
    has_customer_error: bool = False  # its last call has failed for one account, or at one host among many
    has_host_failure: bool = False  # a call has failed, and its host is to blame
    last_failure: str = ""  # how the last call has failed, if its host is to blame
    last_status: tuple[Host, int] | None = None  # of the last call, if that is from 300 to 499
    unanswered: int = 0  # the calls and connections for which it waits now
    connecting_since: float = math.inf  # urllib3's call begins only once that has ended or failed
    has_logged_error: bool = False
    has_retried: bool = False
    caught: str = ""  # see Caught, like the next
    caught_failure: str = ""


class CallCounts:
    """The figures of all hosts. Not thread-safe."""

    def __init__(self) -> None:
        self._hosts: dict[str, Host] = {}  # the least recently called first
        self._failing: dict[str, Host] = {}  # the least recent failure first

    def _host(self, name: str) -> Host:
        host = self._hosts.pop(name, None) or self._failing.get(name) or Host(name)
        if len(self._hosts) >= MAX_HOSTS:
            unused = (key for key, each in self._hosts.items() if not each.users)
            self._hosts.pop(next(unused, ""), None)
        self._hosts[name] = host
        return host

    # --- during a run -----------------------------------------------------------------------------------------------

    def on_observed(self, task: Caller, run: Observed, seen: Observation, now: float) -> None:
        if isinstance(seen, CallStarted):
            run.unanswered += 1
            self._on_call_started(task, run, seen, now)
        elif isinstance(seen, CallEnded):
            run.unanswered -= 1
            self._on_call_ended(task, run, seen, now)
        elif isinstance(seen, BodyEnded):
            self._on_body_ended(task, run, seen, now)
        elif isinstance(seen, Connecting):
            run.unanswered += -1 if seen.is_finished else 1
            run.connecting_since = math.inf if seen.is_finished else now
        elif isinstance(seen, Caught):
            run.caught = seen.kind
            run.caught_failure = seen.failure
        elif isinstance(seen, Swallowed):
            run.has_retried |= seen.is_retry
            run.has_logged_error |= not seen.is_retry

    def on_earlier(self, task: Caller, run: Observed, seen: Earlier, now: float) -> None:
        for step, at in seen.steps:
            if isinstance(step, CallStarted):
                self._host(step.host).note_late_report(now)
            self.on_observed(task, run, step, at)

    def _on_call_started(self, task: Caller, run: Observed, seen: CallStarted, now: float) -> None:
        if len(run.open_calls) >= MAX_OPEN_CALLS:
            return
        host = self._host(seen.host)
        if not run.last_refused:
            task.on_first_call(host)
        if len(run.last_refused) < MAX_RUN_HOSTS:
            run.last_refused.setdefault(host, False)
        run.open_calls[seen.number] = host, host.count_start(task.name, now, seen.weight)

    def _on_call_ended(self, task: Caller, run: Observed, seen: CallEnded, now: float) -> None:
        if seen.number not in run.open_calls:
            return
        host, call = run.open_calls[seen.number]
        if seen.has_body:
            host.count_answer()
        else:
            del run.open_calls[seen.number]
            seconds = now - min(call.began_at, run.connecting_since)
            host.count_end(call, now, seconds, seen.refusal)
        run.has_server_error |= seen.is_error
        self._note_failure(task, run, host, seen, now)
        if host in run.last_refused:
            run.last_refused[host] = bool(seen.refusal)
            run.has_refusal |= bool(seen.refusal)

    def _on_body_ended(self, task: Caller, run: Observed, seen: BodyEnded, now: float) -> None:
        if seen.refusal:  # the body has broken off, which is the server's error like a status of 500
            self._on_call_ended(task, run, CallEnded(seen.number, seen.refusal, is_error=True), now)
        elif seen.number in run.open_calls:
            host, call = run.open_calls.pop(seen.number)
            host.count_end(call, now, now - call.began_at)

    def _note_failure(self, task: Caller, run: Observed, host: Host, seen: CallEnded, now: float) -> None:
        """Note whether a call has failed, and whether that is its host's own doing."""
        lost = seen.refusal or seen.failure
        is_bad_status = seen.is_error or (seen.status >= 300 and seen.status != NOT_MODIFIED)
        failure = lost or (f"HTTP {seen.status}" if is_bad_status else "")
        run.last_status = None
        if lost or seen.is_error:
            self._count_failure(host, failure, now)
        elif failure:  # a redirect or a 404 may be just what the task expects, which shows when it ends
            run.last_status = host, seen.status
        elif host.failures_in_a_row:
            host.failures_in_a_row = 0
            self._failing.pop(host.name, None)
        # If the one service of a task rejects a request, concurrent runs may have mixed up their requests.
        is_own_service = task in host.users
        is_hosts_fault = bool(failure) and (bool(lost) or not is_own_service or task.has_other_hosts(now))
        run.last_failure = failure if is_hosts_fault else ""
        run.has_customer_error = seen.is_client_error or (bool(failure) and not is_own_service)
        if seen.is_client_error or (is_hosts_fault and not 300 <= seen.status < 400):
            run.has_host_failure = True

    def _count_failure(self, host: Host, failure: str, now: float) -> None:
        host.count_failure(failure, now)
        self._failing.pop(host.name, None)
        self._failing[host.name] = host
        if len(self._failing) > MAX_FAILING:
            del self._failing[next(iter(self._failing))]

    # --- after a run ------------------------------------------------------------------------------------------------

    def on_ended(self, task: Caller, run: Observed, now: float, *, has_succeeded: bool, has_failed: bool) -> None:
        """Count the end of a run. One that was revoked or requeued has neither succeeded nor failed."""
        for host, call in run.open_calls.values():  # it has left a response open, or its child has died
            host.count_end(call, now, now - call.began_at)
        has_gone_wrong = has_failed or run.caught or run.has_logged_error or run.has_retried
        if run.last_status and has_gone_wrong:
            host, status = run.last_status
            self._count_failure(host, f"HTTP {status}", now)
        for host, was_refused in run.last_refused.items():
            if was_refused and has_succeeded and not run.has_retried:
                host.count_swallowed(task.name, now, is_user=task in host.users)
        if run.last_refused:
            task.on_ended(list(run.last_refused), now)

    # --- reports ----------------------------------------------------------------------------------------------------

    def services(
        self, now: float, also: Iterable[str] = (), count_runs: Callable[[str], int] = lambda task: 0
    ) -> dict[str, dict[str, Any]]:
        """Describe the busiest hosts, those that have failed most often in a row, and ``also`` these."""
        called = (each for each in self._hosts.values() if each.calls)
        busiest = heapq.nlargest(MAX_LISTED, called, key=lambda each: each.activity(now))
        listed = [*busiest, *self._worst_first(now)[:MAX_LISTED_FAILING], *map(self._host, also)]
        return {each.name: each.describe(now, count_runs) for each in listed}

    def failing_hosts(self, now: float) -> dict[str, Any]:
        """Count the hosts whose last call has failed, and describe the worst."""
        failing = self._worst_first(now)
        worst = {
            each.name: {"calls": each.failures_in_a_row, "failure": each.last_failure, "tasks": sorted(each.callers)}
            for each in failing[:MAX_LISTED_FAILING]
        }
        return {"count": len(failing), "is_complete": len(failing) < MAX_FAILING, "worst": worst}

    def _worst_first(self, now: float) -> list[Host]:
        recent = (each for each in self._failing.values() if now < each.failed_at + RECENT)
        return sorted(recent, key=lambda each: -each.failures_in_a_row)

    def swallowed(self, now: float) -> dict[str, dict[str, Any]]:
        """Describe the hosts that have lately refused calls. Those whose refusals tasks have swallowed matter most."""
        found = [(name, each.swallowed(now)) for name, each in self._hosts.items() if each.refusals]
        refusing = [(name, row) for name, row in found if row["runs"] or row["tasks"]]
        return dict(sorted(refusing, key=lambda pair: bool(pair[1]["runs"]))[-MAX_LISTED:])

    def outages(self, now: float) -> dict[str, dict[str, Any]]:
        """Describe the hosts that refuse every call."""
        found = [(name, each.outage(now)) for name, each in self._hosts.items() if each.refusals]
        return dict([(name, row) for name, row in found if row][-MAX_LISTED:])
