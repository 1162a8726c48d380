"""Middleware that adds up the waits, run times and parts of each task name's runs. protocol/costs has the format.

It runs for every task, so it only adds to a few numbers and takes no lock. With thread slots, concurrent updates may
occasionally be lost. The totals never decrease: each reader subtracts what it has seen before.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import defaultdict, deque
from typing import Any

from greenworker.base.clock import Timer
from greenworker.base.stopwatch import Breakdown
from greenworker.execution.middleware.base import Hook, Middleware
from greenworker.execution.outcome import Failed, Outcome, Rejected, Requeued, Retried, Revoked, Succeeded, TimedOut
from greenworker.execution.request import Request
from greenworker.green.switch_timer import SwitchTimer
from greenworker.integrations.registry import ACTIVE, registry
from greenworker.protocol.costs import BOUNDS, HOST, RUN_KEYS, WAIT_KEYS, CostsByName, costs_since, host_key
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.timestamps import MILLISECONDS_HEADER
from greenworker.protocol.waiting import WAITING_SINCE, parked_since

SNAPSHOT_INTERVAL = 15.0  # seconds
BRIEF_RUN = 0.0002  # seconds; a shorter run that did not wait counts as all CPU time, which saves a system call
RECENT_SNAPSHOTS = 5  # the oldest of them is about a minute old
_COUNTED: dict[type[Outcome], str] = {Failed: "failed", TimedOut: "failed", Rejected: "failed", Retried: "retried"}


class TaskCosts(Middleware):
    """The totals since the worker's start. Without ``switch_timer``, run times are not split into parts."""

    def __init__(self, switch_timer: SwitchTimer | None, timer: Timer) -> None:
        self._switch_timer = switch_timer
        self._timer = timer
        self._totals: dict[str, defaultdict[str, float]] = {}  # no more than there are registered tasks
        self._started_at = time.monotonic()
        self._snapshots: deque[tuple[float, CostsByName]] = deque([(self._started_at, {})], maxlen=RECENT_SNAPSHOTS)
        self._is_snapshot_due = False

    def start(self) -> None:
        if self._switch_timer is not None:
            self._switch_timer.start()
        if not self._is_snapshot_due:
            self._is_snapshot_due = True
            self._timer.call_later(SNAPSHOT_INTERVAL, self._take_snapshot)

    def stop(self) -> None:
        if self._switch_timer is not None:
            self._switch_timer.stop()

    def uses_hook(self, hook: Hook) -> bool:
        return super().uses_hook(hook) and (hook is not Middleware.before_run or self._switch_timer is not None)

    def before_run(self, request: Request) -> None:
        if request.weight and request.child is None:  # a child times its own run
            request.stopwatch = self._switch_timer.start_stopwatch()  # type: ignore[union-attr]

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        stopwatch = request.stopwatch
        costs = self._totals.get(request.message.task)
        is_brief = False
        if stopwatch is not None:
            request.stopwatch = None
            # The first run of a name shows which parts are measured.
            is_brief = request.runtime < BRIEF_RUN and costs is not None and stopwatch.discard_if_unused()
            if not is_brief:
                request.breakdown = stopwatch.stop()
        kind = type(outcome)
        if not request.started_at or kind is Revoked or kind is Requeued:
            return
        if costs is None:
            costs = self._totals.setdefault(request.message.task, defaultdict(float))
        if kind is not Succeeded and kind in _COUNTED:
            costs[_COUNTED[kind]] += 1
        has_not_run = kind is Failed and type(request.stopping) is Failed  # as one that was lost in a crash
        if not has_not_run:
            costs[RUN_KEYS[bisect_left(BOUNDS, request.runtime)]] += 1
            costs[WAIT_KEYS[bisect_left(BOUNDS, wait_of(request))]] += 1
            add_run_time(costs, request, 1 if stopwatch is None else request.weight)
        if type(request.message.sent_at) is int:
            costs["stamped"] += 1
        if is_brief and "cpu" in costs:
            costs["cpu"] += request.runtime * request.weight
        costs["runs"] += 1  # last, because readers take it as the sign of a change

    def totals(self) -> CostsByName:
        """Return a copy of the totals. Any thread may call this."""
        return {name: dict(costs) for name, costs in self._totals.copy().items()}

    def report(self, *, recent: bool) -> dict[str, Any]:
        """Return the costs of about the last minute, or else of all runs, and the seconds that they cover."""
        since, before = self._snapshots[0] if recent else (self._started_at, {})
        return {"seconds": time.monotonic() - since, "tasks": costs_since(self.totals(), before)}

    def _take_snapshot(self) -> None:
        self._timer.call_later(SNAPSHOT_INTERVAL, self._take_snapshot)
        last = self._snapshots[-1][1]
        # Most task names have not run since the last snapshot, and share their copy with it.
        totals = {name: last[name] if costs == last.get(name) else costs for name, costs in self.totals().items()}
        self._snapshots.append((time.monotonic(), totals))


class NewCosts:
    """One reader's view of the totals."""

    def __init__(self, costs: TaskCosts) -> None:
        self._costs = costs
        self._seen: CostsByName = {}

    def take(self) -> CostsByName:
        """Return what has been added since the last call."""
        before, self._seen = self._seen, self._costs.totals()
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
    elif type(message.sent_at) is int and started_at - waited > message.sent_at + 1 > 1:
        waited = started_at - message.sent_at - 1  # a timestamp is rounded down to whole seconds
    if is_parked and (since := parked_since(request.delivery.envelope)) is not None:
        waited = max(waited, started_at - since)
    if message.eta is not None:
        waited = min(waited, max(0.0, started_at - message.eta.timestamp()))
    return waited


def wait_error_of(message: TaskMessage) -> int | None:
    """Return the seconds by which ``wait_of`` may be too short, or None if it leaves out the queue."""
    if type(message.sent_at) is not int:
        return None
    milliseconds = message.headers.get(MILLISECONDS_HEADER)  # a retry may have copied an old one
    return 0 if type(milliseconds) is int and milliseconds // 1_000 == message.sent_at else 1


def add_run_time(costs: defaultdict[str, float], request: Request, weight: int = 1) -> None:
    """Add the run time of a request that has ended, and those of its parts that are known, ``weight`` times."""
    costs["seconds"] += request.runtime
    breakdown: Breakdown | None = request.breakdown
    if breakdown is None:
        return
    cpu, loop, connection, database, queries, hosts, core = breakdown
    shares_a_thread = request.task.runs_on_asyncio and request.child is None  # with the other coroutines
    if not shares_a_thread:
        # The thread that ends an overdue run has another clock.
        costs["cpu"] += weight * min(max(0.0, cpu), request.runtime)
        costs["loop"] += weight * loop
        if core:
            measured = cpu + loop + connection + database + (sum(hosts.values()) if hosts else 0.0)
            core = max(0.0, min(core, request.runtime - measured))
        costs["core"] += weight * core
    states = registry.states
    if queries or states.get("django_queries") is ACTIVE or states.get("sqlalchemy_queries") is ACTIVE:
        costs["database"] += weight * database
        costs["queries"] += weight * queries
    costs["connection"] += weight * connection
    if registry.is_observing:
        costs["calls"] += weight * sum(hosts.values()) if hosts else 0.0
    if hosts:
        for host, seconds in hosts.items():
            costs[host_key(costs, HOST + host)] += weight * seconds
