"""The eventlet backend. Waits use the hub's listeners, and slots are GreenThreads.

eventlet's maintainers are retiring it. To make it easy to remove, eventlet-specific code is confined to this file and
to the patches in ``patching.py`` and ``processes.py``.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import eventlet.greenthread
import eventlet.hubs
import eventlet.hubs.hub
import eventlet.lock
import eventlet.queue
import eventlet.semaphore
from eventlet import patcher
from greenlet import getcurrent

from greenworker.base.current import context_for_thread
from greenworker.green.base import Backend, SlotBody, SlotHandle
from greenworker.green.patching import inherit_context_in_threads
from greenworker.green.shared import (
    KEEPS_LOCALS,
    GreenSlot,
    HubWaiter,
    RunQueue,
    track_timeouts,
)

IDLE_ITERATION = 0.0003  # seconds of CPU time


class HubWakeup:
    """An eventfd that the hub listens on, through which native threads trigger a callback in the hub.

    Nothing else wakes a sleeping eventlet hub, and its lists are not thread-safe.
    """

    def __init__(self, callback: Callable[[], None]) -> None:
        self._hub = eventlet.hubs.get_hub()
        self._callback = callback
        # A native lock. ``notify`` must not write to the descriptor after it has been closed and reused.
        self._closing = BACKEND.original("_thread", "allocate_lock")()
        self._fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._listener: Any = self._hub.add(self._hub.READ, self._fd, self._on_readable, self._on_readable, None)

    def notify(self) -> None:
        """Schedule ``callback`` in the hub. Safe to call from any native thread. Does nothing after ``close``."""
        with self._closing:
            if self._fd >= 0:
                os.eventfd_write(self._fd, 1)

    def close(self) -> None:
        """Stop listening. Idempotent."""
        with self._closing:
            if self._fd >= 0:
                self._hub.remove(self._listener)
                os.close(self._fd)
                self._fd = -1

    def _on_readable(self, fd: int) -> None:
        os.eventfd_read(fd)
        self._callback()


class EventletWaiter(HubWaiter):
    """The LoopWaiter for eventlet.

    Each wait adds a listener, at the cost of two system calls. gevent's waiter reuses its watcher, but eventlet allows
    only one reader per socket, and other code reads from it too (to shut down a TLS connection).
    """

    def __init__(self) -> None:
        hub = eventlet.hubs.get_hub()
        super().__init__(hub, partial(hub.schedule_call_global, 0))
        self._thread_ident = BACKEND.original("_thread", "get_ident")
        self._hub_thread = self._thread_ident()
        self._readable = False
        self._wakeup = HubWakeup(self._on_notify)
        self._poll = BACKEND.original("select", "poll")
        self._poll_in = BACKEND.original("select", "POLLIN")

    def wait(self, fd: int, timeout: float) -> bool:
        self._readable = False
        self._waiting = getcurrent()
        if self._notified:  # the wakeup may have been handled while no greenlet was waiting
            timeout = 0.0
        timer = listener = None
        try:
            listener = self._hub.add(self._hub.READ, fd, self._on_readable, self._on_readable, None)
            timer = self._hub.schedule_call_global(max(0.0, timeout), self._end_wait)
            while self._waiting is not None:
                self._hub.switch()
        finally:
            self._waiting = None
            if timer is not None:
                timer.cancel()
            if listener is not None:
                self._hub.remove(listener)
        self._notified = False
        return self._readable or self._is_readable(fd)

    def notify(self) -> None:
        if self._notified:
            return
        self._notified = True
        if self._thread_ident() == self._hub_thread:
            self._hub.schedule_call_global(0, self._on_notify)
        else:
            self._wakeup.notify()

    def close(self) -> None:
        self._notified = True  # turns later ``notify`` calls into no-ops
        self._wakeup.close()

    def _is_readable(self, fd: int) -> bool:
        # The hub runs scheduled calls before it polls, so a loop that is notified constantly would never see its socket
        # become readable.
        poll = self._poll()
        poll.register(fd, self._poll_in)
        return bool(poll.poll(0))

    def _on_readable(self, *_details: Any) -> None:
        """End the wait. Also called if the descriptor is closed during it, in which case the next read will raise."""
        self._readable = True
        self._end_wait()


class EventletSlot(GreenSlot):
    """A SlotHandle backed by a GreenThread.

    Not a raw greenlet: in one, ``threading.current_thread()``, which every log line calls, is 50 times slower.
    """

    __slots__ = ()

    def __init__[Owner](self, body: SlotBody[Owner], owner: Owner, run: Any, hub: Any, run_queue: RunQueue) -> None:
        self.run = run
        self._hub = hub
        self._run_queue = run_queue
        self._parked = False
        self._greenlet = eventlet.greenthread.GreenThread(hub.greenlet)
        # Like eventlet.spawn, but through the run queue.
        run_queue.add(partial(self._greenlet.switch, body, (owner, self), {}))

    def clean(self) -> bool:
        self._end_job()
        # eventlet's threading.local stores its values in a dictionary whose keys are weak references to greenlets.
        has_locals = weakref.getweakrefcount(self._greenlet) > 0
        return not has_locals or KEEPS_LOCALS in self._greenlet.__dict__


class EventletRunner:
    """The SlotRunner for eventlet."""

    def __init__(self) -> None:
        self._hub = eventlet.hubs.get_hub()
        # One function serves both purposes, because the hub always polls between rounds of scheduled calls.
        run_soon = partial(self._hub.schedule_call_global, 0)
        self._run_queue = RunQueue(run_soon, run_soon)

    def call_when_idle(self, function: Callable[[], None], cpu_time: float = 0.0) -> None:
        """eventlet has no idle watcher, so wait for a loop iteration that takes next to no time."""
        if time.thread_time() - cpu_time < IDLE_ITERATION and not self._run_queue:
            function()
        else:
            self._run_queue.run_soon(partial(self.call_when_idle, function, time.thread_time()))

    def spawn[Owner](self, body: SlotBody[Owner], owner: Owner, run: Any) -> SlotHandle:
        return EventletSlot(body, owner, run, self._hub, self._run_queue)


class EventletCaller:
    """The HubCaller for eventlet. Native threads append to ``_calls`` and wake the hub, which drains it."""

    def __init__(self) -> None:
        self._calls: deque[Callable[[], object]] = deque()
        self._wakeup = HubWakeup(self._run)

    def call(self, function: Callable[[], object]) -> None:
        self._calls.append(function)
        self._wakeup.notify()

    def close(self) -> None:
        self._wakeup.close()

    def _run(self) -> None:
        while self._calls:
            self._calls.popleft()()


class EventletBackend(Backend):
    """The Backend for eventlet."""

    name = "eventlet"
    green = True
    make_waiter = EventletWaiter
    make_runner = EventletRunner
    make_caller = EventletCaller

    def original(self, module: str, name: str) -> Any:
        return getattr(patcher.original(module), name)

    def hub(self) -> Any:
        return eventlet.hubs.get_hub().greenlet

    def run_soon(self, function: Callable[[], object]) -> None:
        eventlet.hubs.get_hub().schedule_call_global(0, function)

    def after_each_poll(self, function: Callable[[], None]) -> Callable[[], None] | None:
        hub = eventlet.hubs.get_hub()
        poll = getattr(hub, "do_poll", None)  # the epoll and poll hubs have it
        if poll is None:
            return None

        def do_poll(seconds: float | None) -> Any:
            events = poll(seconds)
            function()
            return events

        hub.do_poll = do_poll
        return lambda: setattr(hub, "do_poll", poll)

    def allow_nested_greenlets(self) -> None:
        hub_class = eventlet.hubs.hub.BaseHub
        hub_class.switch = _nesting_switch(hub_class.switch)

    def share_with_threads(self, share: Callable[..., None]) -> Callable[[], AbstractContextManager[None]]:
        # Use a native lock: eventlet acquires it while holding the import lock, which is also native. No holder of this
        # lock ever waits for anything else.
        threading._active_limbo_lock = self.original("_thread", "RLock")()  # type: ignore[attr-defined]
        share(eventlet.semaphore.Semaphore, "acquire", "release")
        share(eventlet.lock.Lock, "release")
        share(eventlet.queue.LightQueue, "get", "put")
        share(eventlet.queue.Queue, "join", "task_done")
        share(_thread, "start_new_thread")
        share(threading, "_start_new_thread" if sys.version_info < (3, 13) else "_start_joinable_thread")
        return _own_hub

    def track_timeouts(self) -> None:
        track_timeouts(eventlet.Timeout)

    def install_context_inheritance(self) -> None:
        """Wrap the two functions that every spawn goes through, since eventlet has no spawn hook. Idempotent."""
        inherit_context_in_threads()
        if getattr(eventlet.greenthread, "greenworker_inherits", False):
            return
        green_thread = eventlet.greenthread.GreenThread
        eventlet.greenthread.greenworker_inherits = True
        green_thread.__init__ = inheriting_init(green_thread.__init__)
        eventlet.greenthread._spawn_n = inheriting_spawn_n(eventlet.greenthread._spawn_n)


def _nesting_switch(original: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap the hub's ``switch``, which would otherwise reparent every waiting greenlet to the hub."""

    def switch(hub: Any) -> Any:
        parent = getcurrent().parent
        if parent is None or parent is hub.greenlet or parent.dead:
            return original(hub)
        hub.ensure_greenlet()
        return hub.greenlet.switch()

    return switch


@contextlib.contextmanager
def _own_hub() -> Iterator[None]:
    """On exit, close the hub that eventlet created for the calling thread if that thread waited on a socket."""
    try:
        yield
    finally:
        hub = getattr(eventlet.hubs._threadlocal, "hub", None)
        if hub is not None:
            hub.abort(wait=True)
            hub.poll.close()


def inheriting_init(original: Callable[..., None]) -> Callable[..., None]:
    """Wrap GreenThread.__init__ (spawn, spawn_after, GreenPool.spawn) to pass on our variables."""

    def init(self: Any, parent: Any) -> None:
        original(self, parent)
        self.gr_context = context_for_thread()

    return init


def inheriting_spawn_n(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap greenthread._spawn_n (spawn_n, GreenPool.spawn_n, threading.Thread) to pass on our variables."""

    def spawn_n(seconds: float, func: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        timer, spawned = original(seconds, func, args, kwargs)
        spawned.gr_context = context_for_thread()
        return timer, spawned

    return spawn_n


BACKEND = EventletBackend()
