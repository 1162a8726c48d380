"""Lets a native thread write heartbeats to a connection while a task blocks the thread that owns it.

Invariant: a heartbeat is never interleaved with other data. Every other write happens inside ``with writer``, or takes
the writer's ``lock`` and calls ``finish`` first. If a heartbeat was only partly written, the remainder goes out before
anything else.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import ssl
import sys
import weakref
from typing import Any

if sys.platform != "win32":
    import posix

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class HeartbeatWriter:
    """Writes heartbeats to one non-blocking socket. Call ``attach`` after connecting and ``detach`` before closing.

    The lock is a native RLock, which treats all greenlets of a thread as the same owner, so a greenlet never waits here
    for another one. The connection needs its own lock to serialize writes between greenlets.
    """

    def __init__(self) -> None:
        self.lock = _thread.RLock()
        self.tail = b""  # the remainder of a partly written heartbeat
        self._socket: Any = None
        self._identity: tuple[int, int] | None = None  # detects reuse of the socket's file descriptor
        self._finalizer: weakref.finalize[..., HeartbeatWriter] | None = None

    def attach(self, sock: Any) -> None:
        """Send heartbeats to ``sock`` from now on."""
        with self.lock:
            self._socket, self.tail = sock, b""
            self._identity = socket_identity(sock)
            # Not ``__del__``: in a reference cycle, the socket's own finalizer may run first and close the descriptor.
            self._finalizer = weakref.finalize(self, _forget_if_lost, sock, self._identity)
            if getattr(sock, "_sslobj", None) is not None:
                sock._sslobj = LockedTls(sock._sslobj, self.lock)

    def detach(self) -> None:
        """Stop sending heartbeats. Idempotent.

        Call this before closing the socket, because its file descriptor may be reused immediately.
        """
        with self.lock:
            self._socket, self.tail = None, b""
            if self._finalizer is not None:
                self._finalizer.detach()

    def is_lost(self) -> bool:
        """Return whether other code has closed the socket, as a process does with all its files when it daemonizes.

        The file descriptor may have been reused since, so the socket is then forgotten without being used or closed.
        """
        sock = self._socket
        if sock is None or not _forget_if_lost(sock, self._identity):
            return False
        self.detach()
        return True

    def __enter__(self) -> None:
        self.lock.acquire()
        self.finish()

    def __exit__(self, *exc_info: object) -> None:
        self.lock.release()

    def finish(self) -> None:
        """Write the ``tail``, if any. The caller must hold the lock."""
        if self.tail:
            tail, self.tail = self.tail, b""
            self._socket.sendall(tail)

    def send(self, heartbeat: bytes) -> None:
        """Write ``heartbeat`` without blocking. Called from a native thread while the owning thread is busy.

        Do nothing if that thread is in the middle of a write. Connection errors are not raised here; the owner gets
        them on its next use of the connection.
        """
        if not self.lock.acquire(blocking=False):
            return
        try:
            if self._socket is not None:
                left = self.tail or heartbeat
                self.tail = left  # TLS requires a retry with the same bytes
                self.tail = left[self._write(left) :]
        except OSError:
            self._socket, self.tail = None, b""
        finally:
            self.lock.release()

    def _write(self, data: bytes) -> int:
        tls = getattr(self._socket, "_sslobj", None)
        try:
            # Not os.write, which eventlet patches.
            return int(posix.write(self._socket.fileno(), data) if tls is None else tls.write(data))
        except _WOULD_BLOCK:
            return 0


def _forget_if_lost(sock: Any, identity: tuple[int, int] | None) -> bool:
    """Return whether the descriptor is no longer that of ``sock``. If so, keep Python from closing it."""
    if socket_identity(sock) == identity:
        return False
    with contextlib.suppress(OSError):
        sock.detach()
    return True


def socket_identity(sock: Any) -> tuple[int, int] | None:
    """Return an identity that distinguishes ``sock`` from a later user of its descriptor, or None if that is closed."""
    if sys.platform == "win32":  # its sockets are not descriptors, and its processes do not daemonize
        return None
    try:
        status = os.fstat(sock.fileno())
    except (OSError, ValueError):  # closed
        return None
    return status.st_dev, status.st_ino


class LockedTls:
    """Wraps a TLS socket's internal ssl object in a lock, because two threads must not call OpenSSL on it at once."""

    def __init__(self, tls: Any, lock: Any) -> None:
        self._tls = tls
        self._lock = lock

    def read(self, *args: Any) -> Any:
        with self._lock:
            return self._tls.read(*args)

    def write(self, data: Any) -> Any:
        with self._lock:
            return self._tls.write(data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tls, name)
