import asyncio

from tests.programs.coroutines.common import LIB, get_ident, runner

runner.stop()  # before anything ran


async def add(a, b):
    await asyncio.sleep(0)
    return a + b


async def fail():
    await asyncio.sleep(0)
    raise KeyError("missing")


async def where():
    return get_ident()


assert runner.run(add(2, 3)) == 5
try:
    runner.run(fail())
except KeyError as exc:
    assert exc.args == ("missing",)
else:
    raise SystemExit("no KeyError")
there = runner.run(where())
assert (there == get_ident()) == LIB.green and runner.run(where()) == there  # the hub's thread, or one of its own
