"""The Library for eventlet. Waiting uses listeners of its hub, and slots are GreenThreads.

eventlet is being retired by its maintainers. Everything that greenworker does with it is in this file and in one
function of ``patching.py``, so that it is easy to remove.
"""

from __future__ import annotations

import _thread
import contextlib
import contextvars
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from types import FrameType
from typing import Any

import eventlet.greenthread
import eventlet.hubs
import eventlet.hubs.hub
import eventlet.lock
import eventlet.queue
import eventlet.semaphore
from eventlet import patcher
from greenlet import GreenletExit, getcurrent

from greenworker.green.base import HubCaller, LoopWaiter, Owner, SlotBody, SlotHandle, SlotRunner
from greenworker.green.patching import let_threads_inherit
from greenworker.green.run_queue import Turns
from greenworker.green.timeouts import TIMEOUTS, cancel_pending, noting_start
from greenworker.green.waiting import HubWaiter


class Bell:
    """An eventfd that the hub listens to, with which native threads call a function in the hub.

    There is no other way: nothing else wakes a sleeping hub, and its lists are not thread-safe.
    """

    def __init__(self, on_rung: Callable[[], None]) -> None:
        self._hub = eventlet.hubs.get_hub()
        self._on_rung = on_rung
        # A native lock. ``ring`` must not write to the descriptor's number after it was closed and given to another
        # file.
        self._closing = LIBRARY.original("_thread", "allocate_lock")()
        self._fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._listener: Any = self._hub.add(self._hub.READ, self._fd, self._rung, self._rung, None)

    def ring(self) -> None:
        """Have ``on_rung`` called in the hub. Any native thread may call it. Does nothing after ``close``."""
        with self._closing:
            if self._fd >= 0:
                os.eventfd_write(self._fd, 1)

    def close(self) -> None:
        """Stop listening. Harmless twice."""
        with self._closing:
            if self._fd >= 0:
                self._hub.remove(self._listener)
                os.close(self._fd)
                self._fd = -1

    def _rung(self, fd: int) -> None:
        os.eventfd_read(fd)
        self._on_rung()


class EventletWaiter(HubWaiter):
    """Implements base.LoopWaiter.

    Each wait adds a listener, which costs two system calls. gevent's waiter keeps its watcher, but eventlet allows only
    one reader for each socket, and others read it, too (for the end of a TLS connection).
    """

    def __init__(self) -> None:
        hub = eventlet.hubs.get_hub()
        super().__init__(hub, partial(hub.schedule_call_global, 0))
        self._thread_ident = LIBRARY.original("_thread", "get_ident")
        self._home = self._thread_ident()
        self._readable = False
        self._bell = Bell(self._on_ring)
        self._poll = LIBRARY.original("select", "poll")
        self._poll_in = LIBRARY.original("select", "POLLIN")

    def wait(self, fd: int, timeout: float) -> bool:
        self._readable = False
        self._waiting = getcurrent()
        if self._rung:  # the bell's event may have been handled while nobody waited
            timeout = 0.0
        timer = listener = None
        try:
            listener = self._hub.add(self._hub.READ, fd, self._on_readable, self._on_closed, None)
            timer = self._hub.schedule_call_global(max(0.0, timeout), self._end_wait)
            while self._waiting is not None:
                self._hub.switch()
        finally:
            self._waiting = None
            if timer is not None:
                timer.cancel()
            if listener is not None:
                self._hub.remove(listener)
        self._rung = False
        return self._readable or self._is_readable(fd)

    def ring(self) -> None:
        if self._rung:
            return
        self._rung = True
        if self._thread_ident() == self._home:
            self._hub.schedule_call_global(0, self._on_ring)
        else:
            self._bell.ring()

    def close(self) -> None:
        self._rung = True  # so that later calls of ``ring`` do nothing
        self._bell.close()

    def _is_readable(self, fd: int) -> bool:
        # The hub runs scheduled calls before it polls, so a loop that is rung all the time would never learn that its
        # socket is readable.
        poll = self._poll()
        poll.register(fd, self._poll_in)
        return bool(poll.poll(0))

    def _on_readable(self, _fd: int) -> None:
        self._readable = True
        self._end_wait()

    def _on_closed(self, *_exc_info: Any) -> None:
        """The descriptor was closed while we waited for it. The next read will raise an error."""
        self._readable = True
        self._end_wait()


class EventletSlot:
    """Implements base.SlotHandle by a GreenThread.

    Road not taken: in a bare greenlet, ``threading.current_thread()``, which every log line calls, takes 50 times as
    long.
    """

    __slots__ = ("_greenlet", "_hub", "_parked", "_turns", "run")

    def __init__(self, body: SlotBody[Owner], owner: Owner, run: Any, hub: Any, turns: Turns) -> None:
        self.run = run
        self._hub = hub
        self._turns = turns
        self._parked = False
        self._greenlet = eventlet.greenthread.GreenThread(hub.greenlet)
        # As eventlet.spawn does it, but through Turns.
        turns.add(partial(self._greenlet.switch, body, (owner, self), {}))

    def park(self) -> bool:
        """Wait for ``wake``, in the slot itself. False if the greenlet was killed."""
        self._parked = True
        try:
            self._hub.switch()
        except GreenletExit:
            return False
        finally:
            self._parked = False
        return True

    def wake(self) -> None:
        self._turns.add(self._wake_now)

    def throw(self, exc: BaseException, still_wanted: Callable[[], bool]) -> bool:
        self._hub.schedule_call_global(0, self._throw_now, exc, still_wanted)
        return True

    def frame(self) -> FrameType | None:
        return self._greenlet.gr_frame  # type: ignore[no-any-return]

    def renew_context(self) -> bool:
        self._greenlet.gr_context = contextvars.Context()
        return True

    def clean(self) -> bool:
        """Always returns True, since it cannot tell: eventlet keeps a ``threading.local``'s values in that object."""
        cancel_pending(self._greenlet.__dict__.pop(TIMEOUTS, ()))
        return True

    def _wake_now(self) -> None:
        if self._parked:  # see GeventSlot
            self._greenlet.switch()

    def _throw_now(self, exc: BaseException, still_wanted: Callable[[], bool]) -> None:
        if still_wanted():
            self._greenlet.throw(exc)


class EventletRunner:
    """Implements base.SlotRunner."""

    def __init__(self) -> None:
        self._hub = eventlet.hubs.get_hub()
        # Both are the same: between two rounds of scheduled calls the hub always polls.
        run_soon = partial(self._hub.schedule_call_global, 0)
        self._turns = Turns(run_soon, run_soon)

    def spawn(self, body: SlotBody[Owner], owner: Owner, run: Any) -> SlotHandle:
        return EventletSlot(body, owner, run, self._hub, self._turns)


class EventletCaller:
    """Implements base.HubCaller. Any native thread fills ``_line`` and rings the bell, and the hub empties it."""

    def __init__(self) -> None:
        self._line: deque[Callable[[], object]] = deque()
        self._bell = Bell(self._run)

    def call(self, function: Callable[[], object]) -> None:
        self._line.append(function)
        self._bell.ring()

    def close(self) -> None:
        self._bell.close()

    def _run(self) -> None:
        while self._line:
            self._line.popleft()()


class EventletLibrary:
    """See green/base.Library."""

    name = "eventlet"
    green = True

    def make_waiter(self) -> LoopWaiter:
        return EventletWaiter()

    def make_runner(self) -> SlotRunner:
        return EventletRunner()

    def make_caller(self) -> HubCaller:
        return EventletCaller()

    def original(self, module: str, name: str) -> Any:
        return getattr(patcher.original(module), name)

    def current(self) -> Any:
        return getcurrent()

    def hub(self) -> Any:
        return eventlet.hubs.get_hub().greenlet

    def run_soon(self, function: Callable[[], object]) -> None:
        eventlet.hubs.get_hub().schedule_call_global(0, function)

    def let_greenlets_nest(self) -> None:
        hub_class = eventlet.hubs.hub.BaseHub
        hub_class.switch = _nesting_switch(hub_class.switch)

    def share_with_threads(self, share: Callable[..., None]) -> Callable[[], AbstractContextManager[None]]:
        # A native lock. eventlet asks for it while it holds the lock of imports, which is native, too; nobody waits for
        # anything else while he has it.
        threading._active_limbo_lock = self.original("_thread", "RLock")()  # type: ignore[attr-defined]
        share(eventlet.semaphore.Semaphore, "acquire", "release")
        share(eventlet.lock.Lock, "release")
        share(eventlet.queue.LightQueue, "get", "put")
        share(eventlet.queue.Queue, "join", "task_done")
        share(_thread, "start_new_thread")
        share(threading, "_start_new_thread" if sys.version_info < (3, 13) else "_start_joinable_thread")
        return _own_hub

    def note_timeouts(self) -> None:
        if not hasattr(eventlet.Timeout.start, "greenworker_notes"):
            eventlet.Timeout.start = noting_start(eventlet.Timeout.start, eventlet.getcurrent)

    def install_context_inheritance(self) -> None:
        """eventlet has no hook for this, so the two functions that every spawn goes through are wrapped, once."""
        let_threads_inherit()
        if getattr(eventlet.greenthread, "greenworker_inherits", False):
            return
        green_thread = eventlet.greenthread.GreenThread
        eventlet.greenthread.greenworker_inherits = True
        green_thread.__init__ = inheriting_init(green_thread.__init__)
        eventlet.greenthread._spawn_n = inheriting_spawn_n(eventlet.greenthread._spawn_n)


def _nesting_switch(original: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap the hub's ``switch``, which makes the hub the parent of each greenlet that waits."""

    def switch(hub: Any) -> Any:
        parent = getcurrent().parent
        if parent is None or parent is hub.greenlet or parent.dead:
            return original(hub)
        hub.ensure_greenlet()
        return hub.greenlet.switch()

    return switch


@contextlib.contextmanager
def _own_hub() -> Iterator[None]:
    """At the end, close the hub that the calling thread has got if it has waited for a socket."""
    try:
        yield
    finally:
        hub = getattr(eventlet.hubs._threadlocal, "hub", None)
        if hub is not None:
            hub.abort(wait=True)
            hub.poll.close()


def inheriting_init(original: Callable[..., None]) -> Callable[..., None]:
    """Wrap GreenThread.__init__ (spawn, spawn_after, GreenPool.spawn) to copy the current context."""

    def init(self: Any, parent: Any) -> None:
        original(self, parent)
        self.gr_context = contextvars.copy_context()

    return init


def inheriting_spawn_n(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap greenthread._spawn_n (spawn_n, GreenPool.spawn_n, threading.Thread) to copy the current context."""

    def spawn_n(seconds: float, func: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        timer, spawned = original(seconds, func, args, kwargs)
        spawned.gr_context = contextvars.copy_context()
        return timer, spawned

    return spawn_n


LIBRARY = EventletLibrary()
