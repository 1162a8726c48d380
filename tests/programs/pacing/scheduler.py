"""Checks of the scheduler's pacing with a real event loop and a fake clock. The arguments name those to run."""

import asyncio
import sys
import time
from functools import partial
from types import SimpleNamespace

from greenworker.base.current import CURRENT
from greenworker.execution.scheduling import pacer
from greenworker.execution.scheduling.gates import database
from greenworker.execution.scheduling.queue import QueueOrder
from greenworker.execution.scheduling.scheduler import Scheduler
from greenworker.execution.scheduling.stats import Statistics
from greenworker.green.aio.lag import LOOP_LAG
from greenworker.green.backends import get_backend
from greenworker.green.shared import TIME_SLICE
from greenworker.pool.base import CAPABILITIES
from greenworker.pool.slots import SlotPool
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate

# Seconds of CPU time between yields. gevent runs 50 steps before it fires a timer, so its steps are short. On eventlet,
# an iteration of the loop that takes less than IDLE_ITERATION counts as idle, so its steps must be longer than that.
SPIN_STEP = {"gevent": 0.0001, "eventlet": 0.001}[POOL]


class Task:
    run = stopping = line = None
    number = 0
    returned = False

    def __init__(self, name, label, body, now, priority, queue):
        self.name, self.label, self.body, self.started_at = name, label, body, now
        self.message = SimpleNamespace(task=name, priority=priority)
        self.delivery = SimpleNamespace(queue=queue, side_queue="")


class Bench:
    """It also stands in for Django's pool."""

    def __init__(self, size=1_000, takes_turns=True):
        self.clock, self.gate, self.started = FakeClock(), Gate(), []
        self.timer = FakeTimer(self.clock)
        self.pending_acks, self.free, self.is_waited_for, self.overflow = 0, 20, False, True
        runner = get_backend(POOL).make_runner()
        self.pool = SlotPool(runner, size, CAPABILITIES[POOL])
        self.pool.start()
        self.statistics = Statistics(self.clock, is_green=True)
        self.database = database.DatabaseGate(
            self.statistics, self.clock, lambda: self.scheduler.wake(), takes_turns=takes_turns
        )
        self.database.guard(
            SimpleNamespace(
                report_to=lambda gate: None,
                free_permits=lambda: self.free,
                has_waiters=lambda: self.is_waited_for,
                has_overflow=lambda: self.overflow,
                admits_subtask=lambda message: False,
                note_shortage=lambda: None,
            )
        )
        self.scheduler = Scheduler(
            pool=self.pool,
            perform=self.perform,
            gates=[self.database],
            statistics=self.statistics,
            order=QueueOrder(),
            make_pacer=partial(
                pacer.LoopPacer,
                pool=self.pool,
                clock=self.clock,
                call_when_idle=runner.call_when_idle,
                pending_acks=lambda: self.pending_acks,
            ),
            reason_to_skip=lambda task: None,
            divert=None,
            timer=self.timer,
            clock=self.clock,
            call_soon=None,
            lock=get_backend(POOL).original("_thread", "RLock")(),
        )

    def perform(self, run):
        self.started.append(run.subject.label)
        (run.subject.body or self.gate)(run)

    def submit(self, name, count=1, body=None, priority=0, queue="celery"):
        now = self.clock.monotonic()
        tasks = [Task(name, f"{name}{number}", body, now, priority, queue) for number in range(count)]
        for task in tasks:
            self.scheduler.add(task)
        return tasks

    def settle(self):
        """Return the number of started jobs, once none has started in several iterations of the loop."""
        quiet = 0
        while quiet < 5:
            before = len(self.started)
            time.sleep(0.01)
            quiet = quiet + 1 if len(self.started) == before else 0
        return len(self.started)

    def advance(self, seconds):
        for _ in range(round(seconds / pacer.CHECK_INTERVAL)):
            self.clock.advance(pacer.CHECK_INTERVAL + 1e-9)
            self.timer.run_due()
            time.sleep(0.001)

    def in_database(self, run):
        self.database.on_database_entered(run)
        self.gate()
        self.database.on_database_left(run)

    def finish(self):
        self.gate.open()
        wait_until(lambda: not (self.pool.busy or self.pool.waiting), 60)


def waiting_jobs_all_start_in_order():
    bench = Bench()
    bench.submit("a", 1_000)
    wait_until(lambda: bench.gate.inside == 1_000)
    assert bench.started == [f"a{number}" for number in range(1_000)]
    bench.finish()


def jobs_that_compute_and_yield_do_not_pile_up():
    bench, running = Bench(), []

    def body(run):
        for _ in range(4):
            running.append(bench.pool.busy)
            until = time.thread_time() + 0.003
            while time.thread_time() < until:
                pass
            time.sleep(0)

    bench.submit("a", 30, body)
    bench.finish()
    assert max(running) <= 2, running


def fast_jobs_start_in_batches():
    bench, sizes = Bench(), []
    bench.submit("a", 2_000, lambda run: sizes.append(bench.pool.busy))
    bench.finish()
    assert max(sizes) > 20


def a_job_that_waits_for_its_ack_counts():
    bench = Bench()
    bench.pending_acks = 1
    bench.submit("a", 10)
    assert bench.settle() == 1
    bench.pending_acks = 0
    bench.scheduler.on_acked()
    wait_until(lambda: len(bench.started) == 10)
    bench.finish()


def _spin_until(done):
    """Keep the loop from being idle."""
    while not done:
        until = time.thread_time() + SPIN_STEP
        while time.thread_time() < until:
            pass
        time.sleep(0)


def a_loop_that_is_never_idle_starves_nobody():
    bench, done = Bench(), []
    bench.submit("spin", 1, lambda run: _spin_until(done))
    bench.submit("a", 200)
    assert bench.settle() == 1
    bench.advance(1.5)
    wait_until(lambda: len(bench.started) == 201)
    done.append(True)
    bench.finish()


def coroutines_do_not_pile_up_on_the_shared_loop():
    bench, done = Bench(), []

    async def compute():
        while not done:
            until = time.thread_time() + 2 * TIME_SLICE
            while time.thread_time() < until:
                pass
            await asyncio.sleep(0)

    def body(run):
        CURRENT.set(SimpleNamespace(run=run))
        asyncio.get_event_loop().run_until_complete(compute())

    bench.submit("async", 200, body)
    wait_until(lambda: LOOP_LAG.of("async"))
    bench.submit("a", 200)
    checks = 30  # they are all punctual, and the last would start 1,024 tasks
    bench.advance(checks * pacer.CHECK_INTERVAL)
    started = len(bench.started)
    done.append(True)
    assert 200 < started <= 200 + 2 * checks, started
    bench.finish()


def urgent_jobs_pass_those_that_wait_for_a_slot():
    bench = Bench(size=1)
    bench.submit("a", 100)
    assert bench.settle() == 1
    bench.submit("a", priority=9)[0].label = "priority"
    bench.submit("a", queue="urgent")[0].label = "queue"
    assert bench.settle() == 1
    bench.finish()
    assert bench.started[:4] == ["a0", "queue", "priority", "a1"]


def the_database_holds_only_names_that_use_it_and_not_for_long():
    bench = Bench()
    bench.submit("a", 10, bench.in_database)
    bench.submit("b")
    wait_until(lambda: "b0" in bench.started)
    assert bench.settle() == 3
    bench.advance(database.MIN_STALL + pacer.CHECK_INTERVAL)
    assert bench.settle() == 4
    bench.free = 0
    bench.advance(database.POOL_STALL / 2)
    assert bench.settle() == 4
    bench.advance(database.POOL_STALL / 2 + pacer.CHECK_INTERVAL)
    assert bench.settle() == 5
    for bench.is_waited_for, bench.overflow in (True, True), (False, False):  # it would only wait in the pool
        bench.advance(2 * database.POOL_STALL)
        assert bench.settle() == 5
    bench.free = 20
    bench.finish()


def a_prefork_sized_concurrency_takes_no_turns_in_the_database():
    bench = Bench(size=16, takes_turns=False)
    bench.submit("a", 30, bench.in_database)
    wait_until(lambda: bench.gate.inside == 16)
    bench.finish()


def unstarted_tasks_can_be_removed_and_do_not_start_in_a_draining_pool():
    bench = Bench(size=1)
    tasks = bench.submit("a", 4)
    assert bench.settle() == 1
    assert [bench.scheduler.remove(task) for task in tasks[:2]] == [False, True]
    bench.pool.drain()
    bench.gate.open()
    assert (bench.settle(), bench.pool.busy, bench.pool.waiting) == (1, 0, 2)


for check in sys.argv[1:]:
    globals()[check]()
