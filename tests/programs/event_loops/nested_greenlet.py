import asyncio
import time

import greenlet

from tests.programs.event_loops.common import side_by_side


def waits(n):
    time.sleep(0.001)
    return n


async def body(n):
    found = greenlet.greenlet(waits).switch(n)
    return found if asyncio.current_task() is not None else None


side_by_side(3, lambda n: asyncio.run(asyncio.wait_for(body(n), 10)))
