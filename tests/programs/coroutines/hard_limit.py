import asyncio

from greenworker.errors import StopTask
from tests.programs.coroutines.common import in_pool, never, runner
from tests.support.polling import wait_until

begun, steps, goes_on = [], [], asyncio.Event()


async def body():
    try:
        begun.append(1)
        await never.wait()
    except asyncio.CancelledError:
        steps.append("cancelled")
        await goes_on.wait()
        steps.append("ended")
        raise


async def go_on():
    goes_on.set()


limit = StopTask()
pool, runs, outcome = in_pool(body)
wait_until(lambda: begun)
assert runs[0].throw(limit)
wait_until(lambda: steps)
assert not runs[0].ended
runner.run(go_on())
assert pool.join(5) and outcome == [limit] and steps == ["cancelled", "ended"], (outcome, steps)


async def fine():
    return "fine"


assert runner.run(fine()) == "fine"
