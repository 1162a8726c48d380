"""Bodies of async tasks, on the event loop that they share, under gevent, eventlet and threads."""

from __future__ import annotations

import pytest

from tests.support.greenproc import GREEN_POOLS, POOLS, run_patched

SETUP = """
import asyncio, contextvars, logging, socket, threading, time
from greenworker.errors import SoftTimeLimitExceeded, StopTask
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.green.backends import library
from tests.support.pool_scenes import started_pool, until
LIB = library(POOL)
runner = CoroutineRunner(LIB)
get_ident = LIB.original("_thread", "get_ident")
never = asyncio.Event()
def in_pool(*bodies, size=10):
    pool, outcome = started_pool(POOL, size), [None] * len(bodies)
    def job(n, body):
        def call(run):
            run.interruptible = True
            try: outcome[n] = runner.run(body())
            except BaseException as exc: outcome[n] = exc
            finally: run.interruptible = False
        return call
    return pool, [pool.submit(job(n, body)) for n, body in enumerate(bodies)], outcome
"""

every_pool = pytest.mark.parametrize("pool", POOLS)
green_pools = pytest.mark.parametrize("pool", GREEN_POOLS)


def coroutine_scene(pool: str, scene: str) -> None:
    ending = "\nrunner.stop(); runner.stop()\nprint('passed')"
    assert run_patched(pool, SETUP + scene + ending).splitlines()[-1] == "passed"


@every_pool
def test_it_returns_what_the_coroutine_returns_and_raises_what_it_raises(pool: str) -> None:
    coroutine_scene(
        pool,
        """
runner.stop()                                       # before anything ran
async def add(a, b): await asyncio.sleep(0); return a + b
async def fail(): await asyncio.sleep(0); raise KeyError("missing")
async def where(): return get_ident()
assert runner.run(add(2, 3)) == 5
try: runner.run(fail())
except KeyError as exc: assert exc.args == ("missing",)
else: raise SystemExit("no KeyError")
there = runner.run(where())
assert (there == get_ident()) == LIB.green and runner.run(where()) == there     # the hub's thread, or one of its own
""",
    )


@every_pool
def test_nothing_of_it_is_left_to_the_garbage_collector(pool: str) -> None:
    coroutine_scene(
        pool,
        """
import gc, weakref
class Request: pass
current = contextvars.ContextVar("current")
async def body(): await asyncio.sleep(0)
runner.run(body())                                  # the loop is there
gc.disable()
def run():
    current.set(Request())
    runner.run(body())
    return weakref.ref(current.get())
seen = contextvars.Context().run(run)
until(lambda: seen() is None)
""",
    )


@every_pool
def test_many_wait_at_once_while_others_run(pool: str) -> None:
    coroutine_scene(
        pool,
        """
waiting, seen = [], asyncio.Event()
async def wait(n): waiting.append(n); await seen.wait(); return n
async def go_on(): seen.set()
pool, runs, outcome = in_pool(*[lambda n=n: wait(n) for n in range(50)], size=50)
until(lambda: len(waiting) == 50)       # this thread runs meanwhile
runner.run(go_on())
assert pool.join(10) and outcome == list(range(50)), outcome
""",
    )


@every_pool
def test_the_callers_context_is_seen_and_not_changed(pool: str) -> None:
    coroutine_scene(
        pool,
        """
variable = contextvars.ContextVar("variable", default=None)
async def look():
    seen = variable.get(); variable.set("inside"); await asyncio.sleep(0); return seen, variable.get()
variable.set("caller")
assert runner.run(look()) == ("caller", "inside") and variable.get() == "caller"
""",
    )


@every_pool
def test_sockets_name_lookups_and_helper_threads_work(pool: str) -> None:
    coroutine_scene(
        pool,
        """
async def talk():
    async def serve(reader, writer):
        writer.write((await reader.readline()).upper()); await writer.drain(); writer.close()
    server = await asyncio.start_server(serve, "localhost", 0)      # looks a name up
    host, port = server.sockets[0].getsockname()[:2]
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(b"hello\\n")
    answer = await reader.read()                                     # to the end: the server's socket was closed
    writer.close(); await writer.wait_closed(); server.close()
    return answer, await asyncio.to_thread(sum, [1, 2, 3])
assert runner.run(asyncio.wait_for(talk(), 10)) == (b"HELLO\\n", 6)
async def failing(): await asyncio.to_thread(int, "x")
try: runner.run(failing())
except ValueError: pass
else: raise SystemExit("no ValueError")
""",
    )


@green_pools
def test_a_soft_limit_is_raised_at_the_await_and_can_be_caught(pool: str) -> None:
    coroutine_scene(
        pool,
        """
begun = []
async def cleans_up():
    try: begun.append(1); await never.wait()
    except SoftTimeLimitExceeded as exc:
        async with asyncio.timeout(5): await asyncio.sleep(0.01)     # not taken for a cancellation any more
        return "cleaned up after", exc.args
async def does_not(): begun.append(2); await never.wait()
pool, runs, outcome = in_pool(cleans_up, does_not)
until(lambda: len(begun) == 2)
for run in runs: assert run.throw(SoftTimeLimitExceeded(3))
assert pool.join(5)
assert outcome[0] == ("cleaned up after", (3,)) and isinstance(outcome[1], SoftTimeLimitExceeded), outcome
""",
    )


@green_pools
def test_a_hard_limit_cancels_the_coroutine_and_waits_for_its_end(pool: str) -> None:
    coroutine_scene(
        pool,
        """
begun, steps, goes_on = [], [], asyncio.Event()
async def body():
    try: begun.append(1); await never.wait()
    except asyncio.CancelledError: steps.append("cancelled"); await goes_on.wait(); steps.append("ended"); raise
async def go_on(): goes_on.set()
limit = StopTask()
pool, runs, outcome = in_pool(body)
until(lambda: begun)
assert runs[0].throw(limit)
until(lambda: steps)
assert not runs[0].ended
runner.run(go_on())
assert pool.join(5) and outcome == [limit] and steps == ["cancelled", "ended"], (outcome, steps)
async def fine(): return "fine"
assert runner.run(fine()) == "fine"
""",
    )


@green_pools
def test_both_limits_at_once_cancel_the_coroutine(pool: str) -> None:
    coroutine_scene(
        pool,
        """
begun, caught = [], []
async def body():
    try: begun.append(1); await never.wait()
    except BaseException as exc: caught.append(type(exc)); raise
pool, runs, outcome = in_pool(body)
until(lambda: begun)
for limit in SoftTimeLimitExceeded(3), StopTask(): assert runs[0].throw(limit)
assert pool.join(5) and outcome == [limit] and caught == [asyncio.CancelledError], (outcome, caught)
""",
    )


@green_pools
def test_a_coroutine_that_waits_without_await_keeps_only_its_own_task_waiting(pool: str) -> None:
    coroutine_scene(
        pool,
        """
own, steps, lock = threading.local(), [], threading.Lock()
async def forgets_to_await(n):
    own.n, task = n, asyncio.current_task()
    with lock: steps.append(n)                      # all but the first wait here: this thread has the lock
    time.sleep(0.01)
    child = asyncio.create_task(look())             # in the same green thread
    assert asyncio.current_task() is task and asyncio.get_running_loop() is task.get_loop()
    async with asyncio.timeout(5): await asyncio.sleep(0)
    return own.n, await child
async def look(): time.sleep(0.001); return own.n
async def fine(): await asyncio.sleep(0.01); return "fine"
with lock:
    pool, runs, outcome = in_pool(*[lambda n=n: forgets_to_await(n) for n in range(50)], size=50)
    assert runner.run(fine()) == "fine" and steps == []
    try: asyncio.get_running_loop()                 # of the coroutines that wait in the middle of a step
    except RuntimeError: pass
    else: raise SystemExit("this greenlet has a running loop")
assert pool.join(10) and outcome == [(n, n) for n in range(50)], outcome
""",
    )


@green_pools
def test_a_limit_reaches_a_coroutine_that_waits_without_await(pool: str) -> None:
    coroutine_scene(
        pool,
        """
begun = []
async def cleans_up():
    try: begun.append(1); time.sleep(20)
    except SoftTimeLimitExceeded as exc: await asyncio.sleep(0.01); return "cleaned up after", exc.args
async def is_cancelled_meanwhile():
    begun.append(2)
    asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
    time.sleep(0.01)
    await never.wait()
pool, runs, outcome = in_pool(cleans_up, is_cancelled_meanwhile)
until(lambda: len(begun) == 2)
assert runs[0].throw(SoftTimeLimitExceeded(3))
assert pool.join(5) and outcome[0] == ("cleaned up after", (3,)), outcome
assert isinstance(outcome[1], asyncio.CancelledError), outcome
""",
    )


@every_pool
def test_stop_cancels_what_runs_and_a_later_run_starts_again(pool: str) -> None:
    coroutine_scene(
        pool,
        """
entered = []
async def long(): entered.append(True); await never.wait()
pool, runs, outcome = in_pool(long)
until(lambda: entered)
began = time.monotonic()
runner.stop()
assert pool.join(5) and time.monotonic() - began < 4
assert isinstance(outcome[0], asyncio.CancelledError), outcome
async def fine(): return "fine"
assert runner.run(fine()) == "fine"
""",
    )


def test_a_coroutine_that_keeps_the_others_from_running_is_named() -> None:
    """In the pool ``threads``. In green ones the hub is watched."""
    coroutine_scene(
        "threads",
        """
from greenworker.app.context import TaskContext, running
class Timer:
    def call_later(self, delay, call):
        entry = threading.Timer(delay / 20, call); entry.daemon = True; entry.start(); return entry
lines = []
class Lines(logging.Handler):
    def emit(self, record): lines.append(record.getMessage())
logging.getLogger("greenworker").addHandler(Lines())
runner = CoroutineRunner(LIB, Timer(), 0.1)
def fetch(): until(lambda: len(lines) > 0)
async def forgets_to_await(): await asyncio.sleep(0); fetch()
def go():
    with running(TaskContext(id="7", task="shop.fetch")): runner.run(forgets_to_await())
thread = threading.Thread(target=go); thread.start()
thread.join(10)
until(lambda: len(lines) == 2)
assert lines[0].startswith("No async task has run for 0."), lines
assert ": task shop.fetch[7] is at <string>:" in lines[0] and "(forgets_to_await), in " in lines[0], lines
assert lines[1].startswith("Async tasks run again, after "), lines
""",
    )
