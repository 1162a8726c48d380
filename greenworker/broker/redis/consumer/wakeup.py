"""The wakeup connection, on which Redis reports that a consumed queue has changed. An idle consumer waits on it.

A blocking pop is not used: it removes a message from its queue before the message is recorded in ``unacked``, so a
process that is killed in between would lose it.

Instead, the command connection enables CLIENT TRACKING in broadcast mode for all keys that start with the name of a
consumed queue, and redirects the invalidation messages to this connection. In RESP2 they arrive as pub/sub messages.
They are not parsed, only searched for the keys of the queues.
"""

from __future__ import annotations

import re
import ssl
import time
from collections.abc import Iterable, Sequence
from typing import Any

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import ResponseError

from greenworker.broker.redis.connection import Command, RedisConnection, describe_error
from greenworker.broker.redis.keys import queue_keys

CHANNEL = "__redis__:invalidate"
PING = b"*1\r\n$4\r\nPING\r\n"
CHUNK_BYTES = 65_536

_NOTHING_TO_READ = (BlockingIOError, ssl.SSLWantReadError)


class WakeupRefusedError(Exception):
    """Redis refused a command that wakeups need, probably because of an ACL. ``args[0]`` is the reason."""


class WakeupConnection:
    """Used only by the consumer's loop."""

    def __init__(self, conn: RedisConnection, timeout: float) -> None:
        """Subscribe ``conn`` to invalidation messages. Raises WakeupRefusedError or CONNECTION_ERRORS."""
        self._conn = conn
        self._ping_interval = timeout
        try:
            self._client_id: int = conn.execute(("CLIENT", "ID"), timeout)
            conn.execute(("SUBSCRIBE", CHANNEL), timeout)
        except ResponseError as exc:
            raise WakeupRefusedError(describe_error(exc)) from exc
        self._socket: Any = conn.socket
        self._socket.settimeout(0.0)
        self._names = re.compile(b"(?!)")  # matches the RESP-encoded keys of the consumed queues
        self._max_name_bytes = 0  # length of the longest of them
        self._tail = b""  # the end of the previous read, because a key may be split across two
        self._pinged_at = time.monotonic()
        self._answered = True

    def watch(self, commands: RedisConnection, queues: Sequence[str], timeout: float) -> None:
        """Report changes to ``queues`` from now on, except our own, which are made on the connection ``commands``.

        Raises WakeupRefusedError or CONNECTION_ERRORS.
        """
        layout = commands.layout
        names = [_as_resp(layout.prefix + key) for queue in queues for key in queue_keys(queue, layout)]
        self._names = re.compile(b"|".join(map(re.escape, names)) or b"(?!)")
        self._max_name_bytes = max(map(len, names), default=0)
        prefixes = [argument for prefix in _prefixes(queues) for argument in ("PREFIX", layout.prefix + prefix)]
        calls: list[Command] = [("CLIENT", "TRACKING", "OFF")]  # Redis refuses a prefix that is already tracked
        if prefixes:
            calls.append(("CLIENT", "TRACKING", "ON", "REDIRECT", self._client_id, "BCAST", *prefixes, "NOLOOP"))
        replies = commands.call(calls, timeout)
        for reply in replies:
            if isinstance(reply, ResponseError):
                raise WakeupRefusedError(describe_error(reply))

    def fileno(self) -> int:
        """Return the socket's descriptor, for the loop to wait on."""
        return int(self._socket.fileno())

    def queues_changed(self) -> bool:
        """Drain the socket without blocking. Return whether a consumed queue has changed. Raises CONNECTION_ERRORS."""
        changed = False
        while True:
            try:
                chunk = self._socket.recv(CHUNK_BYTES)
            except _NOTHING_TO_READ:
                return changed
            if not chunk:
                raise RedisConnectionError("Redis closed the wakeup connection")
            self._answered = True
            text = self._tail + chunk
            changed = changed or self._names.search(text) is not None
            # Keep less than the longest key, so that it does not match a second time.
            self._tail = text[-(self._max_name_bytes - 1) :] if self._max_name_bytes > 1 else b""

    def keep_alive(self) -> None:
        """Send a ping if one is due, because firewalls drop idle connections. Call this after ``queues_changed``.

        Raise redis-py's ConnectionError if the previous ping was not answered.
        """
        now = time.monotonic()
        if now - self._pinged_at < self._ping_interval:
            return
        if not self._answered:
            raise RedisConnectionError(f"no response on the wakeup connection for {self._ping_interval:g} s")
        self._answered = False
        self._pinged_at = now
        self._socket.sendall(PING)

    def drop(self) -> None:
        """Close the connection. Idempotent."""
        self._conn.drop()


def _as_resp(key: str) -> bytes:
    raw = key.encode()
    return b"$%d\r\n%b\r\n" % (len(raw), raw)


def _prefixes(queues: Iterable[str]) -> list[str]:
    """Return the fewest prefixes that cover the keys of ``queues``. Redis refuses overlapping prefixes."""
    prefixes: list[str] = []
    for queue in sorted(queues):
        if not (prefixes and queue.startswith(prefixes[-1])):
            prefixes.append(queue)
    return prefixes
