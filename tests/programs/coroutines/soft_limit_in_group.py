import asyncio
from functools import partial

import anyio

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
        with anyio.CancelScope(shield=True):  # anyio would cancel each further wait
            await asyncio.sleep(0.01)  # its cleanup
        cancelled.append(name)
        raise


async def asyncio_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(part("first"))
        group.create_task(part("second"))


async def anyio_group():
    async with anyio.create_task_group() as group:
        group.start_soon(part, "first")
        group.start_soon(part, "second")


async def task(wait_at_end_of_group):
    try:
        async with asyncio.timeout(60):
            await wait_at_end_of_group()
    except SoftTimeLimitExceeded:
        await asyncio.sleep(0)
        return sorted(cancelled)


for kind in asyncio_group, anyio_group:
    begun.clear()
    cancelled.clear()
    pool, [run], outcome = in_pool(partial(task, kind))
    wait_until(lambda: len(begun) == 2)
    assert run.throw(SoftTimeLimitExceeded(3))
    assert pool.join(5)
    assert outcome[0] == ["first", "second"], (kind, outcome)
