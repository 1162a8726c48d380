"""The limit is raised in the blocking call, whichever of the task's coroutines has made it."""

import asyncio
import time
from types import SimpleNamespace

from greenworker.base.current import CURRENT
from greenworker.errors import SoftTimeLimitExceeded, StopTask
from tests.programs.coroutines.common import in_pool, never
from tests.support.polling import wait_until

blocked, background = [], []


async def blocks():
    blocked.append(1)
    time.sleep(20)


async def leaves_it_alone():
    background.append(asyncio.create_task(blocks()))
    await never.wait()


async def awaits_it():
    await asyncio.create_task(blocks())


async def gathers_it():
    await asyncio.gather(blocks(), never.wait(), return_exceptions=True)


async def groups_it():
    async with asyncio.TaskGroup() as group:
        group.create_task(blocks())
        group.create_task(never.wait())


def task(way):
    async def body():
        CURRENT.set(SimpleNamespace(run=runs[ways.index(way)]))
        try:
            await way()
        except* SoftTimeLimitExceeded:
            await asyncio.sleep(0.05)  # a second interruption would end this cleanup
        return "cleaned up"

    return body


ways = [leaves_it_alone, awaits_it, gathers_it, groups_it]
for limit in SoftTimeLimitExceeded, StopTask:
    blocked.clear()
    pool, runs, outcome = in_pool(*map(task, ways))
    wait_until(lambda: len(blocked) == len(ways))
    assert all(run.throw(limit()) for run in runs)
    assert pool.join(5), outcome
    if limit is StopTask:
        assert all(type(each) is StopTask for each in outcome), outcome
    else:
        assert outcome == ["cleaned up"] * len(ways), outcome
assert [type(each.exception()) for each in background] == [SoftTimeLimitExceeded, StopTask]


async def groups_many():
    async with asyncio.TaskGroup() as group:
        for _ in range(3):
            group.create_task(blocks())


async def gathers_many():
    await asyncio.gather(blocks(), blocks(), blocks())


# The others wait for the first one's call to end, and must not begin theirs once the task has been stopped.
ways = [groups_many, gathers_many]
blocked.clear()
pool, runs, outcome = in_pool(*map(task, ways))
wait_until(lambda: len(blocked) == len(ways))
time.sleep(0.01)  # for the loop to queue their first steps
assert all(run.throw(StopTask()) for run in runs)
assert pool.join(5) and len(blocked) == len(ways), (outcome, blocked)
