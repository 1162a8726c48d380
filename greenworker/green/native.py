"""The Library without green threads, for the pools ``threads`` and ``solo``. Slots are threads."""

from __future__ import annotations

import importlib
import os
import select
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import FrameType
from typing import Any

from greenworker.base.threads import without_gc
from greenworker.green.base import HubCaller, LoopWaiter, Owner, SlotBody, SlotHandle, SlotRunner


class NativeWaiter:
    """Implements base.LoopWaiter by poll() and an eventfd. For ``_rung`` see waiting.py."""

    def __init__(self) -> None:
        self._rung = False
        self._fd = -1
        # ``ring`` must not write to the descriptor's number after it was closed and given to another file.
        self._closing = threading.Lock()
        self._bell = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poll = select.poll()
        self._poll.register(self._bell, select.POLLIN)

    def wait(self, fd: int, timeout: float) -> bool:
        if fd != self._fd:
            self._watch(fd)
        ready = [found for found, _event in self._poll.poll(max(0.0, timeout) * 1e3)]
        if self._bell in ready:
            # Read before the flag is cleared. In the other order, a ring between the two would be lost.
            os.eventfd_read(self._bell)
        self._rung = False
        return fd in ready

    def give_way(self) -> None:
        """Does nothing: the system lets threads take turns."""

    def ring(self) -> None:
        if self._rung:
            return
        self._rung = True
        with self._closing:
            if self._bell >= 0:
                os.eventfd_write(self._bell, 1)

    def close(self) -> None:
        with self._closing:
            if self._bell >= 0:
                os.close(self._bell)
                self._bell = -1

    def _watch(self, fd: int) -> None:
        if self._fd >= 0:
            self._poll.unregister(self._fd)
        self._poll.register(fd, select.POLLIN)
        self._fd = fd


class NativeSlot:
    """Implements base.SlotHandle by a thread, which parks by waiting for a lock that ``wake`` releases."""

    __slots__ = ("_parked", "_thread", "run")

    def __init__(self, body: SlotBody[Owner], owner: Owner, run: Any) -> None:
        self.run = run
        self._parked = threading.Lock()
        self._parked.acquire()
        # A daemon, so that a task in a blocking call cannot keep the process alive after the shutdown timeout.
        self._thread = threading.Thread(target=body, args=(owner, self), name="greenworker-slot", daemon=True)
        self._thread.start()

    def park(self) -> bool:
        """Wait for ``wake``, in the slot's own thread."""
        return self._parked.acquire()

    def wake(self) -> None:
        self._parked.release()

    def throw(self, exc: BaseException, still_wanted: Callable[[], bool]) -> bool:
        """Not possible: nothing can be raised in a thread that is in a blocking call."""
        return False

    def frame(self) -> FrameType | None:
        return without_gc(sys._current_frames).get(self._thread.ident or 0)

    def renew_context(self) -> bool:
        """Not possible: Python code cannot replace a thread's context."""
        return False

    def clean(self) -> bool:
        """Does nothing. A ``threading.local`` keeps its values for the next job, as in any thread pool."""
        return True


class NativeRunner:
    """Implements base.SlotRunner."""

    def spawn(self, body: SlotBody[Owner], owner: Owner, run: Any) -> SlotHandle:
        return NativeSlot(body, owner, run)


class NativeCaller:
    """Implements base.HubCaller. There is no hub, so functions are called in the calling thread."""

    def call(self, function: Callable[[], object]) -> None:
        function()

    def close(self) -> None:
        """Nothing to do."""


class NativeLibrary:
    """See green/base.Library."""

    name = "native"
    green = False

    def make_waiter(self) -> LoopWaiter:
        return NativeWaiter()

    def make_runner(self) -> SlotRunner:
        return NativeRunner()

    def make_caller(self) -> HubCaller:
        return NativeCaller()

    def original(self, module: str, name: str) -> Any:
        return getattr(importlib.import_module(module), name)

    def current(self) -> Any:
        return None

    def hub(self) -> Any:
        return None

    def run_soon(self, function: Callable[[], object]) -> None:
        function()

    def let_greenlets_nest(self) -> None:
        """Nothing to do."""

    def share_with_threads(self, share: Callable[..., None]) -> Callable[[], AbstractContextManager[None]]:
        """Nothing to do: there is nothing else than threads."""
        return nullcontext

    def note_timeouts(self) -> None:
        """Nothing to do: threads have no such timeouts."""

    def install_context_inheritance(self) -> None:
        """Nothing to do. A thread begins with an empty context; a task that starts one has to pass its own on."""


LIBRARY = NativeLibrary()
