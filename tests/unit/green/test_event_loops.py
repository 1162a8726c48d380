"""asyncio in green threads: loops side by side, what they leave to others, subprocesses, and native threads."""

from __future__ import annotations

from importlib.util import find_spec

import pytest

from tests.support.greenproc import GREEN_POOLS, run_patched

SETUP = """
import asyncio, hashlib, logging, os, queue, signal, socket, subprocess, threading, time
import greenlet
from concurrent.futures import ThreadPoolExecutor
from greenworker.green.backends import library
from tests.support.pool_scenes import until
def side_by_side(count, call):
    outcome = [None] * count
    def job(n):
        try: outcome[n] = call(n)
        except BaseException as exc: outcome[n] = exc
    threads = [threading.Thread(target=job, args=(n,)) for n in range(count)]
    for thread in threads: thread.start()
    for thread in threads: thread.join(20)
    assert outcome == list(range(count)), [each for n, each in enumerate(outcome) if each != n][:3]
def files(): return len(os.listdir("/proc/self/fd"))
"""

green_pools = pytest.mark.parametrize("pool", GREEN_POOLS)


def loop_scene(pool: str, scene: str) -> None:
    assert run_patched(pool, SETUP + scene + "\nprint('passed')").splitlines()[-1] == "passed"


@green_pools
def test_loops_run_side_by_side_and_nobody_else_sees_them(pool: str) -> None:
    loop_scene(
        pool,
        """
inside, go_on = [], threading.Event()
async def numbers():
    for n in range(2): await asyncio.sleep(0); yield n
async def body(n):
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    inside.append(n)
    go_on.wait(10)                                  # in the middle of a callback
    assert asyncio.get_running_loop() is loop and asyncio.current_task() is task
    async with asyncio.timeout(10): await asyncio.sleep(0.01)
    return n if [each async for each in numbers()] == [0, 1] else None
def look():
    until(lambda: len(inside) == 100)
    for _ in range(10):
        time.sleep(0.001)
        try: asyncio.get_running_loop()
        except RuntimeError: pass
        else: seen.append(1)
    go_on.set()
seen, before = [], files()
looker = threading.Thread(target=look); looker.start()
side_by_side(100, lambda n: asyncio.run(body(n)))
assert not seen and files() <= before + 5, (seen, before, files())
time.sleep(0.001)
assert greenlet.gettrace() is None                  # switches cost nobody anything any more
""",
    )


@green_pools
def test_others_run_while_a_loop_is_busy_or_waits(pool: str) -> None:
    loop_scene(
        pool,
        """
turns = []
def others():
    while not ended: turns.append(1); time.sleep(0.001)
async def busy():
    began = time.monotonic()
    while time.monotonic() - began < 0.5: await asyncio.sleep(0)
async def waits():                                  # for a call from another thread
    loop, future = asyncio.get_running_loop(), asyncio.get_running_loop().create_future()
    library(POOL).original("_thread", "start_new_thread")(loop.call_soon_threadsafe, (future.set_result, 5))
    return await asyncio.wait_for(future, 10)
ended = []
thread = threading.Thread(target=others); thread.start()
asyncio.run(busy())
assert len(turns) > 10, len(turns)
assert asyncio.run(waits()) == 5
ended.append(1); thread.join(10)
""",
    )


@green_pools
def test_a_loop_looks_through_its_own_tasks_alone(pool: str) -> None:
    loop_scene(
        pool,
        """
from asyncio import futures
looked_at, find_loop = [], futures._get_loop
futures._get_loop = lambda task: looked_at.append(task) or find_loop(task)
async def body(n):
    task = asyncio.create_task(asyncio.sleep(n))
    assert asyncio.all_tasks() == {task, asyncio.current_task()}, asyncio.all_tasks()
    await asyncio.sleep(0.05)                       # for all loops to have their tasks
    assert len(asyncio.all_tasks(asyncio.get_running_loop())) == (2 if n else 1)
    return n                                        # asyncio.run cancels the other one
side_by_side(50, lambda n: asyncio.run(body(n)))
assert len(looked_at) < 1_000, len(looked_at)       # of the 100 tasks, 150 times: that would be 15,000
""",
    )


@green_pools
def test_subprocesses(pool: str) -> None:
    loop_scene(
        pool,
        """
async def body(n):
    process = await asyncio.create_subprocess_exec("sh", "-c", f"cat; exit {n}", stdin=-1, stdout=-1)
    echo, _ = await process.communicate(b"x" * 200_000)     # more than a pipe takes
    return process.returncode if len(echo) == 200_000 else None
side_by_side(5, lambda n: asyncio.run(body(n)))
""",
    )


@green_pools
def test_a_loop_leaves_signals_to_the_worker(pool: str) -> None:
    loop_scene(
        pool,
        """
async def body():
    try: asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)
    except RuntimeError as exc: return str(exc)
wakeup = signal.set_wakeup_fd(-1)
assert "meant for the worker" in asyncio.run(body()) and signal.set_wakeup_fd(wakeup) == wakeup
""",
    )


@green_pools
def test_code_in_a_nested_greenlet_may_wait(pool: str) -> None:
    """As SQLAlchemy's does, which it runs so for asyncio."""
    loop_scene(
        pool,
        """
def waits(n): time.sleep(0.001); return n
async def body(n):
    found = greenlet.greenlet(waits).switch(n)
    return found if asyncio.current_task() is not None else None
side_by_side(3, lambda n: asyncio.run(asyncio.wait_for(body(n), 10)))
""",
    )


@green_pools
def test_get_event_loop_makes_a_loop_for_each_green_thread(pool: str) -> None:
    """As it does in the main thread, where Celery runs tasks. Python 3.14 does so nowhere."""
    loop_scene(
        pool,
        """
import sys, warnings
warnings.simplefilter("ignore")
async def body(n): await asyncio.sleep(0.001); return n
def old_style(n):
    loop = asyncio.get_event_loop()
    return loop.run_until_complete(body(n)) if loop is asyncio.get_event_loop() else None
if sys.version_info < (3, 14): side_by_side(20, old_style)
""",
    )


@pytest.mark.skipif(not find_spec("uvloop"), reason="uvloop is not installed")
@green_pools
def test_uvloop_gives_way(pool: str) -> None:
    loop_scene(
        pool,
        """
import uvloop
async def body(n):
    while len(turns) < 5: await asyncio.sleep(0.001)
    return n
turns = []
def others():
    while not ended: turns.append(1); time.sleep(0.001)
ended = []
thread = threading.Thread(target=others); thread.start()
side_by_side(5, lambda n: uvloop.run(body(n)))
ended.append(1); thread.join(10)
""",
    )


@pytest.mark.skipif(not find_spec("trio"), reason="trio is not installed")
@green_pools
def test_trio_says_where_it_can_run(pool: str) -> None:
    loop_scene(
        pool,
        """
import trio
try: trio.run(trio.sleep, 0)
except RuntimeError as exc: assert "pool = threads" in str(exc)
else: raise SystemExit("it ran")
""",
    )


@green_pools
def test_functions_in_native_threads_share_locks_sockets_and_queues(pool: str) -> None:
    loop_scene(
        pool,
        """
lock, rlock, event, line = threading.Lock(), threading.RLock(), threading.Event(), queue.Queue()
ours, theirs = socket.socketpair()
ours.settimeout(10)
def use(n):
    with lock, rlock, rlock: time.sleep(0.001)
    line.put(n); line.get(timeout=10)
    own, other = socket.socketpair()
    with own, other:
        own.settimeout(0.01)
        try: own.recv(1)
        except TimeoutError: pass
        else: return "no timeout"
    thread = threading.Thread(target=time.sleep, args=(0.001,)); thread.start(); thread.join(10)
    with ThreadPoolExecutor(2) as threads: assert list(threads.map(abs, [-n])) == [n]
    assert subprocess.run(["true"], timeout=10).returncode == 0
    return n
def waits(n): return n if event.wait(10) and ours.recv(1) else None
async def several():                                # all of them wait for what greenlets do
    waiting = [asyncio.to_thread(waits, 0) for _ in range(3)]
    threading.Timer(0.01, lambda: (event.set(), theirs.send(b"123"))).start()
    return sum(await asyncio.gather(*waiting))
assert asyncio.run(several()) == 0
before = None
for _ in range(2):                                  # half in native threads, half in green ones
    side_by_side(10, lambda n: asyncio.run(asyncio.to_thread(use, n)) if n % 2 else use(n))
    before = before or files()
assert files() <= before, (before, files())
""",
    )


@green_pools
def test_others_run_while_a_function_in_a_native_thread_blocks(pool: str) -> None:
    loop_scene(
        pool,
        """
blocked = library(POOL).original("_thread", "allocate_lock")(); blocked.acquire()
async def body(): return await asyncio.to_thread(blocked.acquire, True, 20)
threading.Timer(0.05, blocked.release).start()      # it could not run if the hub were blocked
assert asyncio.run(body()) is True
async def fails(): await asyncio.to_thread(int, "x")
try: asyncio.run(fails())
except ValueError: pass
else: raise SystemExit("no ValueError")
""",
    )


@green_pools
def test_all_loops_share_a_bounded_number_of_native_threads(pool: str) -> None:
    run_patched(pool, "from tests.support.to_thread_scene import main; main(POOL)")
