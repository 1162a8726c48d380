"""The interface to a green-thread library, for what the patched standard library does not offer.

In a patched process ``threading``, ``time.sleep``, ``queue`` and ``socket`` are green, so that the same code serves
gevent, eventlet and plain threads. A Library adds what each of them does in its own way:

* LoopWaiter waits until a socket is readable or another greenlet or thread calls ``ring``, whichever comes first.
* SlotRunner starts the greenlets that tasks run in. A SlotHandle parks, wakes and interrupts one of them.
* HubCaller lets native threads call functions in the hub, the library's event loop.
* ``original`` returns functions as they were before patching.

``green/backends.py`` picks the Library for a pool.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from types import FrameType
from typing import Any, Protocol, TypeVar


class LoopWaiter(Protocol):
    """Waits for one loop. Used by the greenlet (or thread) of that loop alone, except for ``ring``."""

    def wait(self, fd: int, timeout: float) -> bool:
        """Wait until ``fd`` is readable, ``ring`` was called, or ``timeout`` seconds are over.

        Returns True if ``fd`` is readable or has failed, which the next read will show. If ``ring`` was called since
        the last ``wait``, this one does not sleep: it only lets other greenlets run. Nobody else may wait for ``fd`` or
        close it meanwhile.
        """

    def give_way(self) -> None:
        """Let other greenlets run what they can at once. The caller then has to look for all that it is rung for: rings
        that came meanwhile do not end its next ``wait``.
        """

    def ring(self) -> None:
        """End the current ``wait``, or the next one. Any greenlet or native thread may call this; it never blocks."""

    def close(self) -> None:
        """Close the waiter's descriptors and watchers. Harmless twice."""


class SlotHandle(Protocol):
    """A slot: one greenlet (or thread) that runs jobs one after the other.

    ``run`` is the job that it has now. The pool writes it.
    """

    run: Any

    def park(self) -> bool:
        """Called inside the slot: wait for ``wake``.

        It may return True without a ``wake``, and may raise what other code throws into the greenlet. Returns False if
        the greenlet was killed: the slot must end then.
        """

    def wake(self) -> None:
        """Let the parked slot go on, soon. Any greenlet of the same hub may call it, once for each ``park``."""

    def throw(self, exc: BaseException, still_wanted: Callable[[], bool]) -> bool:
        """Raise ``exc`` in the slot, soon, wherever it waits, if ``still_wanted()`` returns True at that moment.

        Never waits. Returns False, and does nothing, if the library cannot do this.
        """

    def frame(self) -> FrameType | None:
        """The innermost frame of the slot; None for a greenlet that runs at this very moment, or has ended."""

    def renew_context(self) -> bool:
        """Called inside the slot: give it an empty ``contextvars.Context`` for the next job.

        Returns False if the library cannot do this. The caller then has to use ``Context.run``, whose frame costs 0.4
        KB for each sleeping greenlet.
        """

    def clean(self) -> bool:
        """Called inside the slot, between two jobs: cancel timeouts of the library that the last job left running.

        Returns False if the next job would still find something of the last one on the greenlet: ``threading.local``
        cannot be emptied. Returns True if the library cannot tell.
        """


Owner = TypeVar("Owner")
SlotBody = Callable[[Owner, SlotHandle], None]


class SlotRunner(Protocol):
    """Starts slots."""

    def spawn(self, body: SlotBody[Owner], owner: Owner, run: Any) -> SlotHandle:
        """Start a slot, soon, which calls ``body(owner, handle)`` and ends when that returns. ``run`` is its first job.

        ``body`` should be a plain function: a bound method costs 0.2 KB for each greenlet.
        """


class HubCaller(Protocol):
    """Calls functions in the hub, for native threads."""

    def call(self, function: Callable[[], object]) -> None:
        """Have ``function``, which must not block, called soon in the hub. Any native thread may call this."""

    def close(self) -> None:
        """Close the caller's descriptors. Harmless twice."""


class Library(Protocol):
    """What gevent, eventlet or plain threads provide."""

    name: str  # "gevent", "eventlet" or "native"
    green: bool

    def make_waiter(self) -> LoopWaiter:
        """A waiter for the loop that calls this."""

    def make_runner(self) -> SlotRunner:
        """A runner whose slots live in the calling thread's hub."""

    def make_caller(self) -> HubCaller:
        """A caller into the calling thread's hub."""

    def original(self, module: str, name: str) -> Any:
        """``module.name`` as it was before patching."""

    def current(self) -> Any:
        """The calling greenlet; None for plain threads. While it waits, its ``gr_frame`` is its innermost frame."""

    def hub(self) -> Any:
        """The greenlet in which the calling thread's hub runs; None for plain threads."""

    def run_soon(self, function: Callable[[], object]) -> None:
        """Have the calling thread's hub call ``function``, which must not block. Plain threads call it at once."""

    def let_greenlets_nest(self) -> None:
        """From now on, a greenlet that another one waits for returns to that, even if it has waited in the hub.

        SQLAlchemy runs its synchronous code in such greenlets where it is used with asyncio.
        """

    def share_with_threads(self, share: Callable[..., None]) -> Callable[[], AbstractContextManager[None]]:
        """Hand to ``share`` (see HubCalls) what native threads cannot call by themselves. Call it once in a process.

        Returns a context manager, in which each native thread has to do its work.
        """

    def note_timeouts(self) -> None:
        """From now on, record each timeout of the library on the greenlet that starts it, for ``SlotHandle.clean``.

        Call it once in a process. Does nothing for plain threads.
        """

    def install_context_inheritance(self) -> None:
        """From now on, have each greenlet start with a copy of the ``contextvars`` of the one that spawns it.

        Neither library does so by itself. It is needed so that log lines of greenlets that a task spawns have the
        task's id. Call it once in a process. Does nothing for plain threads.
        """
