import asyncio
import sys
import threading

import greenlet

from tests.programs.coroutines.common import runner
from tests.support.polling import wait_until


async def never_waits():
    return asyncio.current_task() in asyncio.all_tasks()


runner.run(never_waits())  # starts the loop
switches = []
tracer = greenlet.settrace(lambda event, greenlets: switches.append(event))
assert runner.run(never_waits())
greenlet.settrace(tracer)
assert not switches
assert asyncio._get_running_loop() is None and sys.get_asyncgen_hooks() == (None, None)


async def leaves_a_timer():
    asyncio.get_running_loop().call_later(0.001, fired.set)


fired = threading.Event()
runner.run(leaves_a_timer())
assert fired.wait(10)


async def blocks_for_a_callback_in_its_context():
    called = threading.Event()
    asyncio.get_running_loop().call_soon(called.set, context=asyncio.current_task().get_context())
    return called.wait(10)


assert runner.run(blocks_for_a_callback_in_its_context())


async def numbers():
    try:
        yield 1
    finally:
        await asyncio.sleep(0)
        closed.append(True)


async def abandons_a_generator():
    return await anext(numbers())


closed = []
assert runner.run(abandons_a_generator()) == 1
wait_until(lambda: closed)
