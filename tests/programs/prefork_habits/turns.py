"""Tasks take turns with a global loop, and with no other."""

import asyncio
import socket
import threading

from greenworker.base.current import current_run
from greenworker.green.aio import turns
from tests.programs.libraries.common import Limit, raises
from tests.programs.prefork_habits.common import run_tasks

loop = asyncio.new_event_loop()
asyncio.set_event_loop(loop)
left, right = socket.socketpair()
connection = loop.run_until_complete(asyncio.open_connection(sock=left))
runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
inside = []
turns.IDLE_TIMEOUT = 600


async def alone():
    inside.append(current_run())
    await asyncio.sleep(0.001)
    assert len(inside) == 1
    return inside.pop()


def uses_loop_from_startup():
    assert asyncio.get_event_loop() is loop
    assert not loop.is_running()
    loop.run_until_complete(alone())


def is_interrupted_while_waiting():
    current_run().throw(Limit())
    raises(Limit, lambda: loop.run_until_complete(loop.create_future()))


run_tasks(uses_loop_from_startup, is_interrupted_while_waiting, *[uses_loop_from_startup] * 5)
assert all(run_tasks(*[lambda: runner.run(alone()) is current_run()] * 5))
together = threading.Barrier(3)


async def meet():
    together.wait(20)


run_tasks(*[lambda: asyncio.run(meet())] * 3)


def waits_for_the_others_afterwards():
    loop.run_until_complete(alone())
    together.wait(20)


turns.IDLE_TIMEOUT = 0.01
run_tasks(*[waits_for_the_others_afterwards] * 3)
