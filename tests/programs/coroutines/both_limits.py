import asyncio

from greenworker.errors import SoftTimeLimitExceeded, StopTask
from tests.programs.coroutines.common import in_pool, never
from tests.support.polling import wait_until

begun, caught = [], []


async def body():
    try:
        begun.append(1)
        await never.wait()
    except BaseException as exc:
        caught.append(type(exc))
        raise


pool, runs, outcome = in_pool(body)
wait_until(lambda: begun)
for limit in SoftTimeLimitExceeded(3), StopTask():
    assert runs[0].throw(limit)
assert pool.join(5) and outcome == [limit] and caught == [asyncio.CancelledError], (outcome, caught)
