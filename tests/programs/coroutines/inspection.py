import asyncio
import inspect
import types

import anyio

from tests.programs.coroutines.common import runner

ran = []


async def child():
    await asyncio.sleep(0)
    ran.append(1)


async def body():
    own = asyncio.current_task().get_coro()
    async with anyio.create_task_group() as group:
        group.start_soon(child)
        group.cancel_scope.cancel()
    missing = [name for name in dir(types.CoroutineType) if name.startswith("cr_") and not hasattr(own, name)]
    return inspect.getcoroutinestate(own), missing


assert runner.run(body()) == (inspect.CORO_RUNNING, [])
assert not ran
