"""The lock of a log handler that green threads and native threads share."""

from __future__ import annotations

from typing import Any

from greenworker.green.base import Backend

CHECK_INTERVAL = 0.001  # seconds between checks of whether the lock's owner waits for the hub

# Each native thread that waits for a forwarded call, and the thread of the hub that serves it. HubCalls fills this.
WAITS_FOR_HUB: dict[int, int] = {}


class LogLock:
    """A native, reentrant lock that the hub's thread goes past while its owner waits for the hub.

    A native thread can need the hub in the middle of a log call, because a formatter or a finalizer takes a green lock.
    If the hub waited for that thread, the worker would freeze. Green threads go past each other in the same way.
    """

    __slots__ = ("_lock", "_make_lock", "_owner", "_thread_ident")

    def __init__(self, backend: Backend) -> None:
        self._make_lock = backend.original("_thread", "RLock")
        self._thread_ident = backend.original("_thread", "get_ident")
        self._lock = self._make_lock()
        self._owner = 0  # the thread that has acquired it last

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        thread = self._thread_ident()
        if blocking and timeout < 0:
            wait = 0.0  # at first, or a task would wait again for each of its lines
            while not self._lock.acquire(timeout=wait):
                if WAITS_FOR_HUB.get(self._owner) == thread:
                    return True
                wait = CHECK_INTERVAL
        elif not self._lock.acquire(blocking, timeout):
            return False
        self._owner = thread
        return True

    def release(self, *_exc_info: Any) -> None:
        try:
            self._lock.release()
        except RuntimeError:  # this thread has gone past the lock
            pass

    __enter__ = acquire
    __exit__ = release

    def _at_fork_reinit(self) -> None:
        """Start afresh. logging calls this in a forked process."""
        self._lock = self._make_lock()
