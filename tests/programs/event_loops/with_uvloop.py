import asyncio
import threading
import time

import uvloop

from tests.programs.event_loops.common import side_by_side


async def body(n):
    while len(turns) < 5:
        await asyncio.sleep(0.001)
    return n


turns = []


def others():
    while not ended:
        turns.append(1)
        time.sleep(0.001)


ended = []
thread = threading.Thread(target=others)
thread.start()
side_by_side(5, lambda n: uvloop.run(body(n)))
ended.append(1)
thread.join(10)
