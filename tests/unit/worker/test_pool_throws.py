"""Exceptions thrown into the green threads of a pool, by us or by a task's own code: each reaches one run or none."""

from __future__ import annotations

from tests.support.greenproc import green_pools, pool_scene


@green_pools
def test_a_throw_reaches_a_job_wherever_it_waits(pool: str) -> None:
    pool_scene(
        pool,
        """
import queue, select, socket
near, far = socket.socketpair()
lock = threading.Lock(); lock.acquire()
waits = {
    "sleep": lambda: time.sleep(20), "recv": lambda: near.recv(1), "lock": lock.acquire,
    "event": lambda: threading.Event().wait(20), "queue": lambda: queue.Queue().get(timeout=20),
    "select": lambda: select.select([far], [], [], 20),
}
pool, outcome, runs = started_pool(POOL, 10), {}, {}
def job(name):
    def body(run):
        run.interruptible = True
        try: waits[name]()
        except BaseException as exc: outcome[name] = exc
        finally: run.interruptible = False
    return body
for name in waits: runs[name] = pool.submit(job(name))
until(lambda: all(run.interruptible for run in runs.values()))  # then each is in its wait
limit = StopTask("limit")
began = time.monotonic()
assert all(run.throw(limit) is True for run in runs.values())
assert pool.join(10) and time.monotonic() - began < 2
assert set(outcome) == set(waits)
assert all(run.interrupted is limit and run.throw(limit) is False for run in runs.values())
assert all(exc is limit or exc.__context__ is limit for exc in outcome.values()), outcome
assert not pool._slots, "a greenlet that was thrown into is not used again"
""",
    )


@green_pools
def test_a_throw_that_comes_when_the_job_is_not_interruptible_is_dropped(pool: str) -> None:
    pool_scene(
        pool,
        """
pool, before, after = started_pool(POOL, 2), Gate(), Gate()
def job(run):
    before()
    run.interruptible = True                           # the body would be here
    run.interruptible = False
    after()
run = pool.submit(job)
for gate in before, after:
    until(lambda: gate.inside)
    assert run.throw(StopTask()) is True               # it runs, so it is tried, and dropped
    later = pool.submit(lambda run: None)
    until(lambda: later.ended)                         # the hub has tried it, as it keeps the order
    assert gate.inside and run.interrupted is None
    gate.open()
assert pool.join(10)
""",
    )


@green_pools
def test_two_hundred_late_throws_hit_nobody_else(pool: str) -> None:
    pool_scene(
        pool,
        """
pool = started_pool(POOL, 200)
outcome, gates = {"first": [], "second": []}, {"first": Gate(), "second": Gate()}
def job(which):
    def body(run):
        run.interruptible = True
        try: gates[which](); outcome[which].append("done")
        except SoftTimeLimitExceeded: outcome[which].append("limited")
        finally: run.interruptible = False
    return body
first = [pool.submit(job("first")) for _ in range(200)]
until(lambda: len(pool.runs()) == 200)
for run in first: run.throw(SoftTimeLimitExceeded()); run.throw(SoftTimeLimitExceeded())
second = [pool.submit(job("second")) for _ in range(200)]
for run in first: run.throw(SoftTimeLimitExceeded())
until(lambda: len(outcome["first"]) == 200 and gates["second"].inside == 200)
for run in first: run.throw(SoftTimeLimitExceeded())
gates["second"].open()
assert pool.join(10)
assert outcome == {"first": ["limited"] * 200, "second": ["done"] * 200}
""",
    )


@green_pools
def test_terminate_throws_into_those_that_run_and_cancels_the_rest(pool: str) -> None:
    pool_scene(
        pool,
        """
pool, gate, ended = started_pool(POOL, 3), Gate(), []
def job(run):
    run.interruptible = True
    try: gate()
    except StopTask: ended.append(run)
    finally: run.interruptible = False
runs = [pool.submit(job) for _ in range(5)]
until(lambda: len(pool.runs()) == 3)
assert pool.terminate(StopTask()) == 3
assert pool.join(10) and set(ended) == set(runs[:3])
assert [run.state for run in runs[3:]] == [RunState.CANCELLED] * 2
""",
    )


@green_pools
def test_a_late_kill_by_a_tasks_own_code_does_not_cost_the_slot_or_hit_the_next(pool: str) -> None:
    pool_scene(
        pool,
        """
import greenlet
if POOL == "gevent":
    import gevent
    def kill(target, exc): gevent.kill(target, exc)
else:
    import eventlet
    def kill(target, exc): eventlet.kill(target, exc)
for exc in (greenlet.GreenletExit(), RuntimeError("late")):
    pool, targets, done = started_pool(POOL, 1), [], []
    pool.submit(lambda run: targets.append(greenlet.getcurrent()))
    assert pool.join(10)
    kill(targets[0], exc)                               # parked when it arrives
    until(lambda: targets[0].dead)
    for n in range(3): pool.submit(lambda run, n=n: done.append(n))
    assert pool.join(10) and done == [0, 1, 2], (exc, done)
    assert pool.busy == 0
""",
    )


@green_pools
def test_a_timeout_that_a_job_left_running_does_not_hit_the_next(pool: str) -> None:
    pool_scene(
        pool,
        """
import importlib, greenlet
Timeout = importlib.import_module(POOL).Timeout
from greenworker.green.backends import library
for _ in range(2):
    library(POOL).note_timeouts()  # twice is as good as once
pool, served, hit = started_pool(POOL, 1), [], []
def careless(run):
    served.append(greenlet.getcurrent())
    for _ in range(100):
        Timeout(30).cancel()  # noted and over: not kept
    Timeout(0.05)
    Timeout(0.05).start() if POOL == "gevent" else None
    if POOL == "gevent":
        Timeout.start_new(0.05)
    assert len(served[0].__dict__["greenworker_timeouts"]) < 50
def next_one(run):
    served.append(greenlet.getcurrent())
    try:
        time.sleep(0.2)
    except BaseException as exc:
        hit.append(exc)
pool.submit(careless)
assert pool.join(10)
pool.submit(next_one)
assert pool.join(10)
assert hit == [] and served[0] is served[1]
""",
    )
