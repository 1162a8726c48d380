import asyncio
import contextvars

from tests.programs.coroutines.common import runner

variable = contextvars.ContextVar("variable", default=None)


async def look():
    seen = variable.get()
    variable.set("inside")
    await asyncio.sleep(0)
    return seen, variable.get()


variable.set("caller")
assert runner.run(look()) == ("caller", "inside") and variable.get() == "caller"
