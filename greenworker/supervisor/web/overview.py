"""What the supervisor knows about its workers without asking them: their latest reports, and their summed metrics.

Its size is bounded however many tasks, queues and processes there are. The supervisor's loop writes ``Totals``, and
``Overview`` reads it in the HTTP server's thread. A task's numbers are an immutable tuple that is replaced as a whole,
so readers need no lock and never see a partial update.
"""

from __future__ import annotations

import heapq
import time
from collections import Counter, deque
from collections.abc import Container, Mapping, Sequence
from dataclasses import asdict, replace
from operator import add, itemgetter, sub
from typing import TYPE_CHECKING, Any, NamedTuple

import greenworker
from greenworker.base.records import record
from greenworker.control.diagnosis.backlogs import age_of
from greenworker.control.diagnosis.limited import (
    COMPARED_POLLS,
    LimitedBacklog,
    later,
    limited_backlogs,
    without_outliers,
)
from greenworker.control.diagnosis.model import LEVELS, Deployment, Queue
from greenworker.control.diagnosis.processes import MissingNode, SupervisorStatus, check_processes
from greenworker.control.diagnosis.rules import check_deployment
from greenworker.control.diagnosis.schedule import timetable
from greenworker.control.diagnosis.vitals import NodeVitals
from greenworker.control.diagnosis.wire import read
from greenworker.protocol.costs import RUN, WAIT, Costs, CostsByName, costs_since, percentiles, plus, sum_costs
from greenworker.protocol.metrics import LENGTH, MAX_SERIES, OTHER, TaskNumbers, sum_metrics
from greenworker.protocol.results import FAILURE
from greenworker.service.ipc import REPORT_INTERVAL
from greenworker.supervisor.web.fleet import Fleet, reason_for, visible
from greenworker.supervisor.web.services import sum_services

if TYPE_CHECKING:
    from greenworker.supervisor.child import Child
    from greenworker.supervisor.supervisor import Supervisor

SILENCE_TIMEOUT = 2.5 * REPORT_INTERVAL  # a worker that is silent for longer counts as blocked, even without a cause
BLOCKED_TIMEOUT = 10.0  # seconds; a worker that is blocked for longer is not ready
STALL_TIMEOUT = 10.0  # seconds without a loop iteration after which the supervisor fails its liveness check
QUANTILES = {"p50": 0.5, "p95": 0.95, "p99": 0.99}
MAX_QUEUES = 500
MAX_FINDINGS = 500
NO_RUNS = TaskNumbers(sum_metrics(()))

RECENT_WINDOW = 60.0  # seconds that count as recent
SNAPSHOT_INTERVAL = 10.0  # seconds between the snapshots from which recent values are computed
POINT_INTERVAL = 5.0  # seconds between two points of the history
HISTORY = 15 * 60.0  # seconds
LONG_POINT_INTERVAL, LONG_HISTORY = 60.0, 6 * 3600.0  # the same for the long history
COMPARED_PERIOD = 60.0  # seconds within which polls of the nodes are compared; an older count would mislead
MAX_RECORDED_QUEUES = 20  # a point has the depths of the fullest ones


@record
class Failures:
    """How often a task has raised one exception class, with the time and, if known, the message of the latest."""

    count: int
    last_at: float
    text: str | None


@record
class Point:
    """One point of the history: the interval that ended at ``time`` (Unix time)."""

    time: float
    ended: int
    failed: int
    retried: int
    run_p95: float | None  # seconds, like the next field; None if no task finished
    wait_p95: float | None
    stamped: float  # the share of the runs whose wait includes their queue
    running: int
    waiting: int | None  # on the broker, because the nodes are not always asked; None if it does not answer
    depths: Mapping[str, int]
    is_repeated: bool = False  # the last two are those of the previous point, because there is no newer measurement


class History:
    """A point for each ``interval`` of the last ``span`` seconds, oldest first."""

    def __init__(self, interval: float, span: float) -> None:
        self.interval = interval
        self.points: deque[Point] = deque(maxlen=int(span / interval))
        self._due_at = time.monotonic() + interval
        self._at_last_point = sum_metrics(())
        self._costs_at_last_point: CostsByName = {}
        self._depths_at_last_point: Mapping[str, int] | None = None

    def record(self, totals: Totals, running: int, depths: Mapping[str, int] | None) -> None:
        """Add a point if one is due."""
        if time.monotonic() < self._due_at:
            return
        self._due_at = time.monotonic() + self.interval
        now = sum_metrics(totals.tasks.values())
        new = TaskNumbers([total - earlier for total, earlier in zip(now, self._at_last_point, strict=True)])
        self._at_last_point = now
        costs = sum_costs(costs_since(totals.costs, self._costs_at_last_point).values())
        self._costs_at_last_point = dict(totals.costs)
        fullest = heapq.nlargest(MAX_RECORDED_QUEUES, (depths or {}).items(), key=itemgetter(1))
        point = Point(
            time=time.time(),
            ended=int(sum(new.run)),
            failed=new.outcomes["failed"],
            retried=new.outcomes["retried"],
            run_p95=percentiles(costs, RUN, [0.95])[0],
            wait_p95=percentiles(costs, WAIT, [0.95])[0],
            stamped=costs.get("stamped", 0) / (costs.get("runs") or 1),
            running=running,
            waiting=sum(depths.values()) if depths else None,
            depths={name: depth for name, depth in fullest if depth},
            is_repeated=depths is not None and depths is self._depths_at_last_point,
        )
        self._depths_at_last_point = depths
        self.points.append(point)


class Snapshot(NamedTuple):
    """The totals at a monotonic time."""

    time: float
    tasks: Mapping[str, Sequence[float]]
    costs: CostsByName


class Totals:
    """Metrics summed over all workers since the supervisor started, including workers that have exited.

    ``tasks`` is described in protocol/metrics, and ``costs`` in protocol/costs. ``failures`` is keyed by exception and
    task. ``counts`` has the workers' counters, such as ``reconnects``.
    """

    def __init__(self) -> None:
        self.tasks: dict[str, tuple[float, ...]] = {}
        self.costs: dict[str, Costs] = {}
        self.failures: dict[tuple[str, str], Failures] = {}
        self.counts: Counter[str] = Counter()
        self.minutes, self.hours = History(POINT_INTERVAL, HISTORY), History(LONG_POINT_INTERVAL, LONG_HISTORY)
        self._snapshots: deque[Snapshot] = deque([Snapshot(time.monotonic(), {}, {})])

    def add(self, metrics: Mapping[str, Any]) -> None:
        """Add a worker's metrics (``WorkerInspector.measures``)."""
        for name, numbers in metrics["tasks"].items():
            if len(numbers) != LENGTH:
                continue  # after an upgrade and a reload, the worker is newer than this process
            task = self._bounded_key(self.tasks, name, OTHER)
            self.tasks[task] = tuple(map(add, self.tasks.get(task, (0,) * LENGTH), numbers))
        for name, added in metrics["costs"].items():
            task = self._bounded_key(self.costs, name, OTHER)
            self.costs[task] = plus(self.costs.get(task, {}), added)
        for exception, name, count, last_at, text in metrics["failures"]:
            pair = self._bounded_key(self.failures, (exception, name), (OTHER, OTHER))
            before = self.failures.get(pair)
            self.failures[pair] = Failures(count + (before.count if before else 0), last_at, text)
        self.counts.update(metrics["added"])
        self._snapshot()

    def record_point(self, running: int, depths: Mapping[str, int] | None = None) -> None:
        """Add a point to each history for which one is due. Call at least every POINT_INTERVAL."""
        for history in self.minutes, self.hours:
            history.record(self, running, depths)

    def recent(self) -> dict[str, TaskNumbers]:
        """Return the numbers of the tasks that finished in about the last minute."""
        before = self._snapshots[0].tasks
        return {
            name: TaskNumbers(tuple(map(sub, numbers, before.get(name, (0,) * LENGTH))))
            for name, numbers in list(self.tasks.items())
            if numbers is not before.get(name)
        }

    def recent_costs(self) -> CostsByName:
        """Return the costs of the same tasks as ``recent``."""
        return costs_since(self.costs.copy(), self._snapshots[0].costs)

    def _snapshot(self) -> None:
        now = time.monotonic()
        if now - self._snapshots[-1].time >= SNAPSHOT_INTERVAL:
            self._snapshots.append(Snapshot(now, dict(self.tasks), dict(self.costs)))
        while len(self._snapshots) > 1 and now - self._snapshots[1].time > RECENT_WINDOW:
            self._snapshots.popleft()

    @staticmethod
    def _bounded_key(series: Mapping[Any, object], name: Any, other: Any) -> Any:
        return name if name in series or len(series) < MAX_SERIES else other


class Overview:
    """A read-only view of all workers.

    ``backlog`` has the state of the broker and its queues, as a worker measured it last (see worker/process/survey).
    ``backlog_error`` says why it is unavailable. The Poller writes both, and ``fleet``.
    """

    def __init__(self, supervisor: Supervisor, totals: Totals) -> None:
        self.totals = totals
        self.backlog: Mapping[str, Mapping[str, Any]] = {}
        self.backlog_error = ""
        self._backlog_at: float | None = None  # Unix time
        self.fleet = Fleet()
        self._limited_polls: dict[float, list[LimitedBacklog]] = {}  # by their times, the latest last
        self._evicted: int | None = None  # keys that the broker has evicted so far
        self._evicted_at: float | None = None  # when that number last grew
        self._measured_hosts: set[str] = set()
        self._supervisor = supervisor
        self._started_at = time.time()

    @property
    def workers(self) -> Sequence[Child]:
        """The running worker processes."""
        return self._supervisor.workers

    def responsive(self) -> list[Child]:
        """Return the workers that can answer requests now."""
        return [child for child in self.workers if child.metrics and not blocked_for(child)]

    @property
    def exits(self) -> int:
        """The number of worker processes that have exited."""
        return self._supervisor.exits

    @property
    def results_fault(self) -> str:
        """Why results cannot be stored, or an empty string."""
        return next(filter(None, (child.metrics.get("results_fault") for child in self.workers)), "")

    def set_backlog(self, backlog: Mapping[str, Mapping[str, Any]], error: str) -> None:
        """Take in a measurement, or the reason why there is none."""
        self.backlog, self.backlog_error = backlog, error
        self._backlog_at = time.time() if backlog else None
        evicted = backlog.get("broker", {}).get("evicted_keys")
        if evicted is not None:
            if self._evicted is not None and evicted > self._evicted:
                self._evicted_at = time.time()
            self._evicted = evicted

    def liveness_problem(self) -> str:
        """Return why the supervisor itself is unhealthy, or an empty string."""
        stalled = time.monotonic() - self._supervisor.last_iteration_at
        return f"the supervisor's loop has been stalled for {stalled:.0f} s" if stalled > STALL_TIMEOUT else ""

    def named_workers(self) -> dict[str, list[Child]]:
        """Return the processes of each named worker, unless remote control has shut it down."""
        workers = self.workers
        return {name: [each for each in workers if each.worker_name == name] for name in self._supervisor.worker_names}

    def readiness_problem(self, name: str = "") -> str:
        """Return why a worker has no process that is consuming, or "". With ``name``, consider only that one."""
        workers = self.named_workers() or {"": list(self.workers)}
        if name:
            workers = {name: workers.get(name, [])}
        problems = [_worker_problem(each, children) for each, children in workers.items()]
        return "; ".join(filter(None, problems)) or self.liveness_problem()

    def status(self, detailed: bool) -> dict[str, Any]:
        """Return the body of /status."""
        workers = sorted(self.workers, key=lambda child: (len(name_of(child)), name_of(child)))  # shop, shop-2, shop-10
        reason = self.readiness_problem()
        metrics = [child.metrics for child in workers]
        running: Counter[str] = Counter()
        for each in metrics:
            running.update(each.get("running", {}))
        tasks, task_totals = self._task_stats(running)
        queues = self.queues()
        status: dict[str, Any] = {
            "name": name_of(workers[0]) if workers else "",
            "version": greenworker.__version__,
            "time": time.time(),
            "started_at": self._started_at,
            "state": self._state(reason),
            "why": reason,
            "detailed": detailed,
            "may_change": detailed,
            "totals": {
                "running": sum(child.report.running for child in workers),
                "slots": sum(each.get("slots", 0) for each in metrics),
                "prefetched": sum(each.get("prefetched", 0) for each in metrics),
                "results_waiting": sum(each.get("results_waiting", 0) for each in metrics),
                **task_totals,
            },
            "processes": [self.process(child) for child in workers],
            "missing_nodes": [asdict(node) for node in self.missing_nodes()],
            "tasks": tasks,
            "isolation": self.isolation(),
            "services": self.services(),
            "failures": [
                {
                    "exception": exception,
                    "task": task,
                    "count": found.count,
                    "last_at": found.last_at,
                    **({"text": found.text} if detailed else {}),
                }
                for (exception, task), found in sorted(self.totals.failures.items(), key=lambda item: -item[1].last_at)
            ],
            "queues": queues[:MAX_QUEUES],
            "queues_at": self._backlog_at,
            "queues_fault": reason_for(detailed, self.backlog_error),
            "results_fault": reason_for(detailed, self.results_fault),
            "broker": {**self.backlog.get("broker", {}), "evicted_at": self._evicted_at},
            "delayed": self.fleet.delayed,
            "breakers": [
                each if detailed else {**each, "key": "", "error": ""}  # both come from messages
                for each in self.backlog.get("breakers", {}).get("listed", ())
            ],
            "dead": [{"queue": queue, "count": count} for queue, count in self.backlog.get("dead", {}).items()],
            "more": {"queues": max(0, len(queues) - MAX_QUEUES)},
        }
        found = self._deployment(status, detailed)
        status["queues"] += self._unknown_queues({queue["name"] for queue in queues})  # they have a rule of their own
        schedule = [asdict(entry) for entry in timetable(found)]
        limited = [asdict(each if detailed else replace(each, key="")) for each in self._limited_backlogs(found)]
        return {**status, "findings": worst_first(status, found), "schedule": schedule, "limited": limited}

    def _limited_backlogs(self, found: Deployment) -> list[LimitedBacklog]:
        """Go by the depths at the last poll of the nodes. Newer ones lack the tasks that workers have taken since."""
        depths = {name: queue.get("depth") or 0 for name, queue in self.fleet.queues.items()}
        queues = [replace(queue, depth=depths.get(queue.name, queue.depth)) for queue in found.queues]
        polled_at = self.fleet.measured_at or 0.0
        polls = {at: rows for at, rows in self._limited_polls.items() if 0 < polled_at - at < COMPARED_PERIOD}
        polls[polled_at] = limited_backlogs(replace(found, queues=queues))
        self._limited_polls = dict(list(polls.items())[-COMPARED_POLLS:])
        age = max(0.0, time.time() - polled_at)
        return [later(backlog, age) for backlog in without_outliers(list(self._limited_polls.values()))]

    def missing_nodes(self) -> list[MissingNode]:
        """Return the missing nodes, except this supervisor's processes, about which it knows more."""
        own = set(map(name_of, self.workers))
        return [node for node in self.fleet.roster.missing() if node.name not in own]

    def _deployment(self, status: Mapping[str, Any], detailed: bool) -> Deployment:
        """Return what the rules need. Unless ``detailed``, it has no lines of code and no texts from messages."""
        own_failures = [
            {**each, "name": each["task"], "state": FAILURE, "at": each["last_at"], "error": each.get("text")}
            for each in status["failures"]
        ]
        survey = self.backlog  # a worker's latest report on the broker and its queues
        reports = {
            **survey.get("task_controls", {}),
            "broker": survey.get("broker") or None,
            "breakers": status["breakers"],
            "errors": visible(self.fleet.errors, detailed) if self.fleet.nodes else own_failures,
            "runs": {task["name"]: task["lately"] for task in status["tasks"]},
        }
        found = read(Deployment, reports, defaults=self._backlogs(status["queues"]))
        vitals = {name: node if detailed else _without_lines(node) for name, node in found.vitals.items()}
        return replace(found, vitals=vitals, evicted_at=self._evicted_at)

    def _backlogs(self, rows: Sequence[Mapping[str, Any]]) -> Deployment:
        """Return the queues with their history, and what was observed at the last poll of the nodes."""
        now = time.time()
        points = list(self.totals.minutes.points)[::-1]
        latest = next((point.depths for point in points if point.waiting is not None), {})
        histories = {name: _depth_history(points, name, now) for name in latest}
        queues = [read(Queue, {**row, "history": histories.get(row["name"])}) for row in rows]
        nodes = {name: node["queues"] for name, node in self.fleet.nodes.items()}
        return replace(self.fleet.observed, time=now, queues=queues, nodes=nodes)

    def isolation(self) -> dict[str, Any]:
        """Return the child processes of all workers in total, the tasks that run in them, and the green ones."""
        found = [each for child in self.workers if (each := child.metrics.get("isolation"))]

        def tasks(key: str) -> list[dict[str, str]]:
            reasons = {name: reason for each in found for name, reason in each[key].items()}
            return [{"name": name, "reason": reason} for name, reason in reasons.items()]

        return {
            "children": sum(len(each["children"]) for each in found),
            **{key: sum(each[key] for each in found) for key in ("max_children", "busy", "waiting")},
            **{key: tasks(key) for key in ("tasks", "green_tasks")},
        }

    def services(self) -> list[dict[str, Any]]:
        """Return the busiest hosts that tasks call, summed over all nodes. Our workers' own reports are newer."""
        own = set(map(name_of, self.workers))
        others = [node.services for name, node in self.fleet.observed.vitals.items() if name not in own]
        return sum_services([*self._own_services(), *others])

    def _own_services(self) -> list[Mapping[str, Mapping[str, Any]]]:
        return [child.metrics.get("services", {}) for child in self.workers]

    def measured_services(self) -> list[dict[str, Any]]:
        """Return those that may label a metric. A crawler's busiest hosts keep changing, and each would be a series."""
        services = sum_services(self._own_services())  # whoever reads the metrics adds up the supervisors
        for each in services:
            if len(self._measured_hosts) < MAX_SERIES:
                self._measured_hosts.add(each["host"])
        return [each for each in services if each["host"] in self._measured_hosts]

    def history(self, hours: bool = False) -> dict[str, Any]:
        """Return the body of /history."""
        history = self.totals.hours if hours else self.totals.minutes
        return {"interval": history.interval, "points": [asdict(point) for point in list(history.points)]}

    def _task_stats(self, running: Mapping[str, int]) -> tuple[list[dict[str, Any]], dict[str, Any]]:
        """Return the statistics of each task, with the timings of the last minute, and their totals."""
        all_time = {name: TaskNumbers(numbers) for name, numbers in list(self.totals.tasks.items())}
        last_minute = self.totals.recent()
        costs = self.totals.recent_costs()
        tasks = [
            _task(name, all_time.get(name, NO_RUNS), last_minute.get(name, NO_RUNS), running.get(name, 0))
            | _timings(costs.get(name, {}))
            for name in {**all_time, **running}
        ]
        sums = {key: sum(task[key] for task in tasks) for key in ("started", "succeeded", "failed", "retried")}
        return tasks, {**sums, **_timings(sum_costs(costs.values()))}

    def queues(self) -> list[dict[str, Any]]:
        """Return all known queues, starting with those of this supervisor's workers.

        A blocked worker does not reply when the nodes are asked, so its own report counts too.
        """
        paused_since: dict[str, str | None] = {}  # has each of our queues, with None if it is not paused
        consumers: Counter[str] = Counter()
        for child in self.workers:
            own = child.metrics.get("queues", {})
            paused_since.update(own)
            consumers.update(name for name, since in own.items() if not since and not child.metrics["idle_because"])
        depths, ages, dead = (self.backlog.get(key, {}) for key in ("depths", "ages", "dead"))
        queues: list[dict[str, Any]] = []
        for name in {**paused_since, **(depths or self.fleet.roster.queues)}:
            seen = self.fleet.queues.get(name, {})
            queue = {"name": name, "depth": depths.get(name), "oldest_age": ages.get(name), "dead": dead.get(name)}
            queue["is_oldest_exact"] = name in self.backlog.get("exact_ages", ())
            queue["demand"] = self.backlog.get("demand", {}).get(name)
            # Messages move between the broker, the nodes and the side queues, so only the counts of one poll add up.
            queue["waiting"] = seen.get("waiting", queue["depth"])
            queue["prefetched"] = seen.get("prefetched")
            queue["paused_since"] = paused_since.get(name)
            queue["paused"] = bool(paused_since[name]) if name in paused_since else seen.get("paused", False)
            queue["consumers"] = seen.get("consumers")  # None if it is not known
            if consumers[name]:
                queue["consumers"] = max(consumers[name], queue["consumers"] or 0)
            queues.append({**queue, "delayed": seen.get("delayed")})
        found = self._backlogs(queues)
        oldest = {queue.name: age_of(found, queue) or None for queue in found.queues}
        return [{**queue, "oldest_age": oldest[queue["name"]]} for queue in queues]

    def _unknown_queues(self, known: Container[str]) -> list[dict[str, Any]]:
        """Return rows like those of ``queues``, for the queues with tasks that no app or node names."""
        return [
            {
                **dict.fromkeys(("dead", "demand", "paused_since", "delayed")),
                "name": queue.name,
                "depth": queue.depth,
                "oldest_age": queue.oldest_age or None,
                "is_oldest_exact": bool(queue.oldest_age),
                "waiting": queue.depth,
                "prefetched": 0,
                "paused": False,
                "consumers": 0,
            }
            for queue in self.fleet.observed.unknown_queues
            if queue.name not in known
        ]

    def process(self, child: Child) -> dict[str, Any]:
        """Return the status of one worker process."""
        now, report, metrics = time.monotonic(), child.report, child.metrics
        exits, last_exit = self._supervisor.history(child)
        return {
            "number": child.position.number,
            "generation": child.generation.number,
            "name": name_of(child),
            "worker": child.worker_name,
            "pid": child.pid,
            "state": _state_of(child),
            "idle_because": metrics.get("idle_because", ""),
            "running": report.running,
            "slots": metrics.get("slots"),
            "prefetched": metrics.get("prefetched"),
            "started": report.started,
            "late": report.late,
            "blocked_for": blocked_for(child),
            "blocked_by": child.blocked and {key: child.blocked[key] for key in ("id", "name")},
            "silent_for": round(now - child.reported_at, 1),
            "memory_bytes": child.memory(),
            "cpu_seconds": child.cpu_time(),
            "started_at": time.time() - (now - child.started_at),
            "renewals": exits,
            "last_end": last_exit,
        }

    def _state(self, reason: str) -> str:
        report = self._supervisor.last_report
        if report.ending:
            return "ending"
        if report.reloading:
            return "reloading"
        return "starting" if reason else "ready"


def worst_first(status: Mapping[str, Any], found: Deployment) -> list[dict[str, Any]]:
    """Return what the dashboard and the metrics show: the findings that have a ``kind``."""
    supervisor = read(SupervisorStatus, {**status["totals"], **status})
    labelled = [each for each in (*check_processes(supervisor), *check_deployment(found)) if each.kind]
    labelled.sort(key=lambda each: -LEVELS.index(each.level))
    return [asdict(each) for each in labelled[:MAX_FINDINGS]]


def _depth_history(points: Sequence[Point], queue: str, now: float) -> list[tuple[float, int]]:
    """Return pairs of seconds ago and depth, the latest first like ``points``.

    A queue is not empty while the broker cannot be asked. But if most of it is gone afterwards, the broker may have
    lost its messages, and the present ones may be new.
    """
    history: list[tuple[float, int]] = []
    is_before_outage = False
    for point in points:
        depth = point.depths.get(queue, 0)
        if point.waiting is not None:
            if is_before_outage and history and depth > 2 * history[-1][1]:
                break
            history.append((now - point.time, depth))
        is_before_outage = point.waiting is None
    return history


def _without_lines(node: NodeVitals) -> NodeVitals:
    tasks = {
        name: replace(task, line=None, oldest=task.oldest and replace(task.oldest, line=None))
        for name, task in node.tasks.items()
    }
    return replace(node, tasks=tasks)


def _task(name: str, all_time: TaskNumbers, recent: TaskNumbers, running: int) -> dict[str, Any]:
    outcomes = all_time.outcomes
    return {
        "name": name,
        "started": sum(outcomes.values()) - outcomes["revoked"] + running,
        "succeeded": outcomes["succeeded"],
        "failed": outcomes["failed"],
        "retried": outcomes["retried"],
        "running": running,
        "lately": {"ended": int(sum(recent.run)), **{key: recent.outcomes[key] for key in ("failed", "retried")}},
    }


def name_of(child: Child) -> str:
    """Return the worker's node name, or its pid until it has reported the name."""
    return str(child.metrics.get("node", child))


def blocked_for(child: Child) -> float:
    """Return the seconds that the worker's event loop has been blocked; 0 if it is not, or is still starting."""
    silent = time.monotonic() - child.reported_at
    return round(silent, 1) if child.report.ready and (child.blocked or silent > SILENCE_TIMEOUT) else 0.0


def _state_of(child: Child) -> str:
    report = child.report
    if report.ending or child.stopping:
        return "ending"
    return "reloading" if report.reloading else "ready" if report.ready and not report.standby else "starting"


def _worker_problem(name: str, children: Sequence[Child]) -> str:
    reasons = [_readiness_problem(child) for child in children]
    if not reasons:
        return f"worker {name} is not running" if name else "no worker is running"
    if not all(reasons):
        return ""
    return "; ".join(f"{name_of(child)}: {reason}" for child, reason in zip(children, reasons, strict=True))


def _readiness_problem(child: Child) -> str:
    if not child.report.ready:
        return f"it is {_state_of(child)}"
    if blocked_for(child) > BLOCKED_TIMEOUT:
        by = f" by {child.blocked['name'] or 'code outside any task'}" if child.blocked else ""
        return f"it has been blocked for {blocked_for(child):.0f} s{by}"
    return str(child.metrics.get("idle_because", ""))


def _timings(costs: Costs) -> dict[str, Any]:
    """Return the QUANTILES of the run times and of the waits."""
    return {
        "run": dict(zip(QUANTILES, percentiles(costs, RUN, QUANTILES.values()), strict=True)),
        "wait": dict(zip(QUANTILES, percentiles(costs, WAIT, QUANTILES.values()), strict=True)),
    }
