"""A bounded connection pool for network publishers, and tracking of whether the broker accepts messages.

Invariant: a connection is reused only if its last use succeeded. An interrupted call (by a time limit raised in a task,
for example) may have left half a message on the wire. The stores in Redis use such a pool too
(redis/connection_pool.py).
"""

from __future__ import annotations

import contextlib
import logging
import queue
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from greenworker.broker.publisher import Outgoing
from greenworker.broker.waiting import SharedTimer, Waiter
from greenworker.errors import PublishError

logger = logging.getLogger(__name__)

# Seconds after which an idle connection is discarded. Firewalls drop idle connections after a few minutes, and the
# first write to a dropped connection raises no error.
IDLE_LIMIT = 60.0
CLOSE_TIMEOUT = 1.0


class PooledConnection(Protocol):
    """A connection that can be pooled."""

    def drop(self) -> None:
        """Close the connection without waiting for the peer."""

    def is_lost(self) -> bool:
        """Return whether other code in this process has closed the socket (see HeartbeatWriter.is_lost)."""


class ConnectionPool[ConnectionT: PooledConnection]:
    """A bounded pool of connections. Any greenlet or thread may acquire one for its exclusive use."""

    def __init__(
        self,
        size: int,
        *,
        error: Callable[[str], Exception] = PublishError,
        error_prefix: str = "not published",
        setting: str = "[broker] publish_connections",
    ) -> None:
        """Create a pool of at most ``size`` connections.

        ``error`` is raised if no connection becomes free in time. Its message starts with ``error_prefix`` and names
        ``setting``, the setting for the pool size.
        """
        self._size = size
        self._error, self._error_prefix, self._setting = error, error_prefix, setting
        # One entry per unused permit: the connection and its last use (monotonic), or None if none is open.
        # They are taken from the right, where the open ones are.
        self._idle: deque[tuple[ConnectionT, float] | None] = deque([None] * size)
        # Unused permits are reserved for the first waiters. If they were handed over, a killed waiter could lose one.
        self._waiting: deque[Waiter] = deque()
        self._timer = SharedTimer()
        self._closed = False

    def acquire(self, deadline: float) -> ConnectionT | None:
        """Acquire a permit and return its connection, or None if the caller has to open one.

        Either way the caller must call ``release``. Raise ``error`` if no permit is free by the monotonic ``deadline``,
        which is extended while the event loop is blocked.
        """
        if self._closed:
            raise self._error(f"{self._error_prefix}: closed")
        try:
            entry = self._take(deadline)
        except queue.Empty:
            reason = f"all {self._size} connections are busy ({self._setting})"
            raise self._error(f"{self._error_prefix}: {reason}") from None
        while entry is not None:
            connection, used_at = entry
            try:
                if not connection.is_lost() and time.monotonic() - used_at <= IDLE_LIMIT:
                    return connection
                connection.drop()
            except BaseException:  # for example, the calling task's time limit
                self.release(connection, usable=False)
                raise
            try:
                entry = self._idle.pop()
            except IndexError:  # there is no other permit to swap this one for
                break
            self.release(None, usable=False)
        return None

    def release(self, connection: ConnectionT | None, *, usable: bool) -> None:
        """Release the permit, with its connection if there is one. ``usable`` says whether the last use succeeded."""
        is_kept = usable and not self._closed
        try:
            if connection is not None and not is_kept:
                connection.drop()
        finally:
            if connection is not None and is_kept:
                self._idle.append((connection, time.monotonic()))
            else:
                self._idle.appendleft(None)
            if self._waiting:
                self._wake_first()

    def close(self) -> None:
        """Close the idle connections. Those in use are closed when they are released. Idempotent."""
        if self._closed:
            return
        self._closed = True
        deadline = time.monotonic() + CLOSE_TIMEOUT
        for _ in range(self._size):
            try:
                entry = self._take(deadline)
            except queue.Empty:
                return
            if entry is not None:
                entry[0].drop()

    def _take(self, deadline: float) -> tuple[ConnectionT, float] | None:
        """Remove and return an entry of ``_idle``, after those who came earlier. Raise queue.Empty on timeout."""
        if len(self._idle) > len(self._waiting):
            try:
                return self._idle.pop()
            except IndexError:  # another thread was faster
                pass
        waiter = Waiter(deadline - time.monotonic())
        waiter.prepare()
        self._waiting.append(waiter)
        try:
            while True:
                self._wake_first()
                if not self._timer.wait(waiter):
                    raise queue.Empty
                with contextlib.suppress(IndexError):  # as above
                    return self._idle.pop()
                waiter.prepare()
        finally:
            self._waiting.remove(waiter)
            self._wake_first()

    def _wake_first(self) -> None:
        """Wake one waiter for each unused permit."""
        for place in range(len(self._idle)):
            try:
                waiter = self._waiting[place]  # an iterator would fail if another thread changed the queue
            except IndexError:
                return
            if not waiter.is_woken:
                waiter.wake()


class BlockedState:
    """Tracks whether the broker currently accepts messages, and logs each change.

    ``reason`` says why publishing is blocked, or is None.
    """

    def __init__(self) -> None:
        self.reason: str | None = None

    def block(self, reason: str) -> None:
        """Record that the broker does not accept messages."""
        if self.reason is None:
            logger.warning("The broker is not accepting messages (%s): publishing is blocked", reason)
        self.reason = reason

    def unblock(self) -> None:
        """Record that the broker has accepted a message."""
        if self.reason is not None:
            logger.warning("The broker accepts messages again")
        self.reason = None


def not_published(reason: str, messages: Sequence[Outgoing]) -> PublishError:
    """Return the error for ``messages`` that did not reach a queue."""
    error = PublishError(f"not published: {reason}")
    error.unpublished = messages
    return error


def not_confirmed(reason: str, messages: Sequence[Outgoing]) -> PublishError:
    """Return the error for ``messages`` that the broker may have received, or may still receive."""
    error = PublishError(f"not confirmed; it may still be delivered: {reason}")
    error.unpublished = messages
    return error
