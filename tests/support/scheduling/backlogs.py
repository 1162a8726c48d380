"""A seeded simulation of workers that drain an endless backlog under ``adaptive/policy``, with a fake clock.

A task's body is a generator function. It gets its Run, yields the seconds that it waits, and returns whether it has
done its job. It fails by setting ``run.verdict``; otherwise it has caught its errors.
"""

import heapq
import itertools
import math
import random

from greenworker.execution.auto_concurrency.policy import ConcurrencyPolicy, Observed, Verdict

from greenworker.base.observations import LOCK_PREFIX, CallEnded, CallStarted, LockTime

START_COST = 0.003  # seconds between two starts in a worker
FULL_RATE = 1 / START_COST
REFUSAL_TIME = 0.004
TICK = 0.1
FLOOR = 2
MAXIMUM = 950
MB = 1 << 20


class Backlog:
    """``bodies`` are the tasks by name. ``waiting`` has the names that have a backlog, and ``memory`` is in bytes."""

    def __init__(self, seed=0, workers=1, budget=10_000 * MB, limited=(), clock_offset=0.0, **bodies):
        self.now = 0.0
        self.dice = random.Random(seed)
        self.memory = self.peak_memory = 100 * MB
        self.bodies = bodies
        self.waiting = set(bodies)
        self.lines = []
        self.ended = []  # when, the name, and whether it has done its job
        self._events = []
        self._order = itertools.count()
        options = {"memory_budget": budget, "has_max_running": limited.__contains__, "log": self.lines.append}
        options["clock_offset"] = clock_offset
        self.workers = [Worker(self, ConcurrencyPolicy(floor=FLOOR, **options)) for _ in range(workers)]
        self.policy = self.workers[0].policy
        for number, worker in enumerate(self.workers):
            self.later(0.7 * number, worker.start)

    def later(self, seconds, call):
        heapq.heappush(self._events, (self.now + seconds, next(self._order), call))

    def run(self, seconds):
        end = self.now + seconds
        while self._events[0][0] <= end:
            self.now, _, call = heapq.heappop(self._events)
            call()
            self.peak_memory = max(self.peak_memory, self.memory)
        self.now = end
        return self

    @property
    def running(self):
        return sum(len(worker.runs) for worker in self.workers)

    def explain(self, name="task"):
        return self.policy.explain(self.workers[0].tasks[name], self.now)

    def lost(self, since=0.0):
        return sum(at >= since and not is_done for at, _, is_done in self.ended)

    def lost_share(self, since=0.0):
        return self.lost(since) / sum(at >= since for at, _, _ in self.ended)

    def rate(self, since=0.0, name=None):
        return sum(at >= since and name in {None, own} for at, own, _ in self.ended) / (self.now - since)


class Worker:
    def __init__(self, backlog, policy):
        self.backlog = backlog
        self.policy = policy
        self.tasks = {}
        self.runs = set()
        self.phase = 0.0
        self._started_at = {}
        self._is_busy = False

    def start(self):
        self.phase = self.backlog.now
        self.tasks = {name: self.policy.add_task(name, MAXIMUM) for name in self.backlog.bodies}
        self._tick()

    def _tick(self):
        now = self.backlog.now
        self.policy.on_memory_measured(self.backlog.memory, now)
        for task in self.tasks.values():
            if task.name in self.backlog.waiting and task.is_at_limit(now):
                self.policy.on_backlog(task, now, [now - run.started_at for run in self.runs if run.task is task])
        self.wake()
        self.backlog.later(TICK, self._tick)

    def wake(self):
        if not self._is_busy:
            self._start_one()

    def _may_start(self, task):
        now = self.backlog.now
        paused = task.paused_service(now)
        if paused is not None:
            return paused.quota.is_sample_due(self._started_at[task], now)
        return not task.is_at_limit(now)

    def _start_one(self):
        backlog = self.backlog
        waiting = (task for task in self.tasks.values() if task.name in backlog.waiting)
        task = next((task for task in waiting if self._may_start(task)), None)
        self._is_busy = task is not None
        if task is not None:
            self.tasks[task.name] = self.tasks.pop(task.name)  # the names take turns
            task.running += 1
            self._started_at[task] = backlog.now
            backlog.later(START_COST, self._start_one)
            Run(self, task).step()


class Run:
    def __init__(self, worker, task):
        self.backlog = worker.backlog
        self.dice = worker.backlog.dice
        self.task = task
        self.started_at = worker.backlog.now
        self.verdict = Verdict.SUCCESS
        self.worker = worker
        self._running_at_start = task.running
        self._number = worker.policy.on_started(task, self.started_at)
        self._observed = None
        self._body = worker.backlog.bodies[task.name](self)
        worker.runs.add(self)

    def observe(self, seen):
        self._observed = self._observed or Observed()
        self.worker.policy.on_observed(self.task, self._observed, seen, self.started_at, self.backlog.now)

    def step(self):
        try:
            self.backlog.later(next(self._body), self.step)
        except StopIteration as stop:
            self._end(stop.value)

    def _end(self, is_done):
        policy = self.worker.policy
        now = self.backlog.now
        if self.task.limit.is_capped_by_memory:
            policy.on_memory_measured(self.backlog.memory, now, self.task)
        ending = self.task, self._observed, self.verdict, self.started_at, now
        policy.on_ended(*ending, running_at_start=self._running_at_start, number=self._number)
        self.task.running -= 1
        self.backlog.ended.append((now, self.task.name, is_done))
        self.worker.runs.remove(self)
        self.worker.wake()


class PolledLock:
    """``use`` is a body that holds the lock for ``seconds``, or gives up after one. With a ``name``, it is observed."""

    def __init__(self, seconds, name="", other_seconds=0.05):
        self.seconds = seconds
        self.other_seconds = other_seconds
        self._name = name
        self._is_held = False

    def use(self, run):
        yield self.other_seconds * run.dice.uniform(0.5, 1.5)
        began = run.backlog.now
        while self._is_held:
            if run.backlog.now > began + 1:
                run.verdict = Verdict.FAILURE
                return False
            yield 0.1
        if self._name:
            run.observe(LockTime(LOCK_PREFIX + self._name, run.backlog.now - began, 0.0, 1.0))
        self._is_held = True
        yield self.seconds * run.dice.uniform(0.8, 1.2)
        self._is_held = False
        if self._name:
            run.observe(LockTime(LOCK_PREFIX + self._name, 0.0, self.seconds, 1.0))
        return True


class Server:
    """``call`` is a body that swallows refusals. ``refuses(run)`` may return a refusal and its Retry-After."""

    def __init__(self, host="api:443", *, seconds=0.2, capacity=math.inf, threads=0, refuses=lambda run: None):
        self.host = host
        self.seconds = seconds
        self.capacity = capacity
        self.refuses = refuses
        self.timeout = 5.0
        self.serving = self.peak = 0
        self._free_at = [0.0] * threads

    def call(self, run):
        run.observe(CallStarted(0, self.host))
        refusal = yield from self._answer(run)
        run.observe(CallEnded(0, *refusal))
        return not refusal

    def call_on_busy_host(self, time_slice):
        """Return a body like ``call`` for a worker that gets a CPU once per ``time_slice``, so its calls bunch up."""

        def until_next_slice(run):
            return (run.worker.phase - run.backlog.now) % time_slice + run.dice.uniform(0, time_slice / 3)

        def body(run):
            run.observe(CallStarted(0, self.host))
            yield until_next_slice(run)
            refusal = yield from self._answer(run)
            yield until_next_slice(run)
            run.observe(CallEnded(0, *refusal))
            return not refusal

        return body

    def call_unobserved(self, run):
        """A body that uses another protocol, and raises."""
        if refusal := (yield from self._answer(run)):
            run.verdict = Verdict.FAILURE
        return not refusal

    def _answer(self, run):
        if refusal := ("HTTP 503",) if self.serving >= self.capacity else self.refuses(run):
            yield REFUSAL_TIME
            return refusal
        now = run.backlog.now
        seconds = self.seconds(run) if callable(self.seconds) else self.seconds * run.dice.uniform(0.9, 1.1)
        if self._free_at:
            seconds += max(0.0, self._free_at[0] - now)
            heapq.heapreplace(self._free_at, now + seconds)
        self.serving += 1
        self.peak = max(self.peak, self.serving)
        yield min(seconds, self.timeout)
        self.serving -= 1
        return ("timeout",) if seconds > self.timeout else ()
