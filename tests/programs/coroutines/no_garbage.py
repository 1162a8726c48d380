import asyncio
import contextvars
import gc
import weakref

from tests.programs.coroutines.common import runner
from tests.support.polling import wait_until


class Request:
    pass


current = contextvars.ContextVar("current")


async def body():
    await asyncio.sleep(0)


runner.run(body())  # the loop is there
gc.disable()


def run():
    current.set(Request())
    runner.run(body())
    return weakref.ref(current.get())


seen = contextvars.Context().run(run)
wait_until(lambda: seen() is None)
