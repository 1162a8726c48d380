"""What a node reports for the rules in ``diagnosis``: its tasks by name, and the history of its backlog and memory.

Rule: this costs a task nothing. It reads what the worker keeps anyway, every INTERVAL and when somebody asks. It asks
the broker only while the worker has more work than it can start.
"""

from __future__ import annotations

import heapq
import logging
import re
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import greenworker
from greenworker.app.services import driver_for, limit_store, publisher_options
from greenworker.base.clock import Timer
from greenworker.base.resources import cpu_count, resident_bytes
from greenworker.control.diagnosis.memory import MemorySample, find_leak
from greenworker.control.diagnosis.stuck import STUCK_AFTER
from greenworker.control.diagnosis.vitals import LOST_PERIOD, Run
from greenworker.control.holds import Holds
from greenworker.control.limit_waits import LimitsView, LimitWaits
from greenworker.control.long_runs import LongRuns
from greenworker.control.node import IsolationView, Node
from greenworker.errors import GreenworkerError
from greenworker.execution.request import Request, Stage
from greenworker.execution.watchdog.loop_monitor import locations
from greenworker.green.cpu_wait import cpu_wait
from greenworker.green.stacks import Location
from greenworker.protocol.results import SUCCESS

logger = logging.getLogger(__name__)

INTERVAL = 15.0  # seconds
MAX_POINTS = 120  # half an hour
CPU_POINTS = 4  # the CPU share is averaged between the first and the last of this many samples
MIN_CPU_PERIOD = 15.0  # seconds; the wait for a core is averaged over at least this, so a slow start does not count
USUAL_POINTS = 40  # a task's longest success is remembered for this many intervals in which it has succeeded
LONG_TASK = 4 * INTERVAL
FAST_LEAK_POINTS = 22  # the latest memory samples, which are searched for a leak that has just begun
SLOW_LEAK_STEP = 20  # a second series keeps only one of this many memory samples, and so shows a slow leak
# A worker that starts this many runs in an interval may have a backlog, even if it holds no task at a given moment.
BUSY_RUNS = 1_000
MAIN_THREAD = "self"  # in /proc
MAX_QUEUES, MAX_TASKS = 100, 500  # in a reply
MAX_STACK_NAMES, MAX_STACKS = 10, 20  # names whose stacks are read, and stacks of each

# The paths of code that waits for a host's limit, for a connection, and for a query
_WAITS = {
    "host": re.compile(r"/broker/limits/calls/gate\.py"),
    "pool": re.compile(r"/database_pool\.py|/integrations/pools\.py|/sqlalchemy/pool/|/psycopg_pool/"),
    "database": re.compile(r"/django/db/backends/|/sqlalchemy/engine/|/psycopg|/pymysql/|/MySQLdb/"),
}
_NOT_THE_TASK = (f"{Path(greenworker.__file__).parent}/", "-packages/celery/")
_STANDARD_LIBRARY = f"{Path(heapq.__file__).parent}/"  # importing sysconfig would take 160 KB
_NOT_THE_PROJECT = (*_NOT_THE_TASK, "-packages/", _STANDARD_LIBRARY, "<frozen ")


class Sample(NamedTuple):
    """The state at a monotonic time: the CPU seconds and, by queue, the tasks started so far and those waiting."""

    time: float
    cpu: float
    cpu_wait: float
    taken: Counter[str]
    backlog: Counter[str]


class EndedRuns(NamedTuple):
    """What the worker's history says about the runs that have ended."""

    counts: Counter[str]  # by queue, since the worker started
    last_end: dict[str, float]  # by task name, as a Unix time
    longest: dict[str, float]  # by task name: the seconds of the longest success since the last sample


class Vitals:
    """Records a node's history in the timer's thread. Any thread may call ``report``."""

    def __init__(self, node: Node, timer: Timer) -> None:
        self._node = node
        self._timer = timer
        self._long_runs = LongRuns(node)
        self._points: deque[Sample] = deque(maxlen=MAX_POINTS)
        self._recorded_at = time.time()  # of the last sample
        self._ended = EndedRuns(Counter(), {}, {})  # as of that time
        # By task name: the longest success of each interval
        self._longest: defaultdict[str, deque[float]] = defaultdict(lambda: deque(maxlen=USUAL_POINTS))
        # By "worker" or "children", and by the step: the series keeps one of that many samples
        self._memory: defaultdict[tuple[str, int], deque[MemorySample]] = defaultdict(lambda: deque(maxlen=MAX_POINTS))
        self._memory_samples = 0  # taken so far
        self._is_counting = False  # a thread is asking the broker

    def start(self, isolation: IsolationView, limits: LimitsView) -> None:
        """Start recording, until the timer stops."""
        self.isolation = isolation
        self.limit_waits = LimitWaits(self._node, limits)
        self.holds = Holds(self._node, self._timer, isolation, self._depths)
        self._points.append(_sample(Counter(), Counter()))
        self._timer.call_later(INTERVAL, self._record)

    def _record(self) -> None:
        """Take a sample of the runs, the backlog and the memory, and schedule the next.

        The sample's backlog at first has only the tasks that wait in the worker. If more may wait on the broker, a
        thread adds them to it afterwards, so that a slow broker does not hold up the timer.
        """
        self._timer.call_later(INTERVAL, self._record)
        node, before = self._node, self._points[-1]
        self._ended = self._read_history()
        self._recorded_at = time.time()
        self._long_runs.check(self._ended.longest)
        for name, seconds in self._ended.longest.items():
            self._longest[name].append(seconds)
        backlog = Counter(request.delivery.queue for request in self._waiting())
        point = _sample(self._taken(self._ended.counts), backlog)
        self._points.append(point)
        new_runs = (point.taken - before.taken).total()
        may_have_backlog = backlog or before.backlog or node.pool.busy >= node.pool.size or new_runs >= BUSY_RUNS
        if self._is_counting:  # the broker has not answered since the last sample
            point.backlog.update(before.backlog - backlog)
        elif may_have_backlog:
            self._is_counting = True
            threading.Thread(target=self._add_depths, args=(point, before), name="vitals", daemon=True).start()
        self._record_memory(dict(node.dispatcher.started))

    def _read_history(self) -> EndedRuns:
        """Return ``self._ended`` with the runs that have ended since the last sample."""
        node = self._node
        in_history: Counter[str] = Counter()
        last_end = dict(self._ended.last_end)
        longest: dict[str, float] = {}
        for _, name, queue, state, _, at, runtime, *_ in node.history.ended_since(self._recorded_at):
            in_history[queue] += 1
            last_end[name] = max(at, last_end.get(name, 0.0))
            if state == SUCCESS:
                longest[name] = max(runtime, longest.get(name, 0.0))
        # The history keeps only the latest runs, so that of a fast worker misses some. The dispatcher knows the true
        # number, which is divided among the queues in the proportions that the history shows.
        all_ended = sum(dict(node.dispatcher.started).values()) - node.pool.busy
        newly_ended = all_ended - self._ended.counts.total()
        scale = max(1.0, newly_ended / (in_history.total() or 1))
        new_counts = Counter({queue: int(count * scale) for queue, count in in_history.items()})
        return EndedRuns(self._ended.counts + new_counts, last_end, longest)

    def _taken(self, ended: Counter[str]) -> Counter[str]:
        """Count by queue the tasks that have started so far: those that have ``ended``, and the running ones."""
        return ended + Counter(request.delivery.queue for request in self._node.ledger.at(Stage.RUNNING))

    def _add_depths(self, point: Sample, before: Sample) -> None:
        """While the broker does not answer, keep the last backlog. An empty one would reset a queue's age."""
        try:
            queues = self._queues()
            depths = self._depths(queues) or {name: before.backlog[name] - point.backlog[name] for name in queues}
            point.backlog.update({name: depth for name, depth in depths.items() if depth > 0})
        finally:
            self._is_counting = False

    def _depths(self, queues: Sequence[str]) -> dict[str, int]:
        """Ask the broker how many tasks wait in these queues. Return nothing if it does not answer."""
        settings = self._node.settings
        try:
            with closing(driver_for(settings).purger(publisher_options(settings))) as broker:
                return {queue: depth or 0 for queue, depth in zip(queues, broker.count(queues), strict=True)}
        except (GreenworkerError, OSError) as exc:  # the consumer reports an outage
            logger.debug("Cannot count the queues: %s", exc)
            return {}

    def _record_memory(self, runs: Mapping[str, int]) -> None:
        """Sample the memory of the worker and of its largest child, each with the ``runs`` so far of its task names."""
        now = time.monotonic()
        in_children = self._in_children()
        child_runs = {name: count for name, count in runs.items() if name in in_children}
        green_runs = {name: count for name, count in runs.items() if name not in in_children}
        samples = {
            "worker": MemorySample(now, resident_bytes(), held=len(self._node.ledger), runs=green_runs),
            "children": MemorySample(now, self._largest_child(now), held=0, runs=child_runs),
        }
        for where, sample in samples.items():
            self._memory[where, 1].append(sample)
            if self._memory_samples % SLOW_LEAK_STEP == 0:
                self._memory[where, SLOW_LEAK_STEP].append(sample)
        self._memory_samples += 1

    def _largest_child(self, now: float) -> int:
        """Return its bytes. A child in the middle of a long task is left out, because that may need the memory."""
        running = self._node.ledger.at(Stage.RUNNING)
        in_long_task = {each.child.pid for each in running if each.child and now - each.started_at > LONG_TASK}
        largest = 0
        for pid in set(self.isolation.children().pids) - in_long_task:
            with suppress(OSError):  # it has just exited
                largest = max(largest, resident_bytes(pid))
        return largest

    def _in_children(self) -> set[str]:
        return {name for name in self.isolation.modes.by_name if name in self.isolation.modes}

    def report(self) -> dict[str, Any]:
        """Return the vitals as JSON-compatible data, which ``control/diagnosis/vitals`` describes as NodeVitals."""
        node, now = self._node, time.monotonic()
        points = list(self._points)[::-1]  # the latest first
        if self._is_counting and len(points) > 1:  # The latest still lacks the messages on the broker.
            del points[0]
        ended = self._read_history()
        taken = self._taken(ended.counts)
        latest = points[0]
        earlier = points[:CPU_POINTS][-1]
        wanted_cpu = (latest.cpu - earlier.cpu) + (latest.cpu_wait - earlier.cpu_wait)
        return {
            "uptime": now - node.started_at,
            "slots": node.pool.size,
            "busy": node.pool.busy,
            "waiting_for_child": self.isolation.children().waiting,
            "cpu": wanted_cpu / max(latest.time - earlier.time, INTERVAL),
            "cpu_wait": (cpu_wait(MAIN_THREAD) - earlier.cpu_wait) / max(now - earlier.time, MIN_CPU_PERIOD),
            "spare_cpus": max(0, cpu_count() - (node.settings.worker.processes or 1)),
            "long_runs": [asdict(run) for run in self._long_runs.check(ended.longest)],
            "queues": {queue: _queue_history(queue, points, taken, now) for queue in self._queues()},
            "tasks": self._tasks(ended),
            "leaks": self._leaks(),
            "holds": [asdict(hold) for hold in self.holds.report()],
            "swallowed": self._swallowed(now),
            "outages": self._outages(now),
            "failing_hosts": self._failing_hosts(now),
            "host_waits": self._node.scheduler.statistics.host_waits.report(),
            "limits": [asdict(each) for each in self.limit_waits.of_names()],
            "services": self._node.scheduler.statistics.services(),
            "has_limit_store": self.has_limit_store,
            "lost_nodes": {name: now - at for name, at in node.cluster.members.lost_since(now - LOST_PERIOD).items()},
        }

    @cached_property
    def has_limit_store(self) -> bool:
        store = limit_store(self._node.settings)
        if store is not None:
            store.close()
        return store is not None

    def _swallowed(self, now: float) -> dict[str, dict[str, Any]]:
        statistics = self._node.scheduler.statistics
        with statistics.lock:
            swallowed: dict[str, dict[str, Any]] = statistics.calls.swallowed(now)
        for row in swallowed.values():
            row["bursts"] = max(statistics.by_name[task].tally.bursts.total for task in (*row["runs"], *row["tasks"]))
        return swallowed

    def _outages(self, now: float) -> dict[str, dict[str, Any]]:
        statistics = self._node.scheduler.statistics
        with statistics.lock:
            outages = statistics.calls.outages(now)
        for row in outages.values():
            row["keys"] = {task: self._node.key_counts.notation(task) for task in row["tasks"]}
        return outages

    def _failing_hosts(self, now: float) -> dict[str, Any]:
        statistics = self._node.scheduler.statistics
        with statistics.lock:
            return statistics.calls.failing_hosts(now)

    def _queues(self) -> list[str]:
        queues = self._node.consumer.queues
        return [spec.name for spec in queues.specs if spec.name not in queues.paused][:MAX_QUEUES]

    def _waiting(self) -> list[Request]:
        """Return the requests that are due but have not started."""
        return self._node.ledger.at(Stage.WAITING)

    def _tasks(self, ended: EndedRuns) -> dict[str, Any]:
        """Describe the task names that run, wait or have ended, as TaskVitals. Those with the most runs come first."""
        now = time.monotonic()
        running = _by_name(self._node.ledger.at(Stage.RUNNING))
        waiting = _by_name(self._waiting())
        all_names = {*running, *waiting, *ended.last_end}
        names = heapq.nlargest(MAX_TASKS, all_names, key=lambda name: len(running.get(name, ())))
        in_children = self._in_children()
        tasks = {}
        for rank, name in enumerate(names):
            may_read_stacks = rank < MAX_STACK_NAMES  # which is slow
            last_end = ended.last_end.get(name)
            tasks[name] = {
                **_describe_running(running[name], now, may_read_stacks=may_read_stacks),
                **self._describe_waiting(waiting[name], now),
                "in_children": name in in_children,
                "ended_ago": None if last_end is None else time.time() - last_end,
                "usual": self._longest_success(name, ended),
            }
        return tasks

    def _describe_waiting(self, requests: Sequence[Request], now: float) -> dict[str, Any]:
        wait = self._node.scheduler.waits_for(requests[0]) if requests else None
        return {
            "waiting": Counter(request.delivery.queue for request in requests),
            "waited": now - min((request.received_at for request in requests), default=now),
            "held_by": None if wait is None else wait.reason,
        }

    def _longest_success(self, name: str, ended: EndedRuns) -> float | None:
        seconds = list(self._longest.get(name, ()))
        if name in ended.longest:
            seconds.append(ended.longest[name])
        return max(seconds, default=None)

    def _leaks(self) -> dict[str, Any]:
        """Return the growth of the worker and of its largest child, unless a setting restarts that process in time."""
        worker = self._node.settings.worker
        limits = {"worker": worker.max_memory, "children": worker.max_memory_per_child or worker.max_tasks_per_child}
        leaks = {}
        for (where, step), series in list(self._memory.items()):
            samples = list(series)
            leak = find_leak(samples)
            has_every_sample = step == 1
            if leak is None and has_every_sample:
                leak = find_leak(samples[-FAST_LEAK_POINTS:])
            if leak is not None and not limits[where]:
                leaks[where] = asdict(leak)
        return leaks


def _queue_history(queue: str, points: Sequence[Sample], taken: Counter[str], now: float) -> list[tuple[float, ...]]:
    """Return the fields of a queue's Points, the latest first. Without a backlog, the last minute is enough."""
    if not points[0].backlog[queue]:
        points = points[: CPU_POINTS + 1]
    return [
        (round(now - each.time, 1), each.backlog[queue], max(0, taken[queue] - each.taken[queue])) for each in points
    ]


def _describe_running(requests: Sequence[Request], now: float, *, may_read_stacks: bool) -> dict[str, Any]:
    """Describe the running tasks of one name: the oldest, and the typical one, which has the median age."""
    if not requests:
        return {"running": 0, "age": 0.0, "id": None, "oldest": None, "time_limit": None, **_where(())}
    runs = sorted(requests, key=lambda request: request.started_at)
    oldest = runs[0]
    median = runs[len(runs) // 2]
    return {
        "running": len(runs),
        "age": now - median.started_at,
        "id": oldest.id,
        "oldest": _oldest(oldest, now),
        "time_limit": oldest.soft_time_limit or oldest.time_limit,
        **_where(runs[:MAX_STACKS] if may_read_stacks else ()),
    }


def _sample(taken: Counter[str], backlog: Counter[str]) -> Sample:
    return Sample(time.monotonic(), time.process_time(), cpu_wait(MAIN_THREAD), taken, backlog)


def _by_name(requests: Sequence[Request]) -> defaultdict[str, list[Request]]:
    by_name = defaultdict(list)
    for request in requests:
        by_name[request.name].append(request)
    return by_name


def _oldest(request: Request, now: float) -> dict[str, Any]:
    """Describe a name's oldest run. Its stack is read only if it may be hanging."""
    age = now - request.started_at
    return {"age": age, **_where([request] if age >= STUCK_AFTER else [])}


def _where(requests: Sequence[Request]) -> dict[str, str | None]:
    """Return the line at which most of these running tasks are, and what they wait for if at least half agree."""
    places = Counter(_place_of(request) for request in requests)
    if not places:
        return {"waits_for": None, "line": None}
    # Of two places that are equally common, prefer one whose wait is known.
    commonest = max(places, key=lambda place: (places[place], place.waits_for is not None))
    agreeing = sum(count for place, count in places.items() if place.waits_for == commonest.waits_for)
    return {"waits_for": commonest.waits_for if 2 * agreeing >= places.total() else None, "line": commonest.line}


def _place_of(request: Request) -> Run:
    """Return the project's line at which a running task is, and what it is busy with, as ``waits_for``.

    "cpu" means that its child process is computing or waiting for a core, so a green task never gets it. "pool" means
    that it waits for a free connection, "database" for a query, and "host" for the limit of a host that it calls.
    """
    stack = locations(request)
    line = project_line(stack)
    if request.child is not None and request.child.is_computing():
        return Run(waits_for="cpu", line=line)
    for wait, pattern in _WAITS.items():
        if any(pattern.search(path) for path, _, _ in stack):
            return Run(waits_for=wait, line=line)
    return Run(line=line)


def project_line(stack: Sequence[Location]) -> str | None:
    """Return the innermost line of the project's code. ``stack`` has the innermost frame first.

    A project that is installed in site-packages looks like a library. Then return the outermost line that belongs to
    neither greenworker nor Celery, which is in the task's function.
    """
    for path, line, function in stack:
        if not any(part in path for part in _NOT_THE_PROJECT):
            return f"{path}:{line} ({function})"
    for path, line, function in reversed(stack):
        if not any(part in path for part in _NOT_THE_TASK):
            return f"{path}:{line} ({function})"
    return None
