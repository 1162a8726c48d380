import asyncio

from tests.programs.hub_calls.common import calls, runner


def late():
    try:
        calls.call(lambda: None)
    except RuntimeError as exc:
        return str(exc)


async def start():
    return await asyncio.to_thread(late)


calls.close()
assert "the worker has shut down" in runner.run(start())
runner.stop()
print("passed")
