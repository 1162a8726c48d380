import asyncio

from greenworker.errors import SoftTimeLimitExceeded
from tests.programs.coroutines.common import in_pool, never
from tests.support.polling import wait_until

begun = []


async def cleans_up():
    try:
        begun.append(1)
        await never.wait()
    except SoftTimeLimitExceeded as exc:
        async with asyncio.timeout(5):
            await asyncio.sleep(0.01)  # not taken for a cancellation any more
        return "cleaned up after", exc.args


async def does_not():
    begun.append(2)
    await never.wait()


pool, runs, outcome = in_pool(cleans_up, does_not)
wait_until(lambda: len(begun) == 2)
for run in runs:
    assert run.throw(SoftTimeLimitExceeded(3))
assert pool.join(5)
assert outcome[0] == ("cleaned up after", (3,)) and isinstance(outcome[1], SoftTimeLimitExceeded), outcome
