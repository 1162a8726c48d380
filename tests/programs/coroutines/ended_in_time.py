"""A task that has taken its last step is not stopped, although its slot goes on only after the loop's other steps."""

import asyncio

from greenworker.errors import StopTask
from tests.programs.coroutines.common import in_pool
from tests.support.polling import wait_until

begun, release = [], asyncio.Event()


async def first():
    begun.append(asyncio.get_running_loop())
    await release.wait()
    return "done"


async def second():
    begun.append(asyncio.get_running_loop())
    await release.wait()
    runs[0].throw(StopTask())  # as a time limit does that expires during this step
    return "also done"


pool, runs, outcome = in_pool(first, second)
wait_until(lambda: len(begun) == 2)
begun[0].call_soon_threadsafe(release.set)
assert pool.join(5) and outcome == ["done", "also done"], outcome
assert runs[0].interrupted is None
