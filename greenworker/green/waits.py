"""Cooperative waits for things that the kernel would block the whole process on: pipes, locks and processes."""

from __future__ import annotations

import math
import select
import time
from collections.abc import Callable
from functools import cached_property
from typing import Any

from greenlet import getcurrent

from greenworker.green.base import Backend

MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.001, 0.05  # seconds
GEVENT_READ = 1


class Waits:
    """Waits in the hub of the thread that creates it."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._get_ident = backend.original("_thread", "get_ident")
        self._thread = self._get_ident()
        self._poll = backend.original("select", "poll")

    def is_hub_thread(self) -> bool:
        """Return whether the caller runs in the hub's native thread."""
        return bool(self._get_ident() == self._thread)

    def can_yield(self) -> bool:
        """Return False in other native threads, and in the hub itself, where a signal handler or finalizer may run."""
        return self.is_hub_thread() and getcurrent() is not self._backend.hub()

    def until_ready(self, fd: int, *, writing: bool = False) -> None:
        """Wait until ``fd`` is readable, or writable."""
        if self._backend.name == "gevent":
            from gevent.socket import wait_read, wait_write

            (wait_write if writing else wait_read)(fd)
        else:
            self.poll([fd], event=select.POLLOUT if writing else select.POLLIN)

    @cached_property
    def _gevent_waiter(self) -> Any:
        from gevent.hub import Waiter

        return Waiter

    def for_events(self, fd: int, timeout: float, events: int = GEVENT_READ) -> int:
        """Wait until ``fd`` is readable (1) or writable (2). Return which it is, or 0 on timeout. Only for gevent."""
        hub = self._backend.hub()
        waiter = self._gevent_waiter(hub)
        # gevent's ``wait_read`` makes a Timeout, which takes longer than all of this.
        with hub.loop.io(fd, events) as ready, hub.loop.timer(timeout) as timer:
            ready.start(waiter.switch, pass_events=True)
            timer.start(waiter.switch, 0)
            return int(waiter.get()) & int(events)

    def is_readable(self, fd: int) -> bool:
        """Return whether ``fd`` can be read now."""
        poll = self._poll()
        poll.register(fd, select.POLLIN)
        return bool(poll.poll(0))

    def poll(self, objects: Any, timeout: float | None = None, event: int = select.POLLIN) -> list[Any]:
        """Return those of ``objects`` that are ready, like ``multiprocessing.connection.wait``.

        This is for eventlet, whose hub allows only one waiting greenlet per descriptor.
        """
        poll = self._poll()
        by_fd = {each if isinstance(each, int) else each.fileno(): each for each in objects}
        for fd in by_fd:
            poll.register(fd, event)
        found: list[Any] = []

        def check() -> bool:
            found.extend(by_fd[fd] for fd, _ in poll.poll(0))
            return bool(found)

        poll_until(check, timeout)
        return found


def poll_until(condition: Callable[[], bool], timeout: float | None = None) -> bool:
    """Poll ``condition`` at growing intervals, yielding in between. Return False if ``timeout`` expires first."""
    deadline = math.inf if timeout is None else time.monotonic() + timeout
    interval = MIN_POLL_INTERVAL
    time.sleep(0)  # always yield, in case the caller is spinning with a timeout of zero
    while not condition():
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            return False
        time.sleep(min(interval, remaining))
        interval = min(2 * interval, MAX_POLL_INTERVAL)
    return True
