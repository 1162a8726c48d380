"""A consumer's two connections to Redis, one for commands and one for wakeups. If either fails, both are replaced.

The consumer does not lose its messages with a socket, because they are leased to its session. The source fails only if
the outage lasts too long to keep the lease. During an outage, ``up`` is False and ``call`` raises one of
CONNECTION_ERRORS; ``reconnect`` ends it.

Redis may also refuse commands: it is out of memory, a permission is missing, or a key has the wrong type. That is
logged once and retried later.
"""

from __future__ import annotations

import logging
import os
import random
import re
import ssl
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.connection import (
    CONNECTION_ERRORS,
    Command,
    RedisConnection,
    check_replies,
    describe_error,
    open_redis_connection,
)
from greenworker.broker.redis.keys import queue_keys
from greenworker.broker.redis.scripts import ScriptCall
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 2.0
REFUSED_DELAY = 1.0  # seconds between retries of refused commands
# Seconds between polls for messages. With wakeups, polling only covers a lost notification, so the interval grows from
# the first value to the second while polls find nothing. Without wakeups, polling is the only way to find messages.
POLL_INTERVAL, POLL_INTERVAL_MAX = 1.0, 5.0
POLL_INTERVAL_WITHOUT_WAKEUPS = 0.2

PipelineStep = tuple[Command, Callable[[Any], None] | None]  # a command, and an optional callback for its reply

CHANNEL = "__redis__:invalidate"
PING = b"*1\r\n$4\r\nPING\r\n"
CHUNK_BYTES = 65_536

_NOTHING_TO_READ = (BlockingIOError, ssl.SSLWantReadError)


class ConsumerConnection:
    """The pair of connections. Used only by the consumer's loop, except for ``send_without_reply``."""

    def __init__(self, url: str, options: ConnectionOptions, reply_timeout: float) -> None:
        """Connect. ``reply_timeout`` is in seconds. Raises BrokerError or LoginRefusedError."""
        self._url = url
        self._options = options
        self.reply_timeout = reply_timeout
        self._queues: Sequence[str] = ()
        self._commands: RedisConnection | None = None
        self._wakeups: WakeupConnection | None = None
        self._polling_only = False  # True once Redis has refused wakeups, which is logged once
        self._retry_at, self._retry_delay = 0.0, RETRY_DELAY
        self._down_since: float | None = None  # monotonic; None while connected
        self.poll_interval = POLL_INTERVAL
        self._connect()
        self._silent_fd = os.eventfd(0, os.EFD_CLOEXEC)  # never readable: stands in for the wakeup socket

    @property
    def up(self) -> bool:
        return self._down_since is None

    @property
    def down_for(self) -> float:
        """Seconds since the connection failed, or 0 while it is up."""
        return 0.0 if self._down_since is None else time.monotonic() - self._down_since

    @property
    def retry_in(self) -> float:
        """Seconds until ``reconnect`` makes its next attempt."""
        return max(0.0, self._retry_at - time.monotonic())

    def call(self, *commands: Command, meanwhile: Callable[[], object] = lambda: None) -> list[Any]:
        """Like ``RedisConnection.call``. After one of CONNECTION_ERRORS, the connection is down."""
        if self._commands is None:
            raise ConnectionError("the connection to Redis is down")
        try:
            return self._commands.call(commands, self.reply_timeout, meanwhile)
        except CONNECTION_ERRORS as exc:
            self.disconnect(exc)
            raise

    def execute(self, command: Command) -> Any:
        """Send one command and return its reply. Like ``call``, but raise an error reply as ResponseError."""
        return check_replies(self.call(command))[0]

    def pipeline(self, steps: Sequence[PipelineStep], meanwhile: Callable[[], object]) -> None:
        """Pipeline the commands of ``steps`` and pass each reply to its callback. Raises like ``call``.

        If Redis refuses some commands, the other callbacks still run, and then ResponseError is raised.
        """
        replies = self.call(*(command for command, _ in steps), meanwhile=meanwhile)
        for (_, on_reply), reply in zip(steps, replies, strict=True):
            if on_reply is not None and not isinstance(reply, ResponseError):
                on_reply(reply)
        check_replies(replies)

    def send_without_reply(self, command: ScriptCall) -> None:
        """Like ``RedisConnection.send_without_reply``, but do nothing while the connection is down."""
        commands = self._commands
        if commands is not None:
            commands.send_without_reply(command)

    def watch(self, queues: Sequence[str]) -> None:
        """Request wakeups for these queues. After one of CONNECTION_ERRORS, the connection is down."""
        self._queues = tuple(queues)
        try:
            self._watch()
        except CONNECTION_ERRORS as exc:
            self.disconnect(exc)
            raise

    # --- failure and reconnection

    def disconnect(self, reason: object) -> None:
        """Close both connections and log ``reason``: one of them failed, or the server is unusable."""
        self._drop()
        if self._down_since is None:
            self._down_since = time.monotonic()
            logger.warning("Lost the connection to %s, reconnecting: %s", mask_url(self._url), reason)

    def reconnect(self, check: Callable[[], None]) -> bool:
        """Reconnect and restore the wakeups, if an attempt is due. Return whether the connection is up.

        ``check`` is called once connected. If it raises one of CONNECTION_ERRORS, BrokerError or ResponseError, the
        attempt has failed. Other exceptions propagate.
        """
        if self.retry_in:
            return False
        try:
            self._connect()
            self._watch()
            check()
        except (*CONNECTION_ERRORS, BrokerError, ResponseError) as exc:
            self._drop()
            logger.debug("Reconnecting failed: %s", exc)
            self._retry_at = time.monotonic() + self._retry_delay * random.uniform(0.5, 1.0)
            self._retry_delay = min(self._retry_delay * 2, RETRY_DELAY_MAX)
            return False
        logger.warning("Reconnected to %s after %.1f s", mask_url(self._url), self.down_for)
        self._down_since = None
        self._retry_delay = RETRY_DELAY
        return True

    def close(self) -> None:
        """Close the connections permanently. Idempotent."""
        self._drop()
        if self._silent_fd >= 0:
            os.close(self._silent_fd)
            self._silent_fd = -1

    def _connect(self) -> None:
        self._commands = open_redis_connection(self._url, self._options)
        if self._polling_only:
            return
        conn = open_redis_connection(self._url, self._options)
        try:
            self._wakeups = WakeupConnection(conn, self.reply_timeout)
        except WakeupRefusedError as exc:
            conn.drop()
            self._fall_back_to_polling(exc)
        except BaseException:
            conn.drop()
            raise

    def _watch(self) -> None:
        if self._wakeups is None:
            return
        assert self._commands is not None
        try:
            self._wakeups.watch(self._commands, self._queues, self.reply_timeout)
        except WakeupRefusedError as exc:
            self._wakeups.drop()
            self._wakeups = None
            self._fall_back_to_polling(exc)

    def _fall_back_to_polling(self, exc: WakeupRefusedError) -> None:
        self._polling_only = True
        self.poll_interval = POLL_INTERVAL_WITHOUT_WAKEUPS
        logger.warning(
            "Redis does not allow notifications of new messages (CLIENT TRACKING, SUBSCRIBE %s): "
            "polling every %g s instead. %s",
            CHANNEL,
            POLL_INTERVAL_WITHOUT_WAKEUPS,
            exc,
        )

    def _drop(self) -> None:
        commands, self._commands = self._commands, None
        wakeups, self._wakeups = self._wakeups, None
        if commands is not None:
            commands.drop()
        if wakeups is not None:
            wakeups.drop()

    # --- waiting

    def fileno(self, listen: bool = True) -> int:
        """Return the descriptor to wait on. Pass False for ``listen`` to ignore wakeups while the prefetch is full."""
        return self._wakeups.fileno() if listen and self._wakeups is not None else self._silent_fd

    def wait(self, waiter: LoopWaiter, timeout: float, listen: bool) -> bool:
        """Wait for a wakeup from Redis (if ``listen``), for a notification of ``waiter``, or for ``timeout`` seconds.

        Return whether a consumed queue has changed. After one of CONNECTION_ERRORS, the connection is down.
        """
        return waiter.wait(self.fileno(listen), timeout) and self.queues_changed()

    def queues_changed(self) -> bool:
        """Return whether a consumed queue has changed since the last call. Raises like ``wait``."""
        if self._wakeups is None:
            return False
        try:
            changed = self._wakeups.queues_changed()
            self._wakeups.keep_alive()
        except CONNECTION_ERRORS as exc:
            self.disconnect(exc)
            raise
        return changed

    def record_poll(self, found: bool) -> None:
        """Adapt ``poll_interval`` after a poll that no wakeup prompted, depending on whether it ``found`` messages."""
        if not self._polling_only:
            self.poll_interval = POLL_INTERVAL if found else min(self.poll_interval * 1.5, POLL_INTERVAL_MAX)


class RefusalBackoff:
    """Tracks whether Redis refuses the consumer's commands, and when to retry. Used only by the consumer's loop."""

    def __init__(self) -> None:
        self._reason: str | None = None
        self._retry_at = 0.0  # monotonic

    @property
    def retry_in(self) -> float:
        """Seconds until the next retry, or 0 if commands may be sent now."""
        return max(0.0, self._retry_at - time.monotonic())

    def begin(self, error: ResponseError) -> None:
        """Record that Redis refused a command with ``error``."""
        reason = describe_error(error)
        if reason != self._reason:
            logger.error("Redis refuses the consumer's commands, retrying every %g s: %s", REFUSED_DELAY, reason)
        self._reason = reason
        self._retry_at = time.monotonic() + REFUSED_DELAY

    def try_now(self) -> None:
        """Skip the remaining delay."""
        self._retry_at = 0.0

    def end(self) -> None:
        """Record that Redis accepted all commands of a round trip."""
        if self._reason is not None:
            logger.warning("Redis accepts commands again")
            self._reason = None


class KeyErrorLog:
    """Logs the error that a script reports about a queue's key, whenever it changes."""

    def __init__(self, text: str) -> None:
        """``text`` is the log message, with a ``%s`` for the error."""
        self._text = text
        self._last = b""

    def report(self, problem: bytes) -> None:
        """Log ``problem`` unless it is empty or the same as last time."""
        if problem != self._last and problem:
            logger.error(self._text, problem.decode(errors="replace"))
        self._last = problem


class WakeupRefusedError(Exception):
    """Redis refused a command that wakeups need, probably because of an ACL. ``args[0]`` is the reason."""


class WakeupConnection:
    """The connection on which Redis reports that a consumed queue has changed. An idle consumer's loop waits on it.

    A blocking pop is not used: it removes a message from its queue before the message is recorded in ``unacked``, so a
    process that is killed in between would lose it.

    Instead, the command connection enables CLIENT TRACKING in broadcast mode for all keys that start with the name of a
    consumed queue, and redirects the invalidation messages to this connection. In RESP2 they arrive as pub/sub
    messages. They are not parsed, only searched for the keys of the queues.
    """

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
        for reply in commands.call(calls, timeout):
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
