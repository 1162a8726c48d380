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
from greenworker.control.holds import Holds
from greenworker.control.long_runs import LongRuns
from greenworker.control.node import IsolationView, Node
from greenworker.diagnosis.memory import MemorySample, find_leak
from greenworker.diagnosis.stuck import STUCK_AFTER
from greenworker.errors import GreenworkerError
from greenworker.execution.request import Request, Stage
from greenworker.green.block_timer import cpu_wait
from greenworker.green.stacks import Location
from greenworker.protocol.results import SUCCESS
from greenworker.watchdog.loop_monitor import locations

logger = logging.getLogger(__name__)

INTERVAL = 15.0  # seconds
MAX_POINTS = 120  # half an hour
CPU_POINTS = 4  # over which the CPU share is averaged
MIN_CPU_PERIOD = 15.0  # seconds; a shorter wait for a core is no shortage
USUAL_POINTS = 40  # intervals with a success, for which a task's longest run is remembered
SHORT_TREND, LONG_STEP = 22, 20  # points in which to find a fast leak; and one of how many is kept to find a slow one
BUSY_RUNS = 1_000  # in an interval; a fast worker may have a backlog, and yet hold no task at a given moment
MAIN_THREAD = "self"  # in /proc
MAX_QUEUES, MAX_TASKS = 100, 500  # in a reply
MAX_STACK_NAMES, MAX_STACKS = 10, 20  # names whose stacks are read, and stacks of each

# The paths of code that waits for a connection, and for a query
_WAITS = {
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


class Vitals:
    """Records a node's history in the timer's thread. Any thread may call ``report``."""

    def __init__(self, node: Node, timer: Timer) -> None:
        self._node = node
        self._timer = timer
        self._long_runs = LongRuns(node)
        self._points: deque[Sample] = deque(maxlen=MAX_POINTS)
        self._recorded_at = time.time()  # of the last point, as of which the next three are
        self._ended: Counter[str] = Counter()  # by queue
        self._ended_at: dict[str, float] = {}  # by task name, like the next
        self._longest: defaultdict[str, deque[float]] = defaultdict(lambda: deque(maxlen=USUAL_POINTS))
        self._memory: defaultdict[tuple[str, int], deque[MemorySample]] = defaultdict(lambda: deque(maxlen=MAX_POINTS))
        self._count = 0  # of points
        self._is_counting = False  # a thread is asking the broker

    def start(self, isolation: IsolationView) -> None:
        """Start recording, until the timer stops."""
        self.isolation = isolation
        self._holds = Holds(self._node, self._timer, isolation, self._depths)
        self._points.append(_sample(Counter(), Counter()))
        self._timer.call_later(INTERVAL, self._record)

    def _record(self) -> None:
        self._timer.call_later(INTERVAL, self._record)
        node, before = self._node, self._points[-1]
        self._ended, self._ended_at, longest = self._read_history()
        self._recorded_at = time.time()
        self._long_runs.check(longest)
        for name, seconds in longest.items():
            self._longest[name].append(seconds)
        backlog = Counter(request.delivery.queue for request in self._waiting())
        point = _sample(self._taken(self._ended), backlog)
        self._points.append(point)
        is_busy = backlog or node.pool.busy >= node.pool.size or (point.taken - before.taken).total() >= BUSY_RUNS
        if is_busy and not self._is_counting:
            self._is_counting = True
            threading.Thread(target=self._add_depths, args=(point,), name="vitals", daemon=True).start()
        self._record_memory(dict(node.dispatcher.started))

    def _read_history(self) -> tuple[Counter[str], dict[str, float], dict[str, float]]:
        """Return the tasks ended so far by queue; and by name, the last end and this interval's longest success."""
        ended, ended_at, longest = Counter[str](), dict(self._ended_at), dict[str, float]()
        for _, name, queue, state, _, at, runtime, *_ in self._node.history.ended_since(self._recorded_at):
            ended[queue] += 1
            ended_at[name] = max(at, ended_at.get(name, 0.0))
            if state == SUCCESS:
                longest[name] = max(runtime, longest.get(name, 0.0))
        # The history has only the latest of a fast worker's runs, which serve as a sample.
        runs = sum(dict(self._node.dispatcher.started).values()) - self._node.pool.busy - self._ended.total()
        scale = max(1.0, runs / (ended.total() or 1))
        return self._ended + Counter({queue: int(count * scale) for queue, count in ended.items()}), ended_at, longest

    def _taken(self, ended: Counter[str]) -> Counter[str]:
        return ended + Counter(request.delivery.queue for request in self._node.ledger.at(Stage.RUNNING))

    def _add_depths(self, point: Sample) -> None:
        try:
            point.backlog.update(self._depths(self._queues()))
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
        node, now = self._node, time.monotonic()
        running = node.ledger.at(Stage.RUNNING)
        in_long_task = {each.child.pid for each in running if each.child and now - each.started_at > 4 * INTERVAL}
        sizes = [0]
        for pid in set(self.isolation.children().pids) - in_long_task:
            with suppress(OSError):  # it has just exited
                sizes.append(resident_bytes(pid))
        in_children = self._in_children()
        theirs = {name: count for name, count in runs.items() if name in in_children}
        ours = {name: count for name, count in runs.items() if name not in theirs}
        samples = {
            "worker": MemorySample(now, resident_bytes(), len(node.ledger), ours),
            "children": MemorySample(now, max(sizes), 0, theirs),
        }
        for where, sample in samples.items():
            for step in 1, LONG_STEP:
                if self._count % step == 0:
                    self._memory[where, step].append(sample)
        self._count += 1

    def _in_children(self) -> set[str]:
        return {name for name, task in self.isolation.tasks().items() if task.in_children}

    def report(self) -> dict[str, Any]:
        """Return the vitals as JSON-compatible data, which ``diagnosis/vitals`` describes as NodeVitals."""
        node, now = self._node, time.monotonic()
        points = list(self._points)[::-1]
        ended, ended_at, longest = self._read_history()
        points = points[self._is_counting :] or points  # its depths are still missing
        taken, earlier = self._taken(ended), points[:CPU_POINTS][-1]
        queues = {
            queue: [
                (round(now - each.time, 1), each.backlog[queue], max(0, taken[queue] - each.taken[queue]))
                for each in points[: None if points[0].backlog[queue] else CPU_POINTS + 1]
            ]
            for queue in self._queues()
        }
        wanted_cpu = points[0].cpu + points[0].cpu_wait - earlier.cpu - earlier.cpu_wait
        return {
            "uptime": now - node.started_at,
            "slots": node.pool.size,
            "busy": node.pool.busy,
            "waiting_for_child": self.isolation.children().waiting,
            "cpu": wanted_cpu / max(points[0].time - earlier.time, INTERVAL),
            "cpu_wait": (cpu_wait(MAIN_THREAD) - earlier.cpu_wait) / max(now - earlier.time, MIN_CPU_PERIOD),
            "spare_cpus": max(0, cpu_count() - (node.settings.worker.processes or 1)),
            "long_runs": [asdict(run) for run in self._long_runs.check(longest)],
            "queues": queues,
            "tasks": self._tasks(ended_at, longest),
            "leaks": self._leaks(),
            "shared_state": [asdict(each) for each in self.isolation.shared_state()[:MAX_TASKS]],
            "holds": [asdict(hold) for hold in self._holds.report()],
            "swallowed": self._swallowed(now),
            "outages": self._outages(now),
            "failing_hosts": node.scheduler.statistics.policy.failing_hosts(now),
            "has_limit_store": self.has_limit_store,
        }

    @cached_property
    def has_limit_store(self) -> bool:
        store = limit_store(self._node.settings)
        if store is not None:
            store.close()
        return store is not None

    def _swallowed(self, now: float) -> dict[str, dict[str, Any]]:
        statistics = self._node.scheduler.statistics
        swallowed: dict[str, dict[str, Any]] = statistics.policy.swallowed(now)
        for row in swallowed.values():
            row["bursts"] = max(statistics.by_name[task].tally.bursts.total for task in row["runs"])
        return swallowed

    def _outages(self, now: float) -> dict[str, dict[str, Any]]:
        outages = self._node.scheduler.statistics.policy.outages(now)
        for row in outages.values():
            row["keys"] = {task: self._node.key_counts.notation(task) for task in row["tasks"]}
        return outages

    def _queues(self) -> list[str]:
        queues = self._node.consumer.queues
        return [spec.name for spec in queues.specs if spec.name not in queues.paused][:MAX_QUEUES]

    def _waiting(self) -> list[Request]:
        """Return the requests that are due but have not started."""
        return self._node.ledger.at(Stage.WAITING)

    def _tasks(self, ended_at: Mapping[str, float], longest: Mapping[str, float]) -> dict[str, Any]:
        """Describe each name. ``age`` is the median of its running tasks, and ``waited`` the longest of the others."""
        node, now = self._node, time.monotonic()
        running, waiting = _by_name(node.ledger.at(Stage.RUNNING)), _by_name(self._waiting())
        names = heapq.nlargest(MAX_TASKS, {*running, *waiting, *ended_at}, key=lambda name: len(running.get(name, ())))
        in_children = self._in_children()
        tasks = {}
        for rank, name in enumerate(names):
            runs, others = sorted(running[name], key=lambda request: request.started_at), waiting[name]
            wait = node.scheduler.waits_for(others[0]) if others else None
            tasks[name] = {
                "running": len(runs),
                "age": now - runs[len(runs) // 2].started_at if runs else 0.0,
                "id": runs[0].id if runs else None,
                "oldest": _oldest(runs[0], now) if runs else None,
                "time_limit": (runs[0].soft_time_limit or runs[0].time_limit) if runs else None,
                "in_children": name in in_children,
                "waiting": Counter(request.delivery.queue for request in others),
                "waited": now - min((request.received_at for request in others), default=now),
                "held_by": wait and wait.reason,
                "ended_ago": time.time() - ended_at[name] if name in ended_at else None,
                "usual": max(
                    [*self._longest.get(name, ()), *([longest[name]] if name in longest else [])], default=None
                ),
                **_where(runs[:MAX_STACKS] if rank < MAX_STACK_NAMES else ()),
            }
        return tasks

    def _leaks(self) -> dict[str, Any]:
        """Return the growth of the worker and of its largest child, unless a limit already contains it."""
        worker, leaks = self._node.settings.worker, {}
        limits = {"worker": worker.max_memory, "children": worker.max_memory_per_child or worker.max_tasks_per_child}
        for (where, step), samples in list(self._memory.items()):
            recent = list(samples)
            leak = find_leak(recent)
            if leak is None and step == 1:
                leak = find_leak(recent[-SHORT_TREND:])
            if leak is not None and not limits[where]:
                leaks[where] = asdict(leak)
        return leaks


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
    """Return what at least half of these running tasks wait for, if that is known, and the commonest line."""
    seen: Counter[tuple[str | None, str | None]] = Counter()
    for request in requests:
        stack = locations(request)
        causes = (cause for cause, paths in _WAITS.items() if any(paths.search(each[0]) for each in stack))
        is_computing = request.child is not None and request.child.is_computing()
        seen["cpu" if is_computing else next(causes, None), project_line(stack)] += 1
    if not seen:
        return {"waits_for": None, "line": None}
    (cause, line), _ = max(seen.items(), key=lambda item: (item[1], item[0][0] is not None))
    share = sum(count for (each, _), count in seen.items() if each == cause) / seen.total()
    return {"waits_for": cause if share >= 0.5 else None, "line": line}


def project_line(stack: Sequence[Location]) -> str | None:
    """Return the innermost line of the project's code or, if that is installed like a library, the task's own."""
    own = [each for each in stack if not any(part in each[0] for part in _NOT_THE_PROJECT)]
    own = own or [each for each in reversed(stack) if not any(part in each[0] for part in _NOT_THE_TASK)]
    return "{}:{} ({})".format(*own[0]) if own else None
