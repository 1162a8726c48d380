import asyncio
import threading
import time

from tests.programs.coroutines.common import in_pool, runner

own, steps, lock = threading.local(), [], threading.Lock()


async def forgets_to_await(n):
    own.n, task = n, asyncio.current_task()
    with lock:
        steps.append(n)  # all but the first wait here: this thread has the lock
    time.sleep(0.01)
    child = asyncio.create_task(look())  # in the same green thread
    assert asyncio.current_task() is task and asyncio.get_running_loop() is task.get_loop()
    async with asyncio.timeout(5):
        await asyncio.sleep(0)
    return own.n, await child


async def look():
    time.sleep(0.001)
    return own.n


async def fine():
    await asyncio.sleep(0.01)
    return "fine"


with lock:
    pool, runs, outcome = in_pool(*[lambda n=n: forgets_to_await(n) for n in range(50)], size=50)
    assert runner.run(fine()) == "fine" and steps == []
    try:
        asyncio.get_running_loop()  # of the coroutines that wait in the middle of a step
    except RuntimeError:
        pass
    else:
        raise SystemExit("this greenlet has a running loop")
assert pool.join(10) and outcome == [(n, n) for n in range(50)], outcome


async def runs_others_without_awaiting():
    task = asyncio.current_task()
    for _ in range(3):  # the first step, and later ones
        assert runner.run(fine()) == "fine" and asyncio.current_task() is task
        time.sleep(0.001)
        await asyncio.sleep(0)
    return "done"


assert runner.run(runs_others_without_awaiting()) == "done"
assert asyncio.run(runs_others_without_awaiting()) == "done"
