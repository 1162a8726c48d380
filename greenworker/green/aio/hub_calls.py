"""Lets functions that run in native threads (``asyncio.to_thread``) share with green threads what these have.

Green locks and sockets do not work across threads: releasing a lock in another thread does not wake a greenlet that
waits for it (eventlet), a thread that waits for one may wait for ever, and a socket belongs to one hub (gevent). So
native threads have such calls made in the hub, and wait for them.
"""

from __future__ import annotations

import contextvars
import functools
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar, cast

from greenworker.green.base import Library, SlotHandle

LOOK_INTERVAL = 1.0  # seconds between two checks that the hub still serves calls

Returned = TypeVar("Returned")


class HubCalls:
    """Any greenlet or thread may use it. In pools without green threads, each thread simply makes its own calls."""

    def __init__(self, library: Library) -> None:
        """Must be called in the hub's thread."""
        self._green = library.green
        self._thread_ident = library.original("_thread", "get_ident")
        self._make_lock = library.original("_thread", "allocate_lock")
        self._home = self._thread_ident()
        self._caller = library.make_caller()
        self._runner = library.make_runner()
        self._closed = False

    def call(self, function: Callable[[], Returned]) -> Returned:
        """Call ``function`` in the hub, and wait for it; returns what it returns, and raises what it raises.

        It runs in a greenlet of its own, with the caller's contextvars.
        """
        if self._is_at_home():
            return function()
        call = _Call(partial(contextvars.copy_context().run, function), self._make_lock())
        self._look()
        self._caller.call(partial(self._runner.spawn, _Call.make, call, None))
        while not call.made.acquire(timeout=LOOK_INTERVAL):
            self._look()
        if call.error is not None:
            raise call.error
        return cast(Returned, call.result)

    def reach(self, get: Callable[[], Returned]) -> Returned:
        """The object that ``get`` returns. Native threads get a stand-in, whose methods are called in the hub."""
        return get() if self._is_at_home() else cast(Returned, _InHub(self.call(get), self.call))

    def close(self) -> None:
        """From now on calls from native threads raise RuntimeError. Harmless twice."""
        self._closed = True
        self._caller.close()

    def _look(self) -> None:
        if self._closed:
            raise RuntimeError("the worker has ended: nothing can be called of its App any more")

    def _is_at_home(self) -> bool:
        return not self._green or self._thread_ident() == self._home

    def share(self, owner: Any, *names: str) -> None:
        """From now on, have calls of these functions or methods of ``owner`` made in the hub."""
        for name in names:
            setattr(owner, name, self._made_in_hub(getattr(owner, name)))

    def _made_in_hub(self, original: Callable[..., Any]) -> Callable[..., Any]:
        thread_ident, home, call = self._thread_ident, self._home, self.call

        @functools.wraps(original)
        def made_in_hub(*args: Any, **kwargs: Any) -> Any:
            if thread_ident() == home:
                return original(*args, **kwargs)
            return call(partial(original, *args, **kwargs))

        return made_in_hub


class _Call:
    """``made`` is a native lock that is released when ``result`` or ``error`` is set."""

    def __init__(self, function: Callable[[], Any], made: Any) -> None:
        self._function = function
        self.made = made
        self.made.acquire()
        self.result: Any = None
        self.error: BaseException | None = None

    def make(self, _slot: SlotHandle) -> None:
        """Make the call. Runs in a greenlet of the hub."""
        try:
            self.result = self._function()
        except BaseException as exc:  # raised again in the caller's thread
            self.error = exc
        finally:
            self.made.release()


class _InHub:
    """A stand-in for ``target``, for native threads."""

    def __init__(self, target: Any, call: Callable[[Callable[[], Any]], Any]) -> None:
        self._target = target
        self._call = call

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        return (lambda *args, **kwargs: self._call(partial(found, *args, **kwargs))) if callable(found) else found
