"""Lets functions in native threads (``asyncio.to_thread``) use the locks and sockets of green threads.

Green primitives do not work across threads. Releasing a lock in another thread does not wake a greenlet that waits for
it (eventlet), a thread that waits for one may hang forever, and a socket belongs to a single hub (gevent). So native
threads forward such calls to the hub and wait for the result.
"""

from __future__ import annotations

import contextvars
import functools
import os
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, cast

from greenworker.green.base import Backend, SlotHandle
from greenworker.green.log_lock import WAITS_FOR_HUB
from greenworker.green.unpatching import patch_attribute

POLL_INTERVAL = 1.0  # seconds between checks that the hub is still serving calls


_FORWARDED: contextvars.ContextVar[_ForwardedCall | None] = contextvars.ContextVar("forwarded_call", default=None)


def in_calling_thread[Returned](function: Callable[..., Returned], *args: Any) -> Returned:
    """Call ``function`` in the native thread whose call this greenlet serves, or else here.

    This is for what belongs to the caller's thread, such as its Django connection.
    """
    call = _FORWARDED.get()
    if call is None or call.greenlet != threading.get_ident():
        return function(*args)
    callback = _ForwardedCall(partial(function, *args), threading.Lock())
    call.callback = callback
    call.done.release()
    callback.done.acquire()  # the thread waits for us, so this takes as long as its own call would
    return cast(Returned, callback.outcome())


def in_hub[Returned](function: Callable[[], Returned]) -> Returned:
    """Call ``function`` in the hub's thread, even from ``asyncio.to_thread``. A forked process calls it directly."""
    calls = HubCalls.of_executor.get(os.getpid())
    return function() if calls is None else calls.call(function)


class HubCalls:
    """Forwards calls from any thread to the hub. In pools without green threads, calls are made directly."""

    of_executor: ClassVar[dict[int, HubCalls]] = {}  # by process id, once ``asyncio.to_thread`` has been used

    def __init__(self, backend: Backend) -> None:
        """Must be called in the hub's thread."""
        self._thread_ident = backend.original("_thread", "get_ident")
        self._make_lock = backend.original("_thread", "allocate_lock")
        self._hub_thread = self._thread_ident()
        self._caller = backend.make_caller() if backend.green else None
        self._runner = backend.make_runner()
        self._closed = False

    def call[Returned](self, function: Callable[[], Returned]) -> Returned:
        """Call ``function`` in the hub and wait for it. Return its result, or raise its exception.

        It runs in a new greenlet, with the caller's contextvars.
        """
        if self._caller is None or self._thread_ident() == self._hub_thread:
            return function()
        call = _ForwardedCall(function, self._make_lock())
        self._check_open()
        self._caller.call(partial(self._runner.spawn, _ForwardedCall.serve, call, None))
        while True:
            self._wait_for(call)
            callback, call.callback = call.callback, None
            if callback is None:
                return cast(Returned, call.outcome())
            callback.run()
            self.call(callback.done.release)

    def _wait_for(self, call: _ForwardedCall) -> None:
        thread = self._thread_ident()
        WAITS_FOR_HUB[thread] = self._hub_thread
        try:
            while not call.done.acquire(timeout=POLL_INTERVAL):
                WAITS_FOR_HUB[thread] = self._hub_thread  # A finalizer's own call may have removed it.
                self._check_open()
        finally:
            WAITS_FOR_HUB.pop(thread, None)

    def proxy[Returned](self, get: Callable[[], Returned]) -> Returned:
        """Return the result of ``get()``. Native threads get a proxy whose methods are called in the hub."""
        if self._caller is None or self._thread_ident() == self._hub_thread:
            return get()
        return cast(Returned, _HubProxy(self.call(get), self.call))

    def close(self) -> None:
        """Make further calls from native threads raise RuntimeError. Idempotent."""
        self._closed = True
        if self._caller is not None:
            self._caller.close()

    def _check_open(self) -> None:
        if self._closed:
            raise RuntimeError("the worker has shut down: its App can no longer be used")

    def share(self, owner: Any, *names: str) -> None:
        """Patch the named functions or methods of ``owner`` so that they always run in the hub."""
        for name in names:
            patch_attribute(owner, name, self._forward_to_hub(getattr(owner, name)))

    def _forward_to_hub(self, original: Callable[..., Any]) -> Callable[..., Any]:
        thread_ident, hub_thread, call = self._thread_ident, self._hub_thread, self.call

        @functools.wraps(original)
        def forwarding(*args: Any, **kwargs: Any) -> Any:
            if thread_ident() == hub_thread:
                return original(*args, **kwargs)
            return call(partial(original, *args, **kwargs))

        return forwarding


class _ForwardedCall:
    """A call for another thread. Its caller's lock ``done`` is released once it has an outcome, or a ``callback``."""

    def __init__(self, function: Callable[[], Any], done: Any) -> None:
        self._function = function
        self._context = contextvars.copy_context()
        self.done = done
        self.done.acquire()
        self.greenlet: int | None = None  # the id of the one that serves it
        self.callback: _ForwardedCall | None = None
        self._result: Any = None
        self._error: BaseException | None = None

    def serve(self, _slot: SlotHandle) -> None:
        """Run the call in a greenlet of the hub, with the caller's contextvars."""
        self.greenlet = threading.get_ident()
        self._context.run(_FORWARDED.set, self)
        try:
            self._context.run(self.run)
        finally:
            self.greenlet = None
            del self._context  # it refers to this call
            self.done.release()

    def run(self) -> None:
        try:
            self._result = self._function()
        except BaseException as exc:  # re-raised in the caller's thread
            self._error = exc

    def outcome(self) -> Any:
        if self._error is not None:
            raise self._error
        return self._result


class _HubProxy:
    """A proxy for ``target``, for use in native threads."""

    def __init__(self, target: Any, call: Callable[[Callable[[], Any]], Any]) -> None:
        self._target = target
        self._call = call

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        return (lambda *args, **kwargs: self._call(partial(found, *args, **kwargs))) if callable(found) else found
