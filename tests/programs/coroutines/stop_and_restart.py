import asyncio
import time

from tests.programs.coroutines.common import in_pool, never, runner
from tests.support.polling import wait_until

entered = []


async def long():
    entered.append(True)
    await never.wait()


pool, runs, outcome = in_pool(long)
wait_until(lambda: entered)
began = time.monotonic()
runner.stop()
assert pool.join(5) and time.monotonic() - began < 4
assert isinstance(outcome[0], asyncio.CancelledError), outcome


async def fine():
    return "fine"


assert runner.run(fine()) == "fine"
