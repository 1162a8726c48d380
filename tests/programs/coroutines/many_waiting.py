import asyncio

from tests.programs.coroutines.common import in_pool, runner
from tests.support.polling import wait_until

waiting, seen = [], asyncio.Event()


async def wait(n):
    waiting.append(n)
    await seen.wait()
    return n


async def go_on():
    seen.set()


pool, runs, outcome = in_pool(*[lambda n=n: wait(n) for n in range(50)], size=50)
wait_until(lambda: len(waiting) == 50)  # this thread runs meanwhile
runner.run(go_on())
assert pool.join(10) and outcome == list(range(50)), outcome
