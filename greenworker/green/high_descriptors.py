"""Lets the green ``select.select`` take descriptors above 1,023, which the system call refuses.

gevent waits in its hub, which has no such limit, but first makes the system call to see what is ready. A worker with
thousands of sockets gives each new connection a high descriptor, so every library that selects would fail: kombu on
Redis, psycopg2's ``wait_select``, pexpect. eventlet's version only uses its hub.
"""

from __future__ import annotations

import errno
import os
import select
from collections.abc import Callable, Iterable
from typing import Any

from greenworker.base.catalog import guard

type Original = Callable[[str, str], Any]  # returns the unpatched attribute of a module


class ImmediateSelect:
    """The native ``select.select`` with a timeout of 0, for any descriptor. It never switches greenlets."""

    def __init__(self, original: Original) -> None:
        self._select = original("select", "select")
        self._poll = original("select", "poll")

    def select(self, rlist: Iterable[Any], wlist: Iterable[Any], xlist: Iterable[Any], timeout: float = 0) -> Any:
        """Return the objects that are ready now, in three lists. ``timeout`` is ignored."""
        lists = list(rlist), list(wlist), list(xlist)
        try:
            return self._select(*lists, 0)
        except ValueError:  # a descriptor is too high, or else negative, which ``poll`` refuses in the same way
            return self._select_with_poll(lists)

    def _select_with_poll(self, lists: Iterable[list[Any]]) -> tuple[list[Any], ...]:
        # The events that Linux counts for each of the three lists. Windows imports this module, and has none of them.
        ready_events = select.POLLIN | select.POLLHUP | select.POLLERR, select.POLLOUT | select.POLLERR, select.POLLPRI
        ready = []
        for objects, wanted in zip(lists, ready_events, strict=True):
            poll = self._poll()
            for each in objects:
                poll.register(each, wanted)
            events = dict(poll.poll(0))
            if any(event & select.POLLNVAL for event in events.values()):
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            ready.append([each for each in objects if events.get(_descriptor(each), 0) & wanted])
        return tuple(ready)


def _descriptor(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())


def patch_gevent_select(original: Original) -> None:
    """Replace the system call inside gevent's ``select``, which also reaches those who have imported it by name."""
    import gevent.select

    if guard.is_usable("select"):
        gevent.select._original_select = ImmediateSelect(original).select
