"""httpx checks its idle connections in this way, and relies on no other coroutine running meanwhile."""

import asyncio
import select
import socket

from greenworker.green.backends import get_backend
from tests.support.patched import POOL

idle, ready = socket.socketpair()
idle.send(b"x")


async def check():
    switches = []
    get_backend(POOL).run_soon(lambda: switches.append(1))
    assert select.select([idle, ready], [], [], 0) == ([ready], [], [])
    assert select.select([idle], [], [], 0) == ([], [], [])
    if hasattr(select, "poll"):
        poll = select.poll()
        poll.register(idle, select.POLLIN)
        assert poll.poll(0) == []
        poll.register(ready, select.POLLIN | select.POLLOUT)
        assert poll.poll(0) == [(ready.fileno(), select.POLLIN | select.POLLOUT)]
    assert not switches


asyncio.run(check())
