import asyncio
import time

from greenworker.errors import SoftTimeLimitExceeded
from tests.programs.coroutines.common import in_pool, never
from tests.support.polling import wait_until

begun = []


async def cleans_up():
    try:
        begun.append(1)
        time.sleep(20)
    except SoftTimeLimitExceeded as exc:
        await asyncio.sleep(0.01)
        return "cleaned up after", exc.args


async def is_cancelled_meanwhile():
    begun.append(2)
    asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
    time.sleep(0.01)
    await never.wait()


pool, runs, outcome = in_pool(cleans_up, is_cancelled_meanwhile)
wait_until(lambda: len(begun) == 2)
assert runs[0].throw(SoftTimeLimitExceeded(3))
assert pool.join(5) and outcome[0] == ("cleaned up after", (3,)), outcome
assert isinstance(outcome[1], asyncio.CancelledError), outcome
