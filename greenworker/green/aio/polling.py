"""Keeps ``select`` and ``poll`` with a timeout of 0 from switching greenlets inside a coroutine.

Asynchronous code relies on nothing else running between two awaits. httpx, for one, polls its idle connections in the
middle of updating a pool that has no lock.
"""

from __future__ import annotations

import select
from asyncio.events import _get_running_loop
from typing import Any

from greenworker.green import unpatching
from greenworker.green.base import Backend
from greenworker.green.high_descriptors import ImmediateSelect


def patch_polling(backend: Backend) -> None:
    """Call once, when asyncio has been imported."""
    poll_events = {0: 0, 1: select.POLLIN, 2: select.POLLOUT, 3: select.POLLIN | select.POLLOUT}  # by libev's
    green_select = select.select
    native_select = ImmediateSelect(backend.original).select
    native_poll = backend.original("select", "poll")
    poll_class: Any = getattr(select, "poll", None)  # eventlet has none
    green_poll: Any = getattr(poll_class, "poll", None)

    def select_at_once(rlist: Any, wlist: Any, xlist: Any, timeout: float | None = None) -> Any:
        if timeout == 0 and _get_running_loop() is not None:
            return native_select(rlist, wlist, xlist)
        return green_select(rlist, wlist, xlist, timeout)

    def poll_at_once(poll: Any, timeout: float | None = None) -> Any:
        if timeout != 0 or _get_running_loop() is None or not hasattr(poll, "fds"):
            return green_poll(poll, timeout)
        native = native_poll()
        for fd, events in poll.fds.items():
            native.register(fd, poll_events[events])
        return native.poll(0)

    with unpatching.recording([select]):
        select.select = select_at_once
    if green_poll is not None:
        poll_class.poll = poll_at_once
