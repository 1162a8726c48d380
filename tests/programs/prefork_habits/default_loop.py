"""Tasks share the loop of ``get_event_loop``, and can still do what they could with a loop of their own."""

import asyncio
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from greenworker.base.current import current_run
from tests.programs.libraries.common import Limit, raises, until
from tests.programs.prefork_habits.common import run_tasks

if sys.version_info < (3, 14):
    at_import = asyncio.get_event_loop()
else:  # only a task gets a loop
    (at_import,) = run_tasks(asyncio.get_event_loop)
local = threading.local()
together = threading.Barrier(20)


def blocks_in_coroutine(number):
    async def body():
        together.wait(20)
        await asyncio.sleep(0)
        return local.number

    local.number = number
    loop = asyncio.get_event_loop()
    assert loop is at_import
    for _ in range(2):
        assert not loop.is_running()
        task = loop.create_task(body())
        time.sleep(0.001)
        assert loop.run_until_complete(task) == number


run_tasks(*(partial(blocks_in_coroutine, number) for number in range(20)))


def cleans_up(loop):
    task = loop.create_task(asyncio.sleep(600))
    assert asyncio.all_tasks(loop) == {task}
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.run_until_complete(loop.shutdown_default_executor())
    loop.close()
    until(task.cancelled)


def runs_forever(loop):
    loop.call_later(0.001, loop.stop)
    loop.run_forever()


def runs_it_in_a_thread(loop):
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    assert asyncio.run_coroutine_threadsafe(asyncio.sleep(0, 7), loop).result(20) == 7
    loop.call_soon_threadsafe(loop.stop)
    until(lambda: not thread.is_alive())


def sets_executor(loop):
    with ThreadPoolExecutor(1, "own") as executor:
        loop.set_default_executor(executor)
        assert loop.run_until_complete(loop.run_in_executor(None, threading.current_thread)).name == "own_0"


def exits(loop):
    async def body():
        sys.exit(1)

    raises(SystemExit, lambda: loop.run_until_complete(body()))


def is_interrupted(loop):
    task = loop.create_task(asyncio.sleep(600))
    current_run().throw(Limit())
    raises(Limit, lambda: loop.run_until_complete(task))
    return task


def beside_another_task(habit):
    done = threading.Event()

    async def ticks():
        while not done.is_set():
            yield await asyncio.sleep(0.001, "waiting")
        yield await asyncio.to_thread(str, "done")

    async def bystander():
        assert [tick async for tick in ticks()][-1] == "done"

    def task():
        try:
            return habit(asyncio.get_event_loop())
        finally:
            done.set()

    return run_tasks(lambda: asyncio.get_event_loop().run_until_complete(bystander()), task)[1]


for habit in cleans_up, runs_forever, runs_it_in_a_thread, sets_executor, exits:
    beside_another_task(habit)
until(beside_another_task(is_interrupted).cancelled)
assert not at_import._users and not at_import.runners
