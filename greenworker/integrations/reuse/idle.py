"""The idle HTTP connections of this process, and the rules that hold for every client library.

Rules:

* A connection is here only between two calls, and whoever removes it from ``_entries`` has it alone.
* It is offered only after an exchange that is known to be clean, and only for MAX_AGE, because its name may have moved.
* No request is repeated. So a connection is offered only for IDLE_TIMEOUT, before servers begin to close it.
* The containers need no lock, because each step is one operation in C. A time limit may raise between any two.
"""

from __future__ import annotations

import os
import re
import resource
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from greenworker.base.current import current_run
from greenworker.base.threads import LoopThread
from greenworker.green.backends import is_patched

# Seconds. gunicorn closes an idle connection after 2, and uvicorn after 5. Some servers are tuned down to 1, and with
# a full second here, one call in forty to such a server failed.
IDLE_TIMEOUT = 0.75
MAX_AGE = 30.0  # seconds
SWEEP_INTERVAL = 0.25  # seconds
MAX_IDLE = 500  # about what one core releases within IDLE_TIMEOUT
FILES_PER_IDLE = 16  # of the limit on open files: a low one must be left to the running calls
# These schemes log the connection in, so that its later requests need no credentials.
CONNECTION_LOGIN = re.compile(r"\s*(NTLM|Negotiate|Kerberos|CredSSP)\b", re.IGNORECASE)


@dataclass(eq=False, slots=True)
class Entry:
    """An idle connection. ``dispose`` gets it if no call has taken it by the ``deadline``."""

    key: Hashable
    connection: Any
    dispose: Callable[[Any], object]
    deadline: float


class IdleConnections:
    """Connections by a key that has everything which decides where they lead, and whom they trust."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)  # two processes would read each other's responses

    def _reset(self) -> None:
        self._entries: OrderedDict[Entry, bool] = OrderedDict()  # the oldest first
        self._by_key: dict[Hashable, list[Entry]] = {}  # only an index: an entry that it lacks just expires
        self._sweeper = LoopThread("idle-connections", self._sweep)

    def take(self, key: Hashable) -> Any:
        """Return the oldest connection that has not expired, or None. Its server may have closed it.

        Taking the newest would let the others expire between two bursts, and one call in nine then had to connect.
        """
        now = time.monotonic()
        for entry in self._by_key.get(key, []).copy():
            if now < entry.deadline and self._remove(entry):
                return entry.connection
        return None

    def put(self, key: Hashable, connection: Any, dispose: Callable[[Any], object]) -> None:
        """Offer a connection whose response has been read to its end."""
        entry = Entry(key, connection, dispose, time.monotonic() + IDLE_TIMEOUT)
        self._entries[entry] = True
        self._by_key.setdefault(key, []).append(entry)
        file_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        max_idle = min(MAX_IDLE, file_limit // FILES_PER_IDLE)
        if len(self._entries) > max_idle:
            for oldest in list(self._entries)[:-max_idle]:
                self._expire(oldest)
        with suppress(RuntimeError):  # there can be no more threads. The response is good, and the next call retries
            self._sweeper.start()

    def _remove(self, entry: Entry) -> bool:
        """Return False if another thread has removed it first."""
        same_key = self._by_key.get(entry.key, [])
        with suppress(ValueError):
            same_key.remove(entry)
        if not same_key:
            self._by_key.pop(entry.key, None)
        return self._entries.pop(entry, False)

    def _expire(self, entry: Entry) -> None:
        if self._remove(entry):
            entry.dispose(entry.connection)

    def _sweep(self) -> None:
        while self._entries:
            time.sleep(SWEEP_INTERVAL)
            now = time.monotonic()
            for entry in list(self._entries):
                if entry.deadline <= now:
                    self._expire(entry)


def may_share() -> bool:
    """Return whether the caller works for a task, in a thread that can use the sockets of the others.

    A call at import would leave a socket and a thread in a process that is about to fork.
    """
    if current_run() is None:
        return False
    return not is_patched() or threading.get_native_id() == os.getpid()


def has_read_request(method: str, status: int, *, has_body: bool) -> bool:
    """Return whether a server is likely to have read a request's body. Otherwise it takes that for a request."""
    return not has_body or (200 <= status < 300 and method.upper() in {"POST", "PUT", "PATCH"})


def is_connection_login(authorization: str | bytes) -> bool:
    """Return whether this value of the header ``Authorization`` logs the connection in."""
    text = authorization.decode("latin-1") if isinstance(authorization, bytes) else authorization
    return CONNECTION_LOGIN.match(text) is not None


def socket_functions() -> Hashable:
    """Return what opens connections at present. Tasks replace these to use a SOCKS proxy, or to pin an address."""
    return socket.socket, socket.getaddrinfo, socket.create_connection


def file_version(path: str | None) -> Hashable:
    """Return a value that changes with a CA file. A task may write each customer's certificate to the same path."""
    if not path:
        return None
    try:
        status = os.stat(path)  # noqa: PTH116 - making a Path takes longer than the system call
    except OSError:  # the library reports that when it loads the file
        return path
    return path, status.st_ino, status.st_size, status.st_ctime_ns


idle_connections = IdleConnections()
