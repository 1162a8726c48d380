import asyncio
import threading
import time

import greenlet

from tests.programs.event_loops.common import files, side_by_side
from tests.support.polling import wait_until

inside, go_on = [], threading.Event()


async def numbers():
    for n in range(2):
        await asyncio.sleep(0)
        yield n


async def body(n):
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    inside.append(n)
    go_on.wait(10)  # in the middle of a callback
    assert asyncio.get_running_loop() is loop and asyncio.current_task() is task
    async with asyncio.timeout(10):
        await asyncio.sleep(0.01)
    return n if [each async for each in numbers()] == [0, 1] else None


def look():
    wait_until(lambda: len(inside) == 100)
    for _ in range(10):
        time.sleep(0.001)
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            pass
        else:
            seen.append(1)
    go_on.set()


seen, before = [], files()
looker = threading.Thread(target=look)
looker.start()
side_by_side(100, lambda n: asyncio.run(body(n)))
assert not seen and files() <= before + 5, (seen, before, files())
time.sleep(0.001)
assert greenlet.gettrace() is None  # switches cost nobody anything any more
