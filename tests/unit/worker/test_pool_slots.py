"""Pools of slots under gevent, eventlet and threads: slots are never lost, and each job has a clean one."""

from __future__ import annotations

import pytest

from tests.support.greenproc import each_pool, green_pools, pool_scene


@each_pool
def test_at_most_size_jobs_run_at_once_and_all_run_in_order_of_arrival(pool: str) -> None:
    pool_scene(
        pool,
        """
pool, gate, begun = started_pool(POOL, 3), Gate(), []
assert pool.capabilities is CAPABILITIES[POOL]
def job(number):
    def body(run):
        begun.append(number); gate()
    return body
runs = [pool.submit(job(n)) for n in range(8)]
until(lambda: gate.inside == 3)
assert (pool.size, pool.busy, pool.waiting) == (3, 3, 5)
assert set(pool.runs()) == set(runs[:3]) and [r.state for r in runs] == [RunState.RUNNING] * 3 + [RunState.WAITING] * 5
assert pool.join(0.05) is False
gate.open()
assert pool.join(10) is True
assert (pool.busy, pool.waiting) == (0, 0) and all(run.ended for run in runs)
assert sorted(begun) == list(range(8)) and set(begun[:3]) == {0, 1, 2}
assert pool.join(0) is True and pool.run_waiting() is False
""",
    )


@each_pool
def test_no_exception_of_a_job_costs_a_slot(pool: str) -> None:
    pool_scene(
        pool,
        """
import greenlet
class Odd(BaseException): pass
pool, done = started_pool(POOL, 2), []
def failing(exc):
    def job(run):
        run.interruptible = True
        raise exc
    return job
for exc in (ValueError(), Odd(), SystemExit(1), KeyboardInterrupt(), greenlet.GreenletExit(), StopTask()):
    run = pool.submit(failing(exc))
    assert pool.join(10), exc
    assert run.state is RunState.ENDED and run.interruptible is False
gate = Gate()
for _ in range(2): pool.submit(gate)
until(lambda: gate.inside == 2)
gate.open()
assert pool.join(10) and pool.busy == 0
""",
    )


@pytest.mark.parametrize("reuse", [True, False])
@each_pool
def test_each_job_has_a_context_of_its_own(pool: str, reuse: bool) -> None:
    pool_scene(
        pool,
        f"""
variable = contextvars.ContextVar("variable", default="clean")
pool, seen = started_pool(POOL, 1, reuse={reuse}), []
variable.set("the submitter's")
def job(run):
    seen.append(variable.get()); variable.set("dirty"); time.sleep(0); assert variable.get() == "dirty"
for _ in range(3): pool.submit(job)
assert pool.join(10)
assert seen == ["clean"] * 3, seen
""",
    )


@each_pool
def test_an_idle_slot_keeps_nothing_of_its_last_job(pool: str) -> None:
    """A thousand slots would keep a thousand messages."""
    pool_scene(
        pool,
        """
import weakref
class Message: pass
variable, left = contextvars.ContextVar("variable"), weakref.WeakSet()
def job(run):
    variable.set(Message()); left.add(variable.get())
pool = started_pool(POOL, 1)
pool.submit(job)
assert pool.join(10)
until(lambda: not left)
""",
    )


@each_pool
def test_grow_starts_those_that_wait_and_shrink_cuts_nobody(pool: str) -> None:
    pool_scene(
        pool,
        """
pool, gate = started_pool(POOL, 2), Gate()
runs = [pool.submit(gate) for _ in range(10)]
until(lambda: gate.inside == 2)
pool.grow(4)
until(lambda: gate.inside == 6)
assert (pool.size, pool.waiting) == (6, 4)
pool.shrink(5)
assert (pool.size, pool.busy, gate.inside) == (1, 6, 6)
gate.open()
assert pool.join(10) and all(run.state is RunState.ENDED for run in runs)
again = Gate()
for _ in range(3): pool.submit(again)
until(lambda: again.inside == 1)
assert (pool.busy, pool.waiting) == (1, 2)         # one slot is what is left
pool.shrink(5)
assert pool.size == 1
again.open()
assert pool.join(10)
""",
    )


@each_pool
def test_a_cancelled_run_is_never_called_and_one_that_began_cannot_be(pool: str) -> None:
    pool_scene(
        pool,
        """
pool, gate, called = started_pool(POOL, 1), Gate(), []
first = pool.submit(gate)
until(lambda: gate.inside == 1)
second, third = pool.submit(lambda run: called.append(2)), pool.submit(lambda run: called.append(3))
assert first.cancel() is False
assert second.cancel() is True and second.cancel() is False and second.ended
assert pool.waiting == 1
gate.open()
assert pool.join(10) and called == [3] and third.cancel() is False
""",
    )


@green_pools
def test_a_run_can_be_cancelled_between_hand_over_and_begin(pool: str) -> None:
    pool_scene(
        pool,
        """
pool, called = started_pool(POOL, 1), []
fresh = pool.submit(lambda run: called.append("fresh"))        # to a new slot
assert fresh.throw(StopTask()) is False and fresh.cancel() is True
assert pool.join(10)
parked = pool.submit(lambda run: called.append("parked"))      # to a parked one
assert parked.cancel() is True
assert pool.join(10) and called == []
pool.submit(lambda run: called.append("next"))
assert pool.join(10) and called == ["next"] and pool.busy == 0
""",
    )


@each_pool
def test_close_refuses_new_jobs_and_stop_cancels_those_that_wait(pool: str) -> None:
    pool_scene(
        pool,
        """
from greenworker.green.backends import library
from greenworker.worker.pool import make_pool
pool = make_pool(POOL, library(POOL), 1, wake=lambda: None)
pool.stop()                                            # before start
def refused():
    try: pool.submit(lambda run: None)
    except PoolClosedError as exc: return str(exc)
assert "was not started, or was closed" in refused()
pool.start()
gate, called = Gate(), []
pool.submit(gate)
until(lambda: gate.inside == 1)
waiting = pool.submit(lambda run: called.append(1))
pool.close(); pool.close()
assert refused() and pool.waiting == 1
threading.Timer(0.1, gate.open).start()
pool.stop(); pool.stop()
assert waiting.state is RunState.CANCELLED and called == [] and pool.busy == 0
""",
    )


@each_pool
def test_those_that_wait_at_close_still_run(pool: str) -> None:
    pool_scene(
        pool,
        """
pool, gate, called = started_pool(POOL, 2), Gate(), []
for _ in range(2): pool.submit(gate)
for n in range(5): pool.submit(lambda run, n=n: called.append(n))
until(lambda: gate.inside == 2)
pool.close()
gate.open()
assert pool.join(10) and sorted(called) == [0, 1, 2, 3, 4] and pool.busy == 0
""",
    )


def test_thread_locals_do_not_leak_between_jobs_on_gevent() -> None:
    pool_scene(
        "gevent",
        """
local, seen, greenlets = threading.local(), [], []
import greenlet
pool = started_pool(POOL, 1)
def leaks(run):
    seen.append(getattr(local, "value", None)); local.value = "dirty"; greenlets.append(greenlet.getcurrent())
for _ in range(3): pool.submit(leaks)
assert pool.join(10) and seen == [None] * 3, seen
assert len(set(greenlets)) == 3
del greenlets[:]
for _ in range(3): pool.submit(lambda run: greenlets.append(greenlet.getcurrent()))
assert pool.join(10) and len(set(greenlets)) == 1       # clean ones are used again
""",
    )


@green_pools
def test_without_reuse_each_job_has_a_greenlet_of_its_own(pool: str) -> None:
    pool_scene(
        pool,
        """
import greenlet
local, seen, greenlets = threading.local(), [], []
pool = started_pool(POOL, 2, reuse=False)
def job(run):
    seen.append(getattr(local, "value", None)); local.value = "dirty"; greenlets.append(greenlet.getcurrent())
for _ in range(20): pool.submit(job)
assert pool.join(10) and seen == [None] * 20 and len(set(greenlets)) == 20 and pool.busy == 0
""",
    )


@green_pools
def test_greenlets_that_ended_leave_nothing_behind(pool: str) -> None:
    pool_scene(
        pool,
        """
import greenlet
pool = started_pool(POOL, 10, reuse=False)
def job(run): threading.current_thread(); time.sleep(0)
def live(): gc.collect(); return sum(isinstance(o, greenlet.greenlet) for o in gc.get_objects())
def threads(): return len(threading._active)
def left(): return max(live(), threads())
def run_jobs(count, most):
    for _ in range(count): pool.submit(job)
    assert pool.join(10)
    until(lambda: left() <= most)  # the last of them end after their jobs
run_jobs(20, 100)
most = left() + 5
run_jobs(500, most)
pool = started_pool(POOL, 50)
for _ in range(50): pool.submit(job)
assert pool.join(10) and len(pool._slots) == 50
pool.stop()
until(lambda: live() <= most)
assert not pool._slots
""",
    )


@green_pools
def test_a_line_of_short_jobs_leaves_the_loop_its_turns(pool: str) -> None:
    pool_scene(
        pool,
        """
pool, done, turns = started_pool(POOL, 1), [], []
for n in range(2000): pool.submit(lambda run: done.append(True))
while len(done) < 2000:
    turns.append(len(done)); time.sleep(0)
assert len(turns) > 5, turns
""",
    )


@each_pool
def test_a_slot_that_is_given_up_is_replaced_and_ends_with_its_job(pool: str) -> None:
    pool_scene(
        pool,
        """
pool, gate, done = started_pool(POOL, 2), Gate(), []
stuck = [pool.submit(lambda run: gate()) for _ in range(2)]
until(lambda: gate.inside == 2)
waiting = [pool.submit(lambda run: done.append(run)) for _ in range(3)]
assert pool.give_up(stuck[0]) is True and pool.give_up(stuck[0]) is False
until(lambda: len(done) == 3)
assert pool.give_up(stuck[1]) is True
assert pool.busy == 0 and pool.join(5) is True
others = [pool.submit(lambda run: gate()) for _ in range(2)]
until(lambda: gate.inside == 4)
assert pool.give_up(others[0]) is False, "never more of them than slots"
gate.open()
until(lambda: all(run.ended for run in stuck + others))
pool.submit(lambda run: done.append(run))
until(lambda: len(done) == 4)
assert pool.size == 2 and pool.busy == 0
""",
    )
