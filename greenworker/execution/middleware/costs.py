"""Middleware that adds up the waits, run times and parts of each task name's runs. protocol/costs has the format.

It runs for every task, so it only adds to a few numbers and takes no lock. With thread slots, concurrent updates may
occasionally be lost. The totals never decrease: each reader subtracts what it has seen before.

Only some runs are timed (``timing_budget``). The time of the others is divided as that of the recent
samples was. So the parts add up to the run time in every interval, even in one without a sample.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_left
from collections import defaultdict, deque
from typing import Any

from greenworker.base.clock import Timer
from greenworker.base.stopwatch import Breakdown, Stopwatch
from greenworker.execution.middleware.base import Hook, Middleware
from greenworker.execution.middleware.timing_budget import TimingBudget
from greenworker.execution.outcome import Failed, Outcome, Rejected, Requeued, Retried, Revoked, Succeeded, TimedOut
from greenworker.execution.request import Request
from greenworker.green.switch_timer import SwitchTimer
from greenworker.integrations.registry import ACTIVE, registry
from greenworker.protocol.costs import BOUNDS, HOST, RUN_KEYS, WAIT_KEYS, CostsByName, costs_since, host_key
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.timestamps import MILLISECONDS_HEADER
from greenworker.protocol.waiting import WAITING_SINCE, parked_since

SNAPSHOT_INTERVAL = 15.0  # seconds
SAMPLE_MEMORY = 30.0  # seconds after which a sample has about a third of its weight
MIN_ESTIMATE = 0.002  # seconds of untimed runs that are divided at once. That takes too long for each empty task
RECENT_SNAPSHOTS = 5  # the oldest of them is about a minute old
_COUNTED: dict[type[Outcome], str] = {Failed: "failed", TimedOut: "failed", Rejected: "failed", Retried: "retried"}


class NameCosts:
    """The totals of one task name, and the sample by which its untimed runs are divided into parts."""

    __slots__ = ("_sample", "_sample_seconds", "_sampled_at", "totals", "untimed_seconds")

    def __init__(self) -> None:
        self.totals: defaultdict[str, float] = defaultdict(float)
        self.untimed_seconds = 0.0  # that have not been divided yet
        self._sample: dict[str, float] = {}  # the parts of the timed runs. They fade, as their run time does
        self._sample_seconds = 0.0
        self._sampled_at = -math.inf

    def add_timed(self, parts: dict[str, float], seconds: float) -> None:
        now = time.monotonic()
        weight = math.exp((self._sampled_at - now) / SAMPLE_MEMORY)
        sample = {key: weight * value for key, value in self._sample.items()}
        for part, value in parts.items():
            key = part
            if part.startswith(HOST):
                key = host_key(self.totals, part)  # which bounds the number of hosts
            self.totals[key] += value
            sample[key] = sample.get(key, 0.0) + value
        self._sample = sample
        self._sample_seconds = weight * self._sample_seconds + seconds
        self._sampled_at = now
        self.estimate_untimed()

    def estimate_untimed(self) -> None:
        """Divide ``untimed_seconds``, unless the first timed run is still going on."""
        if not self._sample_seconds:
            return
        scale = self.untimed_seconds / self._sample_seconds
        self.untimed_seconds = 0.0
        for key, value in self._sample.items():
            self.totals[key] += scale * value


class TaskCosts(Middleware):
    """The totals since the worker's start. Without ``switch_timer``, run times are not split into parts."""

    def __init__(self, switch_timer: SwitchTimer | None, timer: Timer, budget: TimingBudget | None = None) -> None:
        self._switch_timer = switch_timer
        self._timer = timer
        self._budget = budget or TimingBudget()
        self._by_name: dict[str, NameCosts] = {}  # no more than there are registered tasks
        self._started_at = time.monotonic()
        self._snapshots: deque[tuple[float, CostsByName]] = deque([(self._started_at, {})], maxlen=RECENT_SNAPSHOTS)
        self._is_snapshot_due = False

    def start(self) -> None:
        if not self._is_snapshot_due:
            self._is_snapshot_due = True
            self._timer.call_later(SNAPSHOT_INTERVAL, self._take_snapshot)

    def stop(self) -> None:
        if self._switch_timer is not None:
            self._switch_timer.stop()

    def uses_hook(self, hook: Hook) -> bool:
        if hook is Middleware.before_run and self._switch_timer is None:
            return False  # there is no stopwatch to start
        return super().uses_hook(hook)

    def before_run(self, request: Request) -> None:
        # A child times its own runs, and a run whose calls are not observed would seem to make none.
        can_be_timed = request.call_weight and request.child is None
        if can_be_timed and self._budget.admit(request.message.task, request.started_at):
            request.stopwatch = self._switch_timer.start_stopwatch()  # type: ignore[union-attr]

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        if request.stopwatch is not None:
            self._end_timing(request, request.stopwatch)
        kind = type(outcome)
        if not request.started_at or kind is Revoked or kind is Requeued:
            return
        of_name = self._by_name.get(request.message.task)
        if of_name is None:
            of_name = self._by_name.setdefault(request.message.task, NameCosts())
        costs = of_name.totals
        if kind is not Succeeded and kind in _COUNTED:
            costs[_COUNTED[kind]] += 1
        has_not_run = kind is Failed and type(request.stopping) is Failed  # as one that was lost in a crash
        if not has_not_run:
            run_bucket = bisect_left(BOUNDS, request.runtime)
            costs[RUN_KEYS[run_bucket]] += 1
            wait_bucket = bisect_left(BOUNDS, wait_of(request))
            costs[WAIT_KEYS[wait_bucket]] += 1
            costs["seconds"] += request.runtime
            if request.breakdown is not None:
                of_name.add_timed(parts_of(request, request.breakdown), request.runtime)
            else:
                of_name.untimed_seconds += request.runtime
                if of_name.untimed_seconds > MIN_ESTIMATE:
                    of_name.estimate_untimed()
            # Adding 0 creates the key, which tells a name without queries from one whose queries are not counted.
            are_queries_counted = request.breakdown is not None and "database" in costs
            if request.queries or are_queries_counted:
                costs["queries"] += request.queries
        if type(request.message.sent_at) is int:
            costs["stamped"] += 1
        costs["runs"] += 1  # last, because readers take it as the sign of a change

    def _end_timing(self, request: Request, stopwatch: Stopwatch) -> None:
        assert self._switch_timer is not None
        request.stopwatch = None
        request.breakdown = stopwatch.stop()
        self._budget.settle(self._switch_timer.release(stopwatch))

    def totals(self) -> CostsByName:
        """Return a copy of the totals. Any thread may call this."""
        return {name: dict(costs.totals) for name, costs in self._by_name.copy().items()}

    def report(self, *, recent: bool) -> dict[str, Any]:
        """Return the costs of about the last minute, or else of all runs, and the seconds that they cover."""
        since = self._started_at
        before: CostsByName = {}
        if recent:
            since, before = self._snapshots[0]
        return {"seconds": time.monotonic() - since, "tasks": costs_since(self.totals(), before)}

    def _take_snapshot(self) -> None:
        self._timer.call_later(SNAPSHOT_INTERVAL, self._take_snapshot)
        _, last = self._snapshots[-1]
        totals = dict(self.totals())
        # Most task names have not run since the last snapshot, and share their copy with it.
        for name, costs in last.items():
            if totals.get(name) == costs:
                totals[name] = costs
        self._snapshots.append((time.monotonic(), totals))


class NewCosts:
    """One reader's view of the totals."""

    def __init__(self, costs: TaskCosts) -> None:
        self._costs = costs
        self._seen: CostsByName = {}

    def take(self) -> CostsByName:
        """Return what has been added since the last call."""
        before = self._seen
        self._seen = self._costs.totals()
        return costs_since(self._seen, before)


def wait_of(request: Request) -> float:
    """Return the seconds for which a request that has just ended had waited since it was due.

    That includes the time in side queues. It includes the time in its own queue only if the message has a timestamp.
    """
    message = request.message
    waited = request.started_at - request.received_at
    is_parked = WAITING_SINCE in message.headers
    if message.sent_at is None and message.eta is None and not is_parked:
        return waited
    started_at = time.time() - request.runtime
    if MILLISECONDS_HEADER in message.headers and wait_error_of(message) == 0:
        waited = max(waited, started_at - message.headers[MILLISECONDS_HEADER] / 1_000)
    elif type(message.sent_at) is int and message.sent_at > 0:
        sent_by = message.sent_at + 1  # a timestamp is rounded down to whole seconds
        waited = max(waited, started_at - sent_by)
    if is_parked:
        since = parked_since(request.delivery.envelope)
        if since is not None:
            waited = max(waited, started_at - since)
    if message.eta is not None:  # the time before it was due is no wait
        overdue = max(0.0, started_at - message.eta.timestamp())
        waited = min(waited, overdue)
    return waited


def wait_error_of(message: TaskMessage) -> int | None:
    """Return the seconds by which ``wait_of`` may be too short, or None if it leaves out the queue."""
    if type(message.sent_at) is not int:
        return None
    milliseconds = message.headers.get(MILLISECONDS_HEADER)  # a retry may have copied an old one
    is_exact = type(milliseconds) is int and milliseconds // 1_000 == message.sent_at
    if is_exact:
        return 0
    return 1


def parts_of(request: Request, breakdown: Breakdown) -> dict[str, float]:
    """Return the seconds of the parts and hosts that are known of a timed run."""
    cpu, loop, connection, database, hosts, core = breakdown
    calls = 0.0
    if hosts:
        calls = sum(hosts.values())
    parts = {"connection": connection}
    shares_a_thread = request.task.runs_on_asyncio and request.child is None  # with the other coroutines
    if not shares_a_thread:
        # The thread that ends an overdue run has another clock.
        parts["cpu"] = min(max(0.0, cpu), request.runtime)
        parts["loop"] = loop
        measured = cpu + loop + connection + database + calls
        parts["core"] = max(0.0, min(core, request.runtime - measured))
    states = registry.states
    are_queries_counted = states.get("django_queries") is ACTIVE or states.get("sqlalchemy_queries") is ACTIVE
    if request.queries or are_queries_counted:
        parts["database"] = database
    if registry.is_observing:
        parts["calls"] = calls
    if hosts:
        for host, seconds in hosts.items():
            parts[HOST + host] = seconds
    return parts


def costs_of_run(request: Request) -> dict[str, float]:
    """Return the known parts of a run that has ended, and its queries, for the history."""
    if request.breakdown is None:
        return {}
    costs = parts_of(request, request.breakdown)
    if "database" in costs:
        costs["queries"] = request.queries
    return costs
