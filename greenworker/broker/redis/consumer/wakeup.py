"""The bell: a second connection on which Redis reports that a consumed queue has changed. An idle consumer waits on it.

Road not taken: a blocking pop waits as well, but it removes a message from its queue before the message is recorded in
``unacked``, and a process that is killed in between loses it.

Instead, the connection for commands turns on CLIENT TRACKING in broadcast mode, for all keys that begin with the name
of a consumed queue, and has the invalidation messages redirected to the bell. In RESP2 they come as messages of a
channel. The bell only searches them for the names of the queues' keys.
"""

from __future__ import annotations

import re
import ssl
import time
from collections.abc import Iterable, Sequence
from typing import Any

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import ResponseError

from greenworker.broker.redis.connection import Command, Link, meaning_of
from greenworker.broker.redis.keys import queue_keys

CHANNEL = "__redis__:invalidate"
PING = b"*1\r\n$4\r\nPING\r\n"
CHUNK_BYTES = 65_536

_NOTHING_TO_READ = (BlockingIOError, ssl.SSLWantReadError)


class BellRefusedError(Exception):
    """Redis refuses the commands that a bell needs, perhaps because of its ACL; ``args[0]`` says why."""


class Bell:
    """Used by the consumer's loop alone."""

    def __init__(self, link: Link, timeout: float) -> None:
        """Make a bell of ``link``, which answers within ``timeout`` seconds. Raises BellRefusedError, LINK_ERRORS."""
        self._link = link
        self._silence_limit = timeout
        try:
            self._client_id: int = link.ask(("CLIENT", "ID"), timeout)
            link.ask(("SUBSCRIBE", CHANNEL), timeout)
        except ResponseError as exc:
            raise BellRefusedError(meaning_of(exc)) from exc
        self._socket: Any = link.socket
        self._socket.settimeout(0.0)
        self._names = re.compile(b"(?!)")  # matches the names of the consumed queues' keys, encoded in RESP
        self._longest = 0  # bytes of the longest of these names
        self._tail = b""  # the end of what was read last: a name may arrive in two parts
        self._pinged_at = time.monotonic()
        self._answered = True

    def watch(self, commands: Link, queues: Sequence[str], timeout: float) -> None:
        """Ring for changes of ``queues`` from now on, except for those made over ``commands``, our own connection.

        Raises BellRefusedError, LINK_ERRORS.
        """
        layout = commands.layout
        names = [_as_resp(layout.prefix + key) for queue in queues for key in queue_keys(queue, layout)]
        self._names = re.compile(b"|".join(map(re.escape, names)) or b"(?!)")
        self._longest = max(map(len, names), default=0)
        prefixes = [argument for prefix in _prefixes(queues) for argument in ("PREFIX", layout.prefix + prefix)]
        calls: list[Command] = [("CLIENT", "TRACKING", "OFF")]  # Redis refuses a prefix that is tracked already
        if prefixes:
            calls.append(("CLIENT", "TRACKING", "ON", "REDIRECT", self._client_id, "BCAST", *prefixes, "NOLOOP"))
        replies = commands.call(calls, timeout)
        for reply in replies:
            if isinstance(reply, ResponseError):
                raise BellRefusedError(meaning_of(reply))

    def fileno(self) -> int:
        """The socket's descriptor, for the loop to wait on."""
        return int(self._socket.fileno())

    def rang(self) -> bool:
        """Read what has arrived, without waiting; returns whether a consumed queue has changed. Raises LINK_ERRORS."""
        rang = False
        while True:
            try:
                chunk = self._socket.recv(CHUNK_BYTES)
            except _NOTHING_TO_READ:
                return rang
            if not chunk:
                raise RedisConnectionError("Redis closed the connection that it tells of new messages on")
            self._answered = True
            text = self._tail + chunk
            rang = rang or self._names.search(text) is not None
            # Shorter than the longest name, so that a name that was found is not found again.
            self._tail = text[-(self._longest - 1) :] if self._longest > 1 else b""

    def keep_alive(self) -> None:
        """Send a ping if it is due: firewalls drop connections that are silent for long. Call this after ``rang``.

        Raises redis-py's ConnectionError if the last ping was not answered.
        """
        now = time.monotonic()
        if now - self._pinged_at < self._silence_limit:
            return
        if not self._answered:
            raise RedisConnectionError(
                f"no answer for {self._silence_limit:g} s on the connection that tells of new messages"
            )
        self._answered = False
        self._pinged_at = now
        self._socket.sendall(PING)

    def drop(self) -> None:
        """Close the connection. Harmless twice."""
        self._link.drop()


def _as_resp(key: str) -> bytes:
    raw = key.encode()
    return b"$%d\r\n%b\r\n" % (len(raw), raw)


def _prefixes(queues: Iterable[str]) -> list[str]:
    """The fewest prefixes that cover the keys of ``queues``. Redis refuses overlapping ones."""
    prefixes: list[str] = []
    for queue in sorted(queues):
        if not (prefixes and queue.startswith(prefixes[-1])):
            prefixes.append(queue)
    return prefixes
