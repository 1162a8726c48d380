"""Moves the CPU time of overlapping TLS handshakes out of gevent's event loop, so that they can use other cores.

OpenSSL releases the GIL while it checks a server's certificates, which is over a third of a short HTTPS call.

Rules:

* A thread never waits for the network. It makes one non-blocking call, and the greenlet does the waiting, so timeouts
  work as before.
* The descriptor stays open until that call has returned. Otherwise OpenSSL could write to another task's new socket.
"""

from __future__ import annotations

import errno
import functools
import ssl
import threading
from typing import Any

from greenworker.base.resources import cpu_count
from greenworker.green.base import Backend
from greenworker.green.libraries.threads import DriverThreads

MAX_THREADS = 8  # beyond these, the event loop makes the call itself
STEP_TIMEOUT = 2.0  # seconds that an interrupted task waits for its call, which takes milliseconds


def offload_handshakes(backend: Backend) -> None:
    """Patch gevent's ``SSLSocket``, unless there is only one core. Call once, in the hub's thread."""
    if cpu_count() < 2:
        return
    green_socket: Any = ssl.SSLSocket
    original = green_socket.do_handshake
    handshakes = Handshakes(DriverThreads(backend, threading.get_native_id()))

    @functools.wraps(original)
    def do_handshake(self: Any, *args: Any, **kwargs: Any) -> None:
        if args or kwargs or not handshakes.can_run(self):
            original(self, *args, **kwargs)
        else:
            handshakes.run(self)

    green_socket.do_handshake = do_handshake


class Handshakes:
    """The client handshakes of the hub's thread."""

    def __init__(self, threads: DriverThreads) -> None:
        self._threads = threads
        self._unfinished = 0
        self._in_threads = 0

    def can_run(self, sock: Any) -> bool:
        """Return whether this is a connected, blocking client socket, with the private names that ``run`` needs."""
        return (
            all(getattr(sock, name, None) is not None for name in ("_sslobj", "_wait", "_read_event", "_write_event"))
            and not sock.server_side
            and sock.gettimeout() != 0
            and self._threads.can_wait()
        )

    def run(self, sock: Any) -> None:
        """Do the handshake, and raise what gevent would."""
        step, has_waited = sock._sslobj.do_handshake, False
        self._unfinished += 1
        try:
            while True:
                try:
                    # The first step only sends the ClientHello, which is quicker than the trip to a thread.
                    if has_waited and self._unfinished > 1 and self._in_threads < MAX_THREADS:
                        self._in_thread(sock, step)
                    else:
                        step()
                except ssl.SSLWantReadError:
                    event = sock._read_event
                except ssl.SSLWantWriteError:
                    event = sock._write_event
                else:
                    return
                sock._wait(event, timeout_exc=TimeoutError("The handshake operation timed out"))
                self._check_open(sock)
                has_waited = True
        finally:
            self._unfinished -= 1

    def _in_thread(self, sock: Any, step: Any) -> None:
        with sock.makefile("rb", buffering=0):  # postpones a close by another greenlet
            call = self._threads.start(step)
            self._in_threads += 1
            try:
                call.wait()
            except BaseException:  # a time limit or a revoke, after which the task may close the socket
                call.running.acquire(timeout=STEP_TIMEOUT)
                raise
            finally:
                self._in_threads -= 1
        self._check_open(sock)
        call.result()

    @staticmethod
    def _check_open(sock: Any) -> None:
        if sock.fileno() < 0:
            raise OSError(errno.EBADF, "The socket was closed during the TLS handshake")
