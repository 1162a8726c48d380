import asyncio

from greenworker.errors import SoftTimeLimitExceeded
from tests.programs.coroutines.common import in_pool, never
from tests.support.polling import wait_until

begun = []
cancelled = []


async def part(name):
    begun.append(name)
    try:
        await never.wait()
    except asyncio.CancelledError:
        await asyncio.sleep(0.01)  # its cleanup
        cancelled.append(name)
        raise


async def wait_at_end_of_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(part("first"))
        group.create_task(part("second"))


async def task():
    try:
        async with asyncio.timeout(60):
            await wait_at_end_of_group()
    except SoftTimeLimitExceeded:
        await asyncio.sleep(0)
        return sorted(cancelled)


pool, [run], outcome = in_pool(task)
wait_until(lambda: len(begun) == 2)
assert run.throw(SoftTimeLimitExceeded(3))
assert pool.join(5)
assert outcome[0] == ["first", "second"], outcome
