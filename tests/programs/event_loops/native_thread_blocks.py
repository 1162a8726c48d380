import asyncio
import threading

from greenworker.green.backends import get_backend
from tests.support.patched import POOL

blocked = get_backend(POOL).original("_thread", "allocate_lock")()
blocked.acquire()


async def body():
    return await asyncio.to_thread(blocked.acquire, True, 20)


threading.Timer(0.05, blocked.release).start()  # it could not run if the hub were blocked
assert asyncio.run(body()) is True


async def fails():
    await asyncio.to_thread(int, "x")


try:
    asyncio.run(fails())
except ValueError:
    pass
else:
    raise SystemExit("no ValueError")
