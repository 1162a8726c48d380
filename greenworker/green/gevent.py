"""The gevent backend. Waits use the watchers of gevent's loop, and slots are raw greenlets.

Rule: only the hub switches to another greenlet, because no other greenlet is running while the hub is.
"""

from __future__ import annotations

import contextlib
import select
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import gevent
import gevent.monkey
import gevent.select
import gevent.selectors
import gevent.socket
import gevent.subprocess
import gevent.thread
from gevent import get_hub
from gevent.hub import set_hub
from greenlet import getcurrent, greenlet

from greenworker.base.current import context_for_thread
from greenworker.green.base import Backend, SlotBody, SlotHandle
from greenworker.green.patching import inherit_context_in_threads
from greenworker.green.shared import (
    KEEPS_LOCALS,
    TIME_SLICE,
    GreenSlot,
    HubWaiter,
    RunQueue,
    track_timeouts,
)

READ = 1  # libev's EV_READ
MIN_WAIT = 1e-6  # seconds; a repeating timer of 0 would never fire


class GeventWaiter(HubWaiter):
    """A LoopWaiter built on an io watcher, a timer and an async watcher, all reused between waits."""

    def __init__(self) -> None:
        hub = get_hub()
        super().__init__(hub, hub.loop.run_callback)
        self._readable = False
        self._polled_at = 0.0  # monotonic time at which the hub last polled
        self._fd = -1
        self._io: Any = None
        self._timeout = -1.0
        self._timer: Any = None
        # Not run_callback_threadsafe: callbacks run before the loop polls, so a loop that is notified constantly would
        # never see its socket become readable. An async watcher runs together with the poll's events.
        self._async: Any = self._hub.loop.async_(ref=False)
        self._async.start(self._on_notify)

    def wait(self, fd: int, timeout: float) -> bool:
        if fd != self._fd:
            self._watch(fd)
        if timeout != self._timeout:
            self._set_timeout(timeout)
        self._readable = False
        if self._notified:  # the async watcher may have fired while no greenlet was waiting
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
        self._notified = False
        self._polled_at = time.monotonic()
        return self._readable

    def yield_now(self) -> None:
        if time.monotonic() - self._polled_at < TIME_SLICE:
            super().yield_now()
        else:
            # gevent runs a hundred rounds of callbacks before it checks its timers. With large messages a round can
            # take 50 ms, which would make every timer 5 s late. Sleeping on a timer forces the check.
            gevent.sleep(MIN_WAIT)
            self._notified = False
        self._polled_at = time.monotonic()

    def notify(self) -> None:
        if not self._notified:
            self._notified = True
            self._async.send()

    def close(self) -> None:
        self._notified = True  # keeps later ``notify`` calls away from the closed watcher
        for watcher in (self._io, self._timer, self._async):
            if watcher is not None:
                watcher.close()
        self._io = self._timer = self._async = None

    def _watch(self, fd: int) -> None:
        if self._io is not None:
            self._io.close()
        self._io = self._hub.loop.io(fd, READ)
        # If a notification and the socket fire together, this callback must run first so that ``wait`` returns True.
        self._io.priority = self._hub.loop.MAXPRI
        self._fd = fd

    def _set_timeout(self, timeout: float) -> None:
        if self._timer is not None:
            self._timer.close()
        # A repeating timer, because only again() restarts the full timeout: start() would resume with the time left
        # over from the last wait.
        self._timer = self._hub.loop.timer(0.0, max(MIN_WAIT, timeout))
        self._timeout = timeout

    def _on_readable(self) -> None:
        self._readable = True
        self._end_wait()

    def _on_timeout(self) -> None:
        # If a socket is closed and its descriptor reused before the hub runs, libev does not notice and the watcher
        # never fires. So the watcher is recreated after a timeout. Recreating it for every wait would add a third to
        # the cost of a wait.
        self._fd = -1
        self._end_wait()


class GeventSlot(GreenSlot):
    """A SlotHandle backed by a raw greenlet, which takes half the memory and time of a gevent.Greenlet."""

    __slots__ = ()

    def __init__[Owner](self, body: SlotBody[Owner], owner: Owner, run: Any, hub: Any, run_queue: RunQueue) -> None:
        self.run = run
        self._hub = hub
        self._greenlet = greenlet(body, hub)
        self._run_queue = run_queue
        self._parked = False
        run_queue.add(partial(self._greenlet.switch, owner, self))

    def clean(self) -> bool:
        attributes = self._greenlet.__dict__
        if not attributes:
            return True
        self._end_job()
        # Anything that remains belongs to gevent's threading.local, or is the tree locals created by spawning a
        # greenlet.
        return not attributes or KEEPS_LOCALS in attributes


class GeventRunner:
    """The SlotRunner for gevent."""

    def __init__(self) -> None:
        self._hub = get_hub()
        self._after_poll: Any = self._hub.loop.async_(ref=False)  # runs with the poll's events: see GeventWaiter
        # Run after ready timers and sockets, or each of them would have to wait for one more CPU-bound task.
        self._after_poll.priority = self._hub.loop.MINPRI
        self._run_queue = RunQueue(self._hub.loop.run_callback, self._run_after_poll)
        self._idle: Any = self._hub.loop.idle(priority=self._hub.loop.MINPRI)

    def call_when_idle(self, function: Callable[[], None]) -> None:
        self._idle.start(self._on_idle, function)

    def _on_idle(self, function: Callable[[], None]) -> None:
        self._idle.stop()
        self._run_queue.run_soon(function)  # not here, where it could not start the watcher again

    def spawn[Owner](self, body: SlotBody[Owner], owner: Owner, run: Any) -> SlotHandle:
        return GeventSlot(body, owner, run, self._hub, self._run_queue)

    def _run_after_poll(self, function: Callable[[], None]) -> None:
        self._after_poll.start(function)
        self._after_poll.send()


class GeventCaller:
    """A HubCaller that uses gevent's thread-safe callbacks."""

    def __init__(self) -> None:
        self._loop: Any = get_hub().loop

    def call(self, function: Callable[[], object]) -> None:
        self._loop.run_callback_threadsafe(function)

    def close(self) -> None:
        """There is nothing to close."""


class GeventBackend(Backend):
    """The Backend for gevent."""

    name = "gevent"
    green = True
    timeout_error = gevent.Timeout
    make_waiter = GeventWaiter
    make_runner = GeventRunner
    make_caller = GeventCaller

    def original(self, module: str, name: str) -> Any:
        return gevent.monkey.get_original(module, name)

    def hub(self) -> Any:
        return get_hub()

    def run_soon(self, function: Callable[[], object]) -> None:
        get_hub().loop.run_callback(function)

    def after_each_poll(self, function: Callable[[], None]) -> Callable[[], None]:
        loop = get_hub().loop
        watcher = loop.check(ref=False, priority=loop.MAXPRI)
        watcher.start(function)
        close: Callable[[], None] = watcher.close
        return close

    def install_context_inheritance(self) -> None:
        # gevent stores spawn callbacks in a set, so this is idempotent. gevent.spawn_raw does not call them.
        gevent.Greenlet.add_spawn_callback(inherit_context)
        inherit_context_in_threads()

    def share_with_threads(self, share: Callable[..., None]) -> Callable[[], AbstractContextManager[None]]:
        hub = get_hub()
        share(type(hub), "wait")  # also covers time.sleep
        share(type(hub.resolver), "getaddrinfo", "getnameinfo", "gethostbyaddr", "gethostbyname", "gethostbyname_ex")
        share(gevent.thread, "_start_new_greenlet")
        share(gevent.thread._ThreadHandle, "join")
        share(gevent.thread.LockType, "acquire", "release")
        share(gevent.socket.socket, "_wait", "_internal_connect", "_drop_events_and_close", "shutdown")
        share(gevent.subprocess.Popen, "__init__", "communicate", "poll", "wait")
        share(gevent.select, "select")
        share(select, "select")
        share(gevent.select.poll, "poll")
        share(gevent.selectors.GeventSelector, "select")
        share(threading.Event, "wait", "set", "clear")
        return partial(_use_hub, hub)

    def track_timeouts(self) -> None:
        track_timeouts(gevent.Timeout)


@contextlib.contextmanager
def _use_hub(hub: Any) -> Iterator[None]:
    """Make the calling thread use ``hub``. Otherwise it would get a hub of its own, which nothing would wake."""
    set_hub(hub)
    try:
        yield
    finally:
        set_hub(None)


def inherit_context(spawned: greenlet) -> None:
    """Give the unstarted greenlet ``spawned`` the worker's own context variables."""
    spawned.gr_context = context_for_thread()


BACKEND = GeventBackend()
