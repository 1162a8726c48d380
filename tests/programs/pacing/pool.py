"""Checks of a PacedPool with a real event loop and a fake clock. The arguments name those to run."""

import sys
import time
from types import SimpleNamespace

from greenworker.adaptive.policy import ConcurrencyPolicy
from greenworker.green.backends import get_backend
from greenworker.pool import paced
from greenworker.pool.base import CAPABILITIES
from greenworker.pool.held import QueueOrder
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool_scenes import Gate


class Bench:
    def __init__(self, size=1_000, floor=None):
        self.clock, self.gate, self.started = FakeClock(), Gate(), []
        self.timer = FakeTimer(self.clock)
        runner = get_backend(POOL).make_runner()
        policy = ConcurrencyPolicy(floor=floor, memory_budget=1 << 30, log=print)
        self.pool = paced.PacedPool(
            runner,
            size,
            CAPABILITIES[POOL],
            reuse=True,
            timer=self.timer,
            clock=self.clock,
            order=QueueOrder(),
            policy=policy,
            measure_memory=lambda: 1 << 20,
        )
        self.pool.start()

    def submit(self, name, count=1, body=None, priority=0, queue="celery"):
        def job(run):
            self.started.append(run.subject.label)
            (body or self.gate)(run)

        now = self.clock.monotonic()
        subjects = [
            SimpleNamespace(
                message=SimpleNamespace(task=name, priority=priority),
                delivery=SimpleNamespace(queue=queue),
                run=None,
                started_at=now,
                label=f"{name}{number}",
            )
            for number in range(count)
        ]
        return [self.pool.submit(job, subject) for subject in subjects]

    def settle(self):
        """Return the number of started jobs, once the loop has been idle several times."""
        for _ in range(5):
            time.sleep(0.01)
        return len(self.started)

    def advance(self, seconds):
        for _ in range(round(seconds / paced.CHECK_INTERVAL)):
            self.clock.advance(paced.CHECK_INTERVAL + 1e-9)
            self.timer.run_due()
            time.sleep(0.001)

    def in_database(self, run):
        self.pool.on_database_entered(run)
        self.gate()
        self.pool.on_database_left(run)

    def finish(self):
        self.gate.open()
        assert self.pool.join(20)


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
    assert bench.pool.join(60)
    assert max(running) <= 2, running


def fast_jobs_start_in_batches():
    bench, sizes = Bench(), []
    bench.submit("a", 2_000, lambda run: sizes.append(bench.pool.busy))
    assert bench.pool.join(60)
    assert max(sizes) > 20


def a_job_that_waits_for_its_ack_counts():
    bench, pending = Bench(), [1]
    bench.pool.pending_acks = lambda: len(pending)
    bench.submit("a", 10)
    assert bench.settle() == 1
    pending.clear()
    bench.pool.on_acked()
    wait_until(lambda: len(bench.started) == 10)
    bench.finish()


def _spin_until(done):
    while not done:
        until = time.thread_time() + 0.001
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


def a_name_that_keeps_the_loop_busy_gets_few_more_starts():
    bench, done = Bench(), []
    first = bench.submit("long", 50, lambda run: _spin_until(done))[0]
    bench.submit("a", 200)
    for _ in range(50):
        bench.pool.on_cpu_sample(first, paced.CHECK_INTERVAL)
        bench.advance(paced.CHECK_INTERVAL)
    wait_until(lambda: bench.gate.inside == 200)
    assert len(bench.started) == 200 + paced.MIN_RUNNING + 1  # the last after two seconds
    done.append(True)
    bench.finish()


def other_names_pass_one_at_its_limit():
    bench = Bench(size=100, floor=2)
    bench.submit("a", 200)
    bench.submit("b")
    wait_until(lambda: "b0" in bench.started)
    assert (bench.settle(), bench.pool.held, bench.pool.limits()["a"]["waiting"]) == (3, 198, 198)
    for running in 4, 8, 16, 32, 64, 95:
        bench.clock.advance(30)
        bench.advance(paced.CHECK_INTERVAL)
        wait_until(lambda running=running: bench.pool.limits()["a"]["running"] == running)
    bench.submit("c")
    wait_until(lambda: "c0" in bench.started)
    bench.finish()
    assert [label for label in bench.started if label[0] == "a"] == [f"a{number}" for number in range(200)]


def urgent_jobs_pass_those_that_wait_for_a_limit():
    bench = Bench(floor=1)
    bench.submit("a", 100)
    assert bench.settle() == 1
    bench.submit("a", priority=9)[0].subject.label = "priority"
    bench.submit("a", queue="urgent")[0].subject.label = "queue"
    assert bench.settle() == 1
    bench.finish()
    assert bench.started[:4] == ["a0", "priority", "queue", "a1"]


def the_database_holds_only_names_that_use_it_and_not_for_long():
    bench = Bench()
    bench.submit("a", 10, bench.in_database)
    bench.submit("b")
    wait_until(lambda: "b0" in bench.started)
    assert bench.settle() == 3
    bench.advance(paced.MIN_STALL + paced.CHECK_INTERVAL)
    assert bench.settle() == 4
    bench.pool.free_connections = lambda: 0
    bench.advance(paced.POOL_STALL / 2)
    assert (bench.settle(), bench.pool.held) == (4, 7)
    bench.advance(paced.POOL_STALL / 2 + paced.CHECK_INTERVAL)
    assert bench.settle() == 5
    bench.pool.free_connections = lambda: 20
    bench.finish()


def unstarted_jobs_can_be_cancelled_and_drained():
    bench = Bench(floor=1)
    runs = bench.submit("a", 4)
    assert bench.settle() == 1
    assert [run.cancel() for run in runs[:2]] == [False, True]
    assert bench.pool.waiting == 2
    bench.pool.drain()
    bench.finish()
    assert bench.settle() == 1
    bench.pool.stop()
    assert bench.pool.waiting == 0 and all(run.ended for run in runs)


for check in sys.argv[1:]:
    globals()[check]()
