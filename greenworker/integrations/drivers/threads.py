"""Runs a driver's blocking calls in native threads, while the calling greenlet waits in the hub.

Rules:

* Every call gets a thread at once. With a fixed number, the waiters for a database lock could take them all and keep
  its holder from committing. A connection makes one call at a time, so there are no more threads than connections.
* An interrupted call has left its connection by the time that the exception reaches the task.
* A soft time limit waits for the call, as in prefork. Cancelling would abort the transaction of a task that goes on.
"""

from __future__ import annotations

import _socket
import contextvars
import logging
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial, wraps
from typing import Any, Protocol

from greenlet import getcurrent

from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.aio.hub_calls import HubCalls
from greenworker.green.base import Backend, HubCaller
from greenworker.green.hub_process import HUB_PROCESS
from greenworker.integrations.drivers.transactions import TransactionOwner

logger = logging.getLogger(__name__)

IDLE_TIMEOUT = 60.0  # seconds after which an unused thread exits
CANCEL_TIMEOUT = 2.0  # seconds for each step of ending an interrupted call


class DriverThreads:
    """The threads of one driver."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.is_enabled = backend.green  # if cleared, the driver blocks as it would without its integration
        self.is_held_back: Callable[[], bool] = lambda: False  # whether it blocks for want of --thread-safe
        self._start_thread = backend.original("_thread", "start_new_thread")
        self._native_queue = backend.original("_queue", "SimpleQueue")
        self._empty = backend.original("_queue", "Empty")
        self.native_lock = backend.original("_thread", "allocate_lock")
        self._idle: list[Any] = []  # the inbox of each idle thread; whoever removes one decides what the thread does
        os.register_at_fork(after_in_child=self._forget_threads)

    def block_as_in_celery(self, blocks: Callable[[], bool] = lambda: True) -> None:
        """Let the driver block if the project turns out to have named its pool. Call this if it blocks there in Celery.

        ``blocks`` returns False if the project has made the driver yield by itself.
        """

        def disable() -> None:
            self.is_enabled = False
            self.is_held_back = blocks

        AS_IN_CELERY.when_set(disable)

    def _forget_threads(self) -> None:
        if os.getpid() == HUB_PROCESS.pid:
            self._idle.clear()
            vars(self).pop("hub_calls", None)
            vars(self).pop("_caller", None)

    @cached_property
    def hub_calls(self) -> HubCalls:
        return HubCalls(self.backend)

    @cached_property
    def _caller(self) -> HubCaller:
        return self.backend.make_caller()

    def can_wait(self) -> bool:
        """Return whether the caller can wait in the hub. Not in other threads, forked processes or the hub itself."""
        is_in_hub_thread = threading.get_native_id() == HUB_PROCESS.pid
        return self.is_enabled and is_in_hub_thread and getcurrent() is not self.backend.hub()

    def start(self, function: Callable[[], Any]) -> ThreadCall:
        """Start ``function`` in a thread, with the caller's contextvars."""
        call = ThreadCall(partial(contextvars.copy_context().run, function), self.native_lock())
        try:
            inbox = self._idle.pop()
        except IndexError:
            inbox = self._native_queue()
            self._start_thread(self._serve, (inbox, self._caller))
        inbox.put(call)
        return call

    def connect(self, function: Callable[[], object], close: Callable[[], object]) -> None:
        """Call ``function``, which opens a connection. If the caller is interrupted, ``close`` follows it."""
        if not self.can_wait():
            function()
            return
        first = self.native_lock()  # taken by the thread once it has connected, or by the caller once it has left

        def close_if_second() -> None:
            if not first.acquire(blocking=False):
                close()

        def open_connection() -> None:
            function()
            close_if_second()

        call = self.start(open_connection)
        try:
            call.wait()
        except BaseException:  # its traceback would keep the connection open until a garbage collection
            close_if_second()
            raise
        call.result()

    def _serve(self, inbox: Any, caller: HubCaller) -> None:
        while True:
            try:
                wake = inbox.get(timeout=IDLE_TIMEOUT).run()
            except self._empty:
                with suppress(ValueError):  # a call is on its way
                    self._idle.remove(inbox)
                    return
            else:
                self._idle.append(inbox)
                caller.call(wake)


class DriverCall(Protocol):
    """A call of the driver that is in progress."""

    def is_running(self) -> bool: ...

    def wait(self, timeout: float = ...) -> bool: ...

    def join(self, timeout: float) -> None: ...

    def result(self) -> Any: ...


class ThreadCall:
    """A call in a thread. The native lock ``running`` is held until it has ended."""

    def __init__(self, function: Callable[[], Any], running: Any) -> None:
        self._function = function
        self._result: Any = None
        self._errors: list[BaseException] = []
        self._done = threading.Lock()  # green
        self._done.acquire()
        self.running = running
        running.acquire()

    def run(self) -> Callable[[], None]:
        """Make the call. Return the function with which the hub wakes the caller."""
        try:
            self._result = self._function()
        except BaseException as exc:  # raised again in the caller
            self._errors.append(exc)
        self.running.release()
        return self._done.release

    def is_running(self) -> bool:
        return bool(self.running.locked())

    def join(self, timeout: float) -> None:
        """Wait for the end without entering the hub, so that nothing can interrupt it."""
        self.running.acquire(timeout=timeout)

    def wait(self, timeout: float = float("inf")) -> bool:
        """Return whether the call has ended within ``timeout``. By default, the driver's own timeouts apply."""
        while self.running.locked():
            if not self._done.acquire(timeout=min(timeout, IDLE_TIMEOUT)) and timeout <= IDLE_TIMEOUT:
                return False
        return True

    def result(self) -> Any:
        """Return what the call has returned, or raise what it has raised."""
        if self._errors:
            raise self._errors.pop()
        return self._result


class Session:
    """Makes the calls of one connection, one at a time. Any greenlet may use it."""

    def __init__(self, threads: DriverThreads, cancel: Callable[[Any], object], error: type[Exception]) -> None:
        """``cancel(connection)`` asks the server to end the current query. It is called in a thread."""
        self.threads = threads
        self._cancel = cancel
        self._lock = threading.RLock()
        self.owner = TransactionOwner(threads.can_wait, error)

    def in_transaction(self, connection: Any) -> bool:
        raise NotImplementedError

    def fileno(self, connection: Any) -> int:
        """Return the descriptor of the connection's socket. A query may be running."""
        descriptor: int = connection.fileno()
        return descriptor

    def call(self, connection: Any, function: Callable[[], Any], *, blocks: bool = True) -> Any:
        """Return ``function()``. Unless it ``blocks``, it needs no thread, and only waits for the call before it."""
        if not self.threads.can_wait():
            return self._call_directly(function)
        self.owner.enter()
        with self._lock:
            try:
                return self._call_blocking(connection, function) if blocks else function()
            finally:
                self.owner.leave(self.in_transaction(connection))

    def _call_directly(self, function: Callable[[], Any]) -> Any:
        return function()

    def _call_blocking(self, connection: Any, function: Callable[[], Any]) -> Any:
        return self._finish(connection, self.threads.start(function))

    def _finish(self, connection: Any, call: DriverCall) -> Any:
        try:
            try:
                call.wait()
            except Exception:  # a soft time limit
                call.wait()
                call.result()  # an error goes first, because it has aborted the transaction
                raise
        except BaseException:  # also a hard time limit, a revoke or a shutdown
            if call.is_running():
                self._stop(connection, call)
            raise
        return call.result()

    def _stop(self, connection: Any, call: DriverCall) -> None:
        """Cancel the query. If that fails, break the connection, which makes the driver return."""
        stopped = False
        try:
            # Wait for the request too: if it arrived late, it would cancel the connection's next query.
            request = self.threads.start(partial(self._cancel, connection))
            stopped = request.wait(CANCEL_TIMEOUT) and call.wait(CANCEL_TIMEOUT)
        finally:
            if not stopped:
                with suppress(Exception):  # the driver has just closed it
                    duplicate = _socket.socket(fileno=os.dup(self.fileno(connection)))
                    duplicate.shutdown(_socket.SHUT_RDWR)
                    duplicate.close()
                call.join(CANCEL_TIMEOUT)
                logger.warning(
                    "Closed a database connection whose query could not be cancelled, and may still run. "
                    "If your tasks keep that connection and do not reconnect, restart the worker"
                )


def in_session(method: Any, connection_of: Callable[[Any], Any] = lambda self: self, *, blocks: bool = True) -> Any:
    """Wrap ``method`` so that the Session of its object's connection calls it."""

    @wraps(method)
    def calling(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        connection = connection_of(self)
        session = getattr(connection, "greenworker_session", None)
        if session is None:  # it is still connecting, or the cursor is closed
            return method(self, *args, **kwargs)
        return session.call(connection, partial(method, self, *args, **kwargs), blocks=blocks)

    return calling
