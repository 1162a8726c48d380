"""A green pool that starts a task only when it can make progress, so that a backlog waits unstarted and not half done.

Rules:

* Tasks start when the event loop has nothing else to run, and no started task still waits for its early ack. They start
  in batches that are expected to keep the loop busy for BATCH_TIME, so that fast tasks share the round trips for acks
  and results. Tasks that mostly wait get longer batches, which hardly add to their run time (``TaskName.slack``).
* A task is *held* while its name is at one of its limits (``adaptive/``), or uses the database and no connection is
  free, or has a task waiting for one of the project's own pools. Tasks of other names pass it. Within a name, the
  most urgent is next (``pool/held``).
* While the loop is never idle, tasks still start, but not those of a name whose own tasks keep it busy.
* No start is put off for long, because running tasks may be waiting for those that have not started: see ``_check``.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from greenworker.adaptive.database import DatabaseLimit
from greenworker.adaptive.policy import SUCCESS, ConcurrencyPolicy, Observed, Verdict
from greenworker.adaptive.services import TaskState
from greenworker.base.clock import Clock, Timer
from greenworker.base.observations import Observation
from greenworker.green.base import SlotHandle, SlotRunner
from greenworker.green.block_timer import cpu_wait
from greenworker.pool.base import Capabilities, Job, PoolClosedError, Run
from greenworker.pool.held import HeldRuns, QueueOrder
from greenworker.pool.memory_watch import MemoryWatch
from greenworker.pool.slots import WAITING, JobRun, SlotPool

# All in seconds
BATCH_TIME, MAX_BATCH_TIME = 0.02, 0.25  # of CPU time; more than the first if the broker is slow to confirm acks
MIN_COST = 1e-5
CHECK_INTERVAL = 0.05  # between checks while tasks wait, and so the longest wait for an idle loop
BACKLOG_INTERVAL = 0.2  # between looks at the running tasks of a name that is at its limit
MIN_STALL, POOL_STALL, MAX_STALL = 0.25, 1.0, 5.0  # without a task entering or leaving the database, until one starts

SLACK_SHARE, MAX_SLACK = 0.25, 0.05  # of a run's time outside the database; the second in seconds
RUN_WEIGHT = 0.1  # of one run, in a name's averages
LOAD_PERIOD, COMPUTING_SHARE = 0.5, 0.05  # seconds over which CPU time is averaged, and the share of one computing task
MIN_RUNNING = 2  # of a computing name, while the loop is never idle
ACK_FACTOR = 4  # a batch is worth this many waits for its acks
BUSY_CHECKS, MAX_DOUBLINGS = 10, 10  # checks without an idle loop after which each starts twice as many tasks
DATABASE_MEMORY = 20  # runs without the database after which a name no longer counts as using it
PEAK_DIVISOR = 16  # a batch exceeds a name's highest concurrency so far by one task, plus that part
MAX_OBSERVATIONS = 100_000  # from native threads, that wait for the hub's thread
NAME_SHARE = 0.95  # of the slots, for one name


def busy_time() -> float:
    """Return the seconds for which the calling thread has run or, on a busy machine, has been ready to."""
    return time.thread_time() + cpu_wait()


class TaskName:
    """The state of one task name. It belongs to the hub's thread, except ``in_database`` and ``pool_waiters``."""

    __slots__ = (
        *("active_at", "cost", "database", "database_uses", "held", "in_database", "load", "load_at", "looked_at"),
        *("outside", "peak", "pool_waiters", "started_at", "starting", "task", "uses_database"),
    )

    def __init__(self, task: TaskState, order: QueueOrder) -> None:
        self.task = task
        self.database = DatabaseLimit()
        self.held: HeldRuns[PacedRun] = HeldRuns(order)
        self.in_database = self.pool_waiters = 0
        self.starting = 0  # in the batch that is being put together
        self.peak = 0  # the most that have run at once
        self.uses_database = 0  # a countdown of runs
        self.cost = BATCH_TIME  # the CPU time from a task's start until the loop is idle again
        self.outside, self.database_uses = 0.0, 1.0  # averages of a run: seconds outside the database, and visits to it
        self.load = self.load_at = 0.0  # its share of the loop's thread, as of that monotonic time
        self.started_at = self.looked_at = 0.0  # monotonic: its last start, and the last look at its backlog
        self.active_at = 0.0  # its last start or exit from the database

    def is_blocked(self, now: float) -> bool:
        return self.pool_waiters > 0 or self.task.is_at_limit(now)

    @property
    def slack(self) -> float:
        """The seconds of delay that hardly lengthen its runs."""
        return min(SLACK_SHARE * self.outside, MAX_SLACK)

    @property
    def database_slack(self) -> float:
        """The same for each use of the database. Short tasks need room there for a whole batch."""
        return max(SLACK_SHARE * min(self.outside, MAX_BATCH_TIME), BATCH_TIME - 2 * self.cost) / self.database_uses

    def recent_load(self, now: float) -> float:
        return self.load * math.exp((self.load_at - now) / LOAD_PERIOD)

    def fills_loop(self, now: float) -> bool:
        """Return whether its own tasks keep the loop busy, so that one more would only slow them down.

        That ends after a second for each of them without a start, in case they are polling for a task that waits.
        """
        running = self.task.running
        return (
            running >= MIN_RUNNING
            and self.recent_load(now) >= COMPUTING_SHARE * running
            and (now - self.started_at < min(running, 2 * MAX_STALL))
        )


class PacedRun(JobRun):
    """The run of a request. ``queue`` is where it waits, until it is handed to a slot."""

    __slots__ = (
        *("database_since", "database_time", "database_uses", "name", "observed", "queue", "request"),
        *("running_at_start", "verdict"),
    )

    name: TaskName
    request: Any  # the subject, until the run has been counted
    queue: RunQueue | None
    running_at_start: int  # of its name
    verdict: Verdict
    observed: Observed | None
    database_since: float
    database_time: float
    database_uses: int

    def on_pool_wait(self, change: int) -> None:
        """Note that its task begins (1) or ends (-1) a wait for a library's connection pool, in any thread."""
        cast(PacedPool, self._owner).on_pool_wait(self.name, change)

    def observe(self, seen: Observation) -> None:
        """Take in what a hook has seen its task do, in any thread."""
        cast(PacedPool, self._owner).on_observed(self, seen)


RunQueue = deque[PacedRun] | HeldRuns[PacedRun]


class PacedPool(SlotPool):
    """A SlotPool that paces the jobs whose subjects are requests. Other jobs start as soon as a slot is free.

    ``pending_acks``, ``free_connections`` and ``count_computing`` are set by the owners of those figures, which also
    call the ``on_`` methods.
    """

    def __init__(
        self,
        runner: SlotRunner,
        size: int,
        capabilities: Capabilities,
        *,
        reuse: bool,
        timer: Timer,
        clock: Clock,
        order: QueueOrder,
        policy: ConcurrencyPolicy,
        measure_memory: Callable[[], int],
    ) -> None:
        super().__init__(runner, size, capabilities, reuse=reuse)
        self.pending_acks: Callable[[], int] = lambda: 0
        self.free_connections: Callable[[], int] = lambda: self._size
        self.count_computing: Callable[[list[Any]], float] = lambda requests: 0  # those with CPU-bound subprocesses
        self._timer = timer
        self._now = clock.monotonic
        self.policy = policy
        self._order = order
        self._memory = MemoryWatch(policy, measure_memory)
        self._observations: deque[tuple[PacedRun, Observation, float]] = deque(maxlen=MAX_OBSERVATIONS)
        self._thread = threading.get_native_id()
        self._names: dict[str, TaskName] = {}  # no more than there are registered tasks
        self._incoming: deque[PacedRun] = deque()
        self._holding: dict[TaskName, None] = {}  # the names that may have held runs, the least recently served first
        self._unstarted = 0  # incoming and held
        self._batch: list[TaskName] = []  # the names in the last batch, while its cost is being measured
        self._expected = self._batch_cpu = self._batch_at = 0.0  # its expected cost, and the two clocks at its start
        self._batch_time = BATCH_TIME
        self._is_watching = self._is_checking = self._was_idle = False
        self._busy_checks = 0

    @property
    def waiting(self) -> int:
        return len(self._queue) + self._unstarted

    @property
    def held(self) -> int:
        """Leaves out those that wait only for a turn in the database, which comes soon."""
        is_full = self.free_connections() <= 0
        now = self._now()
        names = (name for name in self._holding if name.is_blocked(now) or (is_full and name.uses_database))
        return sum(len(name.held) for name in names)

    def held_by(self) -> dict[str, str]:
        """Return what holds each name that has held tasks: its ``limit``, a connection ``pool`` or the ``database``."""
        is_full = self.free_connections() <= 0
        now = self._now()
        return {
            key: "limit" if name.task.is_at_limit(now) else "pool" if name.pool_waiters or is_full else "database"
            for key, name in self._names.items()
            if name.held and (name.is_blocked(now) or name.uses_database)
        }

    def limits(self) -> dict[str, dict[str, Any]]:
        limits = {}
        for key, name in self._names.items():
            if name.task.limit is not None:
                limit, cause, reason = self.policy.explain(name.task, self._now())
                counts = {"limit": limit, "running": name.task.running, "waiting": len(name.held)}
                limits[key] = {**counts, "cause": cause, "reason": reason}
        return limits

    def services(self) -> dict[str, dict[str, Any]]:
        self._apply_observations()
        return self.policy.services(self._now())

    def submit(self, job: Job, subject: Any = None) -> JobRun:
        if subject is None:
            return super().submit(job)
        if not self._open:
            raise PoolClosedError("the pool accepts no jobs: it was not started, or was closed")
        run = PacedRun(self, job, subject)
        run.name = name = self._names.get(subject.message.task) or self._add_name(subject.message.task)
        run.request = subject
        run.verdict = SUCCESS
        run.observed = None
        run.database_time = run.database_uses = 0
        if subject.run is None:
            run.queue = self._incoming
            self._incoming.append(run)
        else:  # middleware has deferred it
            run.queue = name.held
            name.held.append(run, is_resumed=True)
            self._holding[name] = None
        self._unstarted += 1
        if self._unstarted == 1 and len(self._slots) == len(self._parked):
            self._start_batch()  # no task is running, so this one need not wait for the loop
        elif not self._is_watching:
            self._watch()
        return run

    def grow(self, n: int) -> None:
        super().grow(n)
        self._watch()

    def cancel_run(self, run: JobRun) -> bool:
        if isinstance(run, PacedRun) and run.state is WAITING and run.queue is not None:
            run.queue.remove(run)
            run.queue = run.request = None
            self._unstarted -= 1
        return super().cancel_run(run)

    def abandon(self, run: Run) -> bool:
        if not super().abandon(run):
            return False
        if isinstance(run, PacedRun):
            run.verdict = Verdict.FAILURE
            self._count(run)
        self._watch()
        return True

    # --- what others report ---------------------------------------------------------------------------------------

    def on_acked(self) -> None:
        """Note that no task waits for its early ack any longer."""
        if self._batch:
            waited = self._now() - self._batch_at - (time.thread_time() - self._batch_cpu)
            self._batch_time = min(max(BATCH_TIME, ACK_FACTOR * waited), MAX_BATCH_TIME)
        self._watch()

    def on_cpu_sample(self, run: object, seconds: float) -> int:
        if not isinstance(run, PacedRun):
            return 0
        name, now = run.name, self._now()
        name.load, name.load_at = name.recent_load(now) + seconds / LOAD_PERIOD, now
        return name.task.running

    def on_observed(self, run: PacedRun, seen: Observation) -> None:
        self._observations.append((run, seen, self._now()))
        if threading.get_native_id() == self._thread:
            self._apply_observations()

    def _apply_observations(self) -> None:
        while self._observations:
            run, seen, at = self._observations.popleft()
            if run.request is not None:
                run.observed = run.observed or Observed()
                self.policy.on_observed(run.name.task, run.observed, seen, run.request.started_at, at)

    def on_pool_wait(self, name: TaskName, change: int) -> None:
        name.pool_waiters += change
        if change < 0:
            name.active_at = self._now()
            if threading.get_native_id() == self._thread:
                self._watch()

    def on_database_entered(self, run: object) -> None:
        """Note that a task holds a connection or waits for one. Any thread may call this."""
        if isinstance(run, PacedRun):
            run.database_since = self._now()
            run.database_uses += 1
            run.name.in_database += 1
            run.name.uses_database = DATABASE_MEMORY

    def on_database_left(self, run: object) -> None:
        """Note that a task has returned its last connection. Any thread may call this."""
        is_ours = threading.get_native_id() == self._thread
        if isinstance(run, PacedRun):
            name = run.name
            name.in_database -= 1
            name.active_at = self._now()
            run.database_time += name.active_at - run.database_since
            if is_ours:
                name.database.add(run.database_since, name.active_at, busy_time, name.database_slack)
        if is_ours:
            self._watch()

    # --- starting -------------------------------------------------------------------------------------------------

    def _add_name(self, key: str) -> TaskName:
        task = self.policy.add_task(key, math.ceil(self._size * NAME_SHARE))
        name = self._names[key] = TaskName(task, self._order)
        if task.limit is not None:
            self._memory.check(self._now())  # before its tasks take any
        return name

    def _watch(self) -> None:
        """Have ``_on_idle`` and ``_check`` called, if tasks are waiting."""
        if self._unstarted and not self._is_watching:
            self._is_watching = True
            self._runner.call_when_idle(self._on_idle)
            if not self._is_checking:
                self._is_checking = True
                self._check_later()

    def _on_idle(self) -> None:
        self._is_watching, self._was_idle = False, True
        if not self.pending_acks():
            self._start_batch()

    def _start_batch(self, count: int | None = None) -> None:
        """Start the tasks that fit into one batch, or else up to ``count``."""
        self._measure()
        self._apply_observations()
        now = self._now()
        room = 0 if self._draining else self._size - self.busy
        room, budget = (room, self._batch_time) if count is None else (min(room, count), math.inf)
        connections, batch, expected = self.free_connections(), self._batch, 0.0
        sources: list[RunQueue] = [*(name.held for name in self._holding), self._incoming]
        for queue in sources:
            while queue and room > 0:
                run = queue[0]
                name = run.name
                if expected and expected + name.cost > budget and expected + name.cost > name.slack:
                    break
                if (
                    (name in self._holding and name.held and queue is not name.held)
                    or (count is not None and name.fills_loop(now))
                    or (
                        (name.uses_database or name.task.limit or name.pool_waiters)
                        and not self._may_start(name, connections, now)
                    )
                ):
                    if queue is name.held:
                        break
                    run.queue = name.held
                    name.held.append(queue.popleft())
                    self._holding[name] = None
                    continue
                if not name.starting:
                    batch.append(name)
                name.starting += 1
                self._start(queue.popleft(), now)
                room, expected = room - 1, expected + name.cost
                if name.uses_database:
                    connections -= 1
        if batch:
            self._end_batch(expected, measure=count is None)

    def _may_start(self, name: TaskName, connections: int, now: float) -> bool:
        if name.is_blocked(now):
            return False
        if name.task.limit is not None and name.task.running > name.peak + name.peak // PEAK_DIVISOR:
            return False  # a server that refuses the first of a large batch would refuse the rest too
        if name.uses_database and connections > 0 and name.in_database + name.starting >= name.database.limit:
            name.database.was_reached = True
            return False
        return connections > 0 or not name.uses_database

    def _start(self, run: PacedRun, now: float) -> None:
        task = run.name.task
        task.running += 1
        run.queue = None
        run.running_at_start = task.running
        if task.limit is not None:
            self.policy.on_started(task, now)
        self._unstarted -= 1
        self._hand_over(run)

    def _end_batch(self, expected: float, *, measure: bool) -> None:
        self._expected, self._batch_at = expected, self._now()
        for name in self._batch:
            name.starting, name.peak = 0, max(name.peak, name.task.running)
            name.started_at = name.active_at = self._batch_at
            if name in self._holding:
                del self._holding[name]
                if name.held:
                    self._holding[name] = None
        if self._unstarted and measure:
            self._batch_cpu = time.thread_time()
        else:  # the next batch may be long after the loop was idle
            self._batch = []
        self._watch()

    def _measure(self) -> None:
        """Correct the costs of the last batch's names. They fall slowly, because too large a batch does harm."""
        if self._batch:
            factor = max(0.5, (time.thread_time() - self._batch_cpu) / self._expected)
            for name in self._batch:
                name.cost = min(max(MIN_COST, name.cost * factor), MAX_BATCH_TIME)
            self._batch = []

    # --- finishing ------------------------------------------------------------------------------------------------

    def _finish(self, slot: SlotHandle, run: JobRun) -> bool:
        if type(run) is PacedRun:
            self._count(run)
        stays = super()._finish(slot, run)
        if self._unstarted:
            if len(self._slots) == len(self._parked):
                self._was_idle = True
                self._start_batch()
            elif not self._is_watching:
                self._watch()
        return stays

    def _count(self, run: PacedRun) -> None:
        if self._observations:
            self._apply_observations()
        request, name, run.request = run.request, run.name, None
        if request is None:  # it was abandoned earlier
            return
        now = self._now()
        if not request.started_at:
            self.policy.on_deferred(name.task, now)
        else:
            if name.task.limit is not None:
                self._memory.check(now, name.task)
            if name.task.limit is not None or run.observed is not None:
                self.policy.on_ended(
                    name.task, run.observed, run.verdict, request.started_at, now, running_at_start=run.running_at_start
                )
            if name.uses_database:
                name.uses_database -= 1
                name.database_uses += RUN_WEIGHT * (max(1, run.database_uses) - name.database_uses)
            name.outside += RUN_WEIGHT * (now - request.started_at - run.database_time - name.outside)
        name.task.running -= 1

    def _cancel_queued(self) -> None:
        queues: list[RunQueue] = [self._incoming, *(name.held for name in self._holding)]
        for queue in queues:
            for run in list(queue):
                run.cancel()
        super()._cancel_queued()

    def _is_drained(self) -> bool:
        return (self._draining or not self._unstarted) and super()._is_drained()

    # --- when nothing else happens --------------------------------------------------------------------------------

    def _check_later(self) -> None:
        due = self._now() + CHECK_INTERVAL
        self._timer.call_at(due, partial(self._check, due))

    def _check(self, due: float) -> None:
        """Raise limits, and start tasks that have waited too long for the loop or the database."""
        now = self._now()
        for name in list(self._holding):
            if name.held:
                self._check_name(name, now)
            else:
                del self._holding[name]
        if self._was_idle or not self._is_watching:
            self._busy_checks = 0
        else:
            # A task that yields but never waits keeps the loop busy. Others may start while it is responsive.
            change = 1 if now - due < CHECK_INTERVAL else -3
            self._busy_checks = min(max(0, self._busy_checks + change), BUSY_CHECKS + MAX_DOUBLINGS)
            self._start_batch(2 ** max(0, self._busy_checks - BUSY_CHECKS))
        self._was_idle, self._is_checking = False, bool(self._unstarted)
        if self._is_checking:
            self._check_later()
            self._watch()

    def _check_name(self, name: TaskName, now: float) -> None:
        if name.task.is_at_limit(now):
            self._memory.check(now)
            if now - name.looked_at >= BACKLOG_INTERVAL:
                name.looked_at = now
                runs = (slot.run for slot in self._slots)
                requests = [run.request for run in runs if type(run) is PacedRun and run.name is name and run.request]
                ages = [now - (request.started_at or now) for request in requests]
                self.policy.on_backlog(name.task, now, ages, self.count_computing(requests))
        elif (name.uses_database or name.pool_waiters) and self.busy < self._size and not self._draining:
            shortest = MIN_STALL if self.free_connections() > 0 and not name.pool_waiters else POOL_STALL
            if now - name.active_at >= min(max(shortest, 2 * name.database.seconds), MAX_STALL):
                name.active_at = now
                self._start(name.held.popleft(), now)
                name.peak = max(name.peak, name.task.running)
