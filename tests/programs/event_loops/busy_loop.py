import asyncio
import threading
import time

from greenworker.green.backends import get_backend
from tests.support.patched import POOL

turns = []


def others():
    while not ended:
        turns.append(1)
        time.sleep(0.001)


async def busy():
    began = time.monotonic()
    while time.monotonic() - began < 0.5:
        await asyncio.sleep(0)


async def waits():  # for a call from another thread
    loop, future = asyncio.get_running_loop(), asyncio.get_running_loop().create_future()
    get_backend(POOL).original("_thread", "start_new_thread")(loop.call_soon_threadsafe, (future.set_result, 5))
    return await asyncio.wait_for(future, 10)


ended = []
thread = threading.Thread(target=others)
thread.start()
asyncio.run(busy())
assert len(turns) > 10, len(turns)
assert asyncio.run(waits()) == 5
ended.append(1)
thread.join(10)
