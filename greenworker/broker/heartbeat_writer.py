"""Lets a native thread send signs of life (heartbeats) over a connection while a task blocks the connection's thread.

The rule this file keeps: a sign of life never gets into the middle of other data. Everybody who writes on the
connection does so inside ``with lifeline``, or takes its ``lock`` and calls ``finish``. If only a part of a sign could
be written, its rest is written before anything else.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import posix
import ssl
from typing import Any

_FULL = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Lifeline:
    """Belongs to one connection, whose socket does not block: ``attach`` it when connected, ``detach`` before closing.

    The lock is a native RLock, for which all greenlets of a thread are the same holder: no greenlet ever waits here for
    another one. To keep the writes of its greenlets apart, the connection needs a lock of its own.
    """

    def __init__(self) -> None:
        self.lock = _thread.RLock()
        self.tail = b""  # the rest of a sign of which a part was written
        self._socket: Any = None
        self._identity: tuple[int, int] | None = None  # of the socket, whatever file has its number

    def attach(self, sock: Any) -> None:
        """Send signs of life to ``sock`` from now on."""
        with self.lock:
            self._socket, self.tail = sock, b""
            self._identity = identity_of(sock)
            if getattr(sock, "_sslobj", None) is not None:
                sock._sslobj = LockedTls(sock._sslobj, self.lock)

    def detach(self) -> None:
        """Send no more signs. Call this before the socket is closed: another file may get its number at once.

        Harmless twice.
        """
        with self.lock:
            self._socket, self.tail = None, b""

    def is_lost(self) -> bool:
        """Whether the socket was closed behind our back, as a process does with all open files to become a daemon.

        Another file may have its number by now. So the socket is forgotten then, and neither used nor closed.
        """
        sock = self._socket
        if sock is None or identity_of(sock) == self._identity:
            return False
        self.detach()
        with contextlib.suppress(OSError):
            sock.detach()
        return True

    def __del__(self) -> None:
        self.is_lost()  # else Python would close the file that has the socket's number now

    def __enter__(self) -> None:
        self.lock.acquire()
        self.finish()

    def __exit__(self, *exc_info: object) -> None:
        self.lock.release()

    def finish(self) -> None:
        """Write the ``tail``, if there is one. The caller has the lock."""
        if self.tail:
            tail, self.tail = self.tail, b""
            self._socket.sendall(tail)

    def send(self, sign: bytes) -> None:
        """Write ``sign`` without waiting. For a native thread, while the connection's own thread is busy.

        Does nothing if that thread is in the middle of a write. Errors of the connection are not raised here: its owner
        meets them at the next use.
        """
        if not self.lock.acquire(blocking=False):
            return
        try:
            if self._socket is not None:
                left = self.tail or sign
                self.tail = left  # TLS wants the same bytes again
                self.tail = left[self._write(left) :]
        except OSError:
            self._socket, self.tail = None, b""
        finally:
            self.lock.release()

    def _write(self, data: bytes) -> int:
        tls = getattr(self._socket, "_sslobj", None)
        try:
            # Not os.write, which is green where eventlet has patched it.
            return int(posix.write(self._socket.fileno(), data) if tls is None else tls.write(data))
        except _FULL:
            return 0


def identity_of(sock: Any) -> tuple[int, int] | None:
    """Tells a socket from whatever has its number after it was closed; None if nothing has."""
    try:
        status = os.fstat(sock.fileno())
    except (OSError, ValueError):  # closed
        return None
    return status.st_dev, status.st_ino


class LockedTls:
    """The ssl module's object inside a TLS socket, with a lock: OpenSSL must not be called by two threads at once."""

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
