"""The interface of a concurrency backend: whatever the patched standard library does not cover.

In a monkey-patched process ``threading``, ``time.sleep``, ``queue`` and ``socket`` are cooperative, so the same code
runs on gevent, eventlet and native threads. A Backend adds the parts that differ between the three:

* LoopWaiter waits until a socket is readable or another greenlet or thread calls ``notify``.
* SlotRunner spawns the greenlets that tasks run in. A SlotHandle parks, wakes and interrupts one of them.
* HubCaller lets native threads schedule calls in the hub, the backend's event loop.
* ``original`` returns unpatched functions.

``green/backends.py`` selects the Backend for a pool.
"""

from __future__ import annotations

import importlib
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import FrameType
from typing import Any, Protocol


class LoopWaiter(Protocol):
    """The blocking wait of one loop. Except for ``notify``, only that loop's greenlet or thread may use it."""

    def wait(self, fd: int, timeout: float) -> bool:
        """Wait until ``fd`` is readable, ``notify`` is called, or ``timeout`` seconds have passed.

        Return True if ``fd`` is readable or has an error, which the next read will report. If ``notify`` was called
        since the last ``wait``, only yield to other greenlets instead of sleeping. No other code may wait on ``fd`` or
        close it in the meantime.
        """

    def wait_for_reply(self, fd: int, timeout: float) -> bool:
        """Like ``wait``, but leave notifications for the next ``wait``. Return False only after ``timeout``."""
        deadline = time.monotonic() + timeout
        while not self.wait(fd, max(0.0, deadline - time.monotonic())):
            if time.monotonic() >= deadline:
                return False
        self.notify()  # those waits may have consumed one
        return True

    def yield_now(self) -> None:
        """Yield to the greenlets that are ready to run.

        This consumes pending notifications: they do not interrupt the next ``wait``, so the caller must check for work
        afterwards.
        """

    def notify(self) -> None:
        """Interrupt the current ``wait``, or the next one. Never blocks; safe from any greenlet or native thread."""

    def close(self) -> None:
        """Close the waiter's file descriptors and watchers. Idempotent."""


class SlotHandle(Protocol):
    """A slot: one greenlet (or thread) that runs jobs one at a time.

    ``run`` is its current job, set by the pool.
    """

    run: Any

    def park(self) -> bool:
        """Wait for ``wake``. Call from inside the slot.

        May return True spuriously, and raises whatever other code throws into the greenlet. Return False if the
        greenlet was killed, in which case the slot must exit.
        """

    def wake(self) -> None:
        """Schedule the parked slot to resume. Any greenlet of the same hub may call this, once per ``park``."""

    def throw(self, exc: BaseException, still_wanted: Callable[[], bool]) -> bool:
        """Schedule ``exc`` to be raised in the slot, wherever it is waiting, provided ``still_wanted()`` is True then.

        Never blocks. Return False and do nothing if the backend does not support this.
        """

    def frame(self) -> FrameType | None:
        """Return the slot's innermost frame, or None if its greenlet is currently running or has finished."""

    def reset_context(self) -> bool:
        """Give the slot an empty ``contextvars.Context`` for its next job. Call from inside the slot.

        Return False if the backend does not support this. The caller must then use ``Context.run``, whose frame costs
        0.4 KB per sleeping greenlet.
        """

    def clean(self) -> bool:
        """Cancel any gevent or eventlet timeouts that the last job left running. Call from the slot, between jobs.

        Return False if state from the last job would still leak into the next: ``threading.local`` cannot be cleared.
        Return True if the backend cannot detect this.
        """


type SlotBody[Owner] = Callable[[Owner, SlotHandle], None]


class SlotRunner(Protocol):
    """Spawns slots."""

    def spawn[Owner](self, body: SlotBody[Owner], owner: Owner, run: Any) -> SlotHandle:
        """Schedule a new slot that calls ``body(owner, handle)`` and exits when it returns. ``run`` is its first job.

        ``body`` should be a plain function: a bound method costs 0.2 KB per greenlet.
        """

    def call_when_idle(self, function: Callable[[], None]) -> None:
        """Call ``function`` in the hub, once, when it has nothing else to run. Only one may be pending."""


class HubCaller(Protocol):
    """Lets native threads schedule calls in the hub."""

    def call(self, function: Callable[[], object]) -> None:
        """Schedule ``function``, which must not block, in the hub. Safe to call from any native thread."""

    def close(self) -> None:
        """Close the caller's file descriptors. Idempotent."""


class Backend:
    """A concurrency backend: gevent, eventlet or native threads. The default methods suit native threads."""

    name: str  # "gevent", "eventlet" or "native"
    green: bool
    timeout_error: type[BaseException] | None = None  # what Celery's pool of this name raises at a hard limit
    make_waiter: Callable[[], LoopWaiter]  # for the calling loop
    make_runner: Callable[[], SlotRunner]  # its slots run in the calling thread's hub
    make_caller: Callable[[], HubCaller]  # for the calling thread's hub, which only green backends have

    def original(self, module: str, name: str) -> Any:
        """Return the unpatched ``module.name``."""
        return getattr(importlib.import_module(module), name)

    def hub(self) -> Any:
        """Return the greenlet of the calling thread's hub, or None with native threads."""

    def run_soon(self, function: Callable[[], object]) -> None:
        """Schedule ``function``, which must not block, in this thread's hub. With native threads, call it at once."""
        function()

    def after_each_poll(self, function: Callable[[], None]) -> Callable[[], None] | None:
        """Have this thread's hub call ``function`` whenever it has polled its sockets, before it acts on them.

        Return a function that ends this, or None if the hub cannot do it.
        """
        return None

    def allow_nested_greenlets(self) -> None:
        """Make a nested greenlet return to its parent even after it has waited in the hub.

        SQLAlchemy's asyncio support runs its synchronous code in such greenlets. Only eventlet needs a patch for this.
        """

    def share_with_threads(self, share: Callable[..., None]) -> Callable[[], AbstractContextManager[None]]:
        """Pass each function that is unsafe in native threads to ``share`` (see HubCalls). Call once per process.

        Return a context manager that each native thread must enter while it works.
        """
        return nullcontext

    def track_timeouts(self) -> None:
        """Start recording each timeout on the greenlet that starts it, for ``SlotHandle.clean``.

        Call once per process. Does nothing with native threads.
        """

    def install_context_inheritance(self) -> None:
        """Make every new greenlet start with ``context_for_thread``.

        Neither gevent nor eventlet does this by default. It puts the task's id on log lines from greenlets that the
        task spawns. Call once per process. Does nothing with native threads.
        """
