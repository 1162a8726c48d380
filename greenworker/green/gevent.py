"""The Library for gevent. Waiting uses watchers of its loop, and slots are bare greenlets.

The rule this file keeps: only the hub switches into another greenlet, because while the hub runs, no other greenlet
does.
"""

from __future__ import annotations

import contextlib
import contextvars
import queue
import select
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from types import FrameType
from typing import Any

import gevent
import gevent._socketcommon
import gevent.monkey
import gevent.select
import gevent.selectors
import gevent.subprocess
import gevent.thread
from gevent import get_hub
from gevent._hub_local import set_hub
from greenlet import GreenletExit, getcurrent, greenlet

from greenworker.green.base import HubCaller, LoopWaiter, Owner, SlotBody, SlotHandle, SlotRunner
from greenworker.green.patching import let_threads_inherit
from greenworker.green.run_queue import LONGEST_TURN, Turns
from greenworker.green.timeouts import TIMEOUTS, cancel_pending, noting_start
from greenworker.green.waiting import HubWaiter

READ = 1  # libev's EV_READ
SHORTEST_WAIT = 1e-6  # seconds: a repeating timer of 0 would never fire


class GeventWaiter(HubWaiter):
    """Implements base.LoopWaiter by an io watcher, a timer and an async watcher, which are kept from wait to wait."""

    def __init__(self) -> None:
        hub = get_hub()
        super().__init__(hub, hub.loop.run_callback)
        self._readable = False
        self._turned_at = 0.0  # monotonic; when the hub had its last turn
        self._fd = -1
        self._io: Any = None
        self._timeout = -1.0
        self._timer: Any = None
        # Road not taken: run_callback_threadsafe. Callbacks run before the loop polls, so a loop that is rung all the
        # time would never learn that its socket is readable. An async watcher runs together with what the poll found.
        self._async: Any = self._hub.loop.async_(ref=False)
        self._async.start(self._on_ring)

    def wait(self, fd: int, timeout: float) -> bool:
        if fd != self._fd:
            self._watch(fd)
        if timeout != self._timeout:
            self._time(timeout)
        self._readable = False
        if self._rung:  # the async watcher may have run while nobody waited
            self._async.send()
        self._waiting = getcurrent()
        try:
            self._io.start(self._on_readable)
            self._timer.again(self._on_timeout)
            while self._waiting is not None:
                self._hub.switch()
        finally:
            self._waiting = None
            self._timer.stop()
            self._io.stop()
        self._rung = False
        self._turned_at = time.monotonic()
        return self._readable

    def give_way(self) -> None:
        if time.monotonic() - self._turned_at < LONGEST_TURN:
            super().give_way()
        else:
            # gevent makes a hundred rounds of callbacks before it looks at its timers. Where messages are large, each
            # round may take 50 ms, and all timers would be 5 s late. So this waits for a timer, too.
            gevent.sleep(SHORTEST_WAIT)
            self._rung = False
        self._turned_at = time.monotonic()

    def ring(self) -> None:
        if not self._rung:
            self._rung = True
            self._async.send()

    def close(self) -> None:
        self._rung = True  # so that later calls of ``ring`` leave the closed watcher alone
        for watcher in (self._io, self._timer, self._async):
            if watcher is not None:
                watcher.close()
        self._io = self._timer = self._async = None

    def _watch(self, fd: int) -> None:
        if self._io is not None:
            self._io.close()
        self._io = self._hub.loop.io(fd, READ)
        # If both a ring and the socket end a wait, this callback must come first, so that ``wait`` returns "readable".
        self._io.priority = self._hub.loop.MAXPRI
        self._fd = fd

    def _time(self, timeout: float) -> None:
        if self._timer is not None:
            self._timer.close()
        # A repeating timer, because only again() begins the whole time anew: start() would go on with what the last
        # wait has left of it.
        self._timer = self._hub.loop.timer(0.0, max(SHORTEST_WAIT, timeout))
        self._timeout = timeout

    def _on_readable(self) -> None:
        self._readable = True
        self._end_wait()

    def _on_timeout(self) -> None:
        # If a socket is closed and a new one gets its number before the hub has run, libev does not notice, and the
        # watcher never fires. So after a timeout a new watcher is made. One for each wait would cost a third of the
        # wait.
        self._fd = -1
        self._end_wait()


class GeventSlot:
    """Implements base.SlotHandle by a bare greenlet, which needs half the memory and time of a gevent.Greenlet."""

    __slots__ = ("_greenlet", "_parked", "_turns", "run")

    def __init__(self, body: SlotBody[Owner], owner: Owner, run: Any, hub: Any, turns: Turns) -> None:
        self.run = run
        self._greenlet = greenlet(body, hub)
        self._turns = turns
        self._parked = False
        turns.add(partial(self._greenlet.switch, owner, self))

    def park(self) -> bool:
        """Wait for ``wake``, in the slot itself. False if the greenlet was killed."""
        self._parked = True
        try:
            self._greenlet.parent.switch()  # the hub
        except GreenletExit:
            return False
        finally:
            self._parked = False
        return True

    def wake(self) -> None:
        self._turns.add(self._wake_now)

    def throw(self, exc: BaseException, still_wanted: Callable[[], bool]) -> bool:
        self._greenlet.parent.loop.run_callback(self._throw_now, exc, still_wanted)
        return True

    def frame(self) -> FrameType | None:
        return self._greenlet.gr_frame  # type: ignore[no-any-return]

    def renew_context(self) -> bool:
        self._greenlet.gr_context = contextvars.Context()
        return True

    def clean(self) -> bool:
        left = self._greenlet.__dict__
        if not left:
            return True
        cancel_pending(left.pop(TIMEOUTS, ()))
        # What is left: keys of gevent's threading.local, and the tree locals that spawning a greenlet creates.
        return not left

    def _wake_now(self) -> None:
        # A late switch, meant for something that the slot waited for earlier, may have woken it already. Then it runs a
        # job, which this switch would wake from its own waiting.
        if self._parked:
            self._greenlet.switch()

    def _throw_now(self, exc: BaseException, still_wanted: Callable[[], bool]) -> None:
        if still_wanted():
            self._greenlet.throw(exc)


class GeventRunner:
    """Implements base.SlotRunner."""

    def __init__(self) -> None:
        self._hub = get_hub()
        self._polled: Any = self._hub.loop.async_(ref=False)  # runs together with what the poll found, see GeventWaiter
        # After timers and sockets that are due, or each of them would have to wait for one more task that computes.
        self._polled.priority = self._hub.loop.MINPRI
        self._turns = Turns(self._hub.loop.run_callback, self._run_after_poll)

    def spawn(self, body: SlotBody[Owner], owner: Owner, run: Any) -> SlotHandle:
        return GeventSlot(body, owner, run, self._hub, self._turns)

    def _run_after_poll(self, function: Callable[[], None]) -> None:
        self._polled.start(function)
        self._polled.send()


class GeventCaller:
    """Implements base.HubCaller by gevent's own thread-safe callbacks."""

    def __init__(self) -> None:
        self._loop: Any = get_hub().loop

    def call(self, function: Callable[[], object]) -> None:
        self._loop.run_callback_threadsafe(function)

    def close(self) -> None:
        """Nothing to do."""


class GeventLibrary:
    """See green/base.Library."""

    name = "gevent"
    green = True

    def make_waiter(self) -> LoopWaiter:
        return GeventWaiter()

    def make_runner(self) -> SlotRunner:
        return GeventRunner()

    def make_caller(self) -> HubCaller:
        return GeventCaller()

    def original(self, module: str, name: str) -> Any:
        return gevent.monkey.get_original(module, name)

    def current(self) -> Any:
        return getcurrent()

    def hub(self) -> Any:
        return get_hub()

    def run_soon(self, function: Callable[[], object]) -> None:
        get_hub().loop.run_callback(function)

    def install_context_inheritance(self) -> None:
        # gevent keeps a set of these functions, so adding one twice is harmless. gevent.spawn_raw does not call them.
        gevent.Greenlet.add_spawn_callback(inherit_context)
        let_threads_inherit()

    def let_greenlets_nest(self) -> None:
        """Nothing to do."""

    def share_with_threads(self, share: Callable[..., None]) -> Callable[[], AbstractContextManager[None]]:
        hub = get_hub()
        share(type(hub), "wait")  # time.sleep ends up here, too
        share(type(hub.resolver), "getaddrinfo", "getnameinfo", "gethostbyaddr", "gethostbyname", "gethostbyname_ex")
        share(gevent.thread, "_start_new_greenlet")
        if hasattr(gevent.thread, "_ThreadHandle"):  # from Python 3.13 on
            share(gevent.thread._ThreadHandle, "join")
        share(gevent.thread.LockType, "acquire", "release")
        share(gevent._socketcommon.SocketMixin, "_wait", "_internal_connect", "_drop_events_and_close", "shutdown")
        share(gevent.subprocess.Popen, "__init__", "communicate", "poll", "wait")
        share(gevent.select, "select")
        share(select, "select")
        share(gevent.select.poll, "poll")
        share(gevent.selectors.GeventSelector, "select")
        share(threading.Event, "wait", "set", "clear")
        share(queue.SimpleQueue, "get", "put")
        for kind in queue.Queue, queue.LifoQueue, queue.PriorityQueue:
            share(kind, "get", "put", "join", "task_done")
        return partial(_borrow, hub)

    def note_timeouts(self) -> None:
        if not hasattr(gevent.Timeout.start, "greenworker_notes"):
            gevent.Timeout.start = noting_start(gevent.Timeout.start, getcurrent)


@contextlib.contextmanager
def _borrow(hub: Any) -> Iterator[None]:
    """Let the calling thread use ``hub``, or it would get one of its own, in which nothing wakes it."""
    set_hub(hub)
    try:
        yield
    finally:
        set_hub(None)


def inherit_context(spawned: greenlet) -> None:
    """Give ``spawned``, a greenlet that was not started yet, a copy of the current context."""
    spawned.gr_context = contextvars.copy_context()


LIBRARY = GeventLibrary()
