import asyncio
import sys
import warnings

from tests.programs.event_loops.common import side_by_side

warnings.simplefilter("ignore")


async def body(n):
    await asyncio.sleep(0.001)
    return n


def old_style(n):
    loop = asyncio.get_event_loop()
    return loop.run_until_complete(body(n)) if loop is asyncio.get_event_loop() else None


if sys.version_info < (3, 14):
    side_by_side(20, old_style)
