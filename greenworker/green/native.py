"""The native-thread backend, for the ``threads`` and ``solo`` pools. Slots are threads."""

from __future__ import annotations

import os
import select
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

from greenworker.base.current import context_for_thread
from greenworker.green.base import Backend, LoopWaiter, SlotBody, SlotHandle
from greenworker.green.patching import inherit_context_in_threads


class NativeWaiter(LoopWaiter):
    """A LoopWaiter built on poll() and an eventfd. See HubWaiter in green/shared.py for ``_notified``."""

    def __init__(self) -> None:
        self._notified = False
        self._fd = -1
        # ``notify`` must not write to the descriptor after it has been closed and reused.
        self._closing = threading.Lock()
        self._wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poll = select.poll()
        self._poll.register(self._wakeup_fd, select.POLLIN)

    def wait(self, fd: int, timeout: float) -> bool:
        if fd != self._fd:
            self._watch(fd)
        ready = [found for found, _event in self._poll.poll(max(0.0, timeout) * 1e3)]
        if self._wakeup_fd in ready:
            # Read before clearing the flag. In the opposite order, a notification between the two would be lost.
            os.eventfd_read(self._wakeup_fd)
        self._notified = False
        return fd in ready

    def yield_now(self) -> None:
        """Do nothing: the OS schedules threads preemptively."""

    def notify(self) -> None:
        if self._notified:
            return
        self._notified = True
        with self._closing:
            if self._wakeup_fd >= 0:
                os.eventfd_write(self._wakeup_fd, 1)

    def close(self) -> None:
        with self._closing:
            if self._wakeup_fd >= 0:
                os.close(self._wakeup_fd)
                self._wakeup_fd = -1

    def _watch(self, fd: int) -> None:
        if self._fd >= 0:
            self._poll.unregister(self._fd)
        self._poll.register(fd, select.POLLIN)
        self._fd = fd


class NativeSlot:
    """A SlotHandle backed by a thread, which parks by blocking on a lock that ``wake`` releases."""

    __slots__ = ("_parked", "_thread", "run")

    def __init__[Owner](self, body: SlotBody[Owner], owner: Owner, run: Any) -> None:
        self.run = run
        self._parked = threading.Lock()
        self._parked.acquire()
        # A daemon thread, so that a blocked task cannot keep the process alive past the shutdown timeout.
        self._thread = threading.Thread(target=body, args=(owner, self), name="greenworker-slot", daemon=True)
        self._thread.start()

    @property
    def thread_id(self) -> int:
        return self._thread.ident or 0

    def park(self) -> bool:
        """Wait for ``wake``."""
        return self._parked.acquire()

    def wake(self) -> None:
        self._parked.release()

    def throw(self, exc: BaseException, still_wanted: Callable[[], bool]) -> bool:
        """Return False: an exception cannot be raised in a thread that is in a blocking call."""
        return False

    def frame(self) -> FrameType | None:
        return sys._current_frames().get(self.thread_id)

    def reset_context(self) -> bool:
        """Return False: Python code cannot replace a thread's context."""
        return False

    def clean(self) -> bool:
        """Do nothing. As in any thread pool, ``threading.local`` values carry over to the next job."""
        return True


class NativeRunner:
    """The SlotRunner for native threads."""

    def spawn[Owner](self, body: SlotBody[Owner], owner: Owner, run: Any) -> SlotHandle:
        return NativeSlot(body, owner, run)

    def call_when_idle(self, function: Callable[[], None]) -> None:
        raise NotImplementedError("native threads have no event loop")


class NativeBackend(Backend):
    """The Backend for native threads."""

    name = "native"
    green = False
    make_waiter = NativeWaiter
    make_runner = NativeRunner


def inherit_context() -> None:
    """Make every new thread start with ``context_for_thread``, as green threads do."""
    if sys.version_info >= (3, 14):
        inherit_context_in_threads()
        return
    name = "_start_new_thread" if sys.version_info < (3, 13) else "_start_joinable_thread"
    start = getattr(threading, name)
    setattr(
        threading, name, lambda run, *args, **kwargs: start(partial(context_for_thread().run, run), *args, **kwargs)
    )


BACKEND = NativeBackend()
