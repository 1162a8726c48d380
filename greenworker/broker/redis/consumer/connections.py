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
import time
from collections.abc import Callable, Sequence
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
from greenworker.broker.redis.scripts import ScriptCall
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 2.0
REFUSED_DELAY = 1.0  # seconds between retries of refused commands
# Scripts move about 60 MB of a message a second, and Redis is silent meanwhile. This allows for a crowded machine.
SCRIPT_BYTES_PER_SECOND = 4_000_000
SLOW_REPLY_PERIOD = 120.0  # seconds

type PipelineStep = tuple[Command, Callable[[Any], None] | None]  # a command, and an optional callback for its reply

TRACKING_CHANNEL = "__redis__:invalidate"


class ConsumerConnection:
    """The pair of connections. Used only by the consumer's loop, except for ``send_without_reply``."""

    def __init__(self, url: str, options: ConnectionOptions, reply_timeout: float, channel: str) -> None:
        """Connect, and subscribe to ``channel``. Raises BrokerError or LoginRefusedError."""
        self._url = url
        self._options = options
        self.reply_timeout = reply_timeout
        self.channel = channel.encode()
        self._commands: RedisConnection | None = None
        self._wakeups: WakeupConnection | None = None
        self.has_wakeups = True  # False once Redis has refused pub/sub, which is logged once
        self.has_tracking = True  # the same for CLIENT TRACKING
        self._retry_at, self._retry_delay = 0.0, RETRY_DELAY
        self._slow_timeout = 0.0
        self._slow_until = 0.0  # monotonic
        self._down_since: float | None = None  # monotonic; None while connected
        try:
            self._connect()
        except CONNECTION_ERRORS as exc:
            self._drop()
            raise BrokerError(f"broker {mask_url(url)}: {exc}") from exc
        except BaseException:
            self._drop()
            raise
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
        timeout = self._slow_timeout if time.monotonic() < self._slow_until else self.reply_timeout
        try:
            return self._commands.call(commands, timeout, meanwhile)
        except CONNECTION_ERRORS as exc:
            self.disconnect(exc)
            raise

    def expect_message(self, size: int) -> None:
        """For a while, wait long enough for scripts that move a message of ``size`` bytes.

        Otherwise a take that times out is followed by a requeue and the same take, and no other message ever arrives.
        """
        timeout = size / SCRIPT_BYTES_PER_SECOND
        if timeout > self.reply_timeout:
            self._slow_timeout = timeout
            self._slow_until = time.monotonic() + SLOW_REPLY_PERIOD

    def execute(self, command: Command) -> Any:
        """Send one command and return its reply. Like ``call``, but raise an error reply as ResponseError."""
        return check_replies(self.call(command))[0]

    def pipeline(self, steps: Sequence[PipelineStep], meanwhile: Callable[[], object]) -> None:
        """Pipeline the commands of ``steps`` and pass each reply to its callback. Raises like ``call``.

        If Redis refuses some commands, the other callbacks still run, and then ResponseError is raised. A ZADD is
        exempt: it only joins a line, and Redis refuses it when its memory is full.
        """
        replies = self.call(*(command for command, _ in steps), meanwhile=meanwhile)
        for (_, on_reply), reply in zip(steps, replies, strict=True):
            if on_reply is not None and not isinstance(reply, ResponseError):
                on_reply(reply)
        check_replies([reply for (command, _), reply in zip(steps, replies, strict=True) if not _is_zadd(command)])

    def send_without_reply(self, command: ScriptCall) -> None:
        """Like ``RedisConnection.send_without_reply``, but do nothing while the connection is down."""
        commands = self._commands
        if commands is not None:
            commands.send_without_reply(command)

    # --- failure and reconnection

    def disconnect(self, reason: object) -> None:
        """Close both connections and log ``reason``: one of them failed, or the server is unusable."""
        self._drop()
        if self._down_since is None:
            self._down_since = time.monotonic()
            logger.warning("Lost the connection to %s, reconnecting: %s", mask_url(self._url), reason)

    def reconnect(self, check: Callable[[], None]) -> bool:
        """Reconnect, if an attempt is due. Return whether the connection is up.

        ``check`` is called once connected. If it raises one of CONNECTION_ERRORS, BrokerError or ResponseError, the
        attempt has failed. Other exceptions propagate.
        """
        if self.retry_in:
            return False
        try:
            self._connect()
            check()
        except (*CONNECTION_ERRORS, BrokerError, ResponseError) as exc:
            self._drop()
            level = logging.ERROR if self._retry_delay == RETRY_DELAY else logging.DEBUG  # one alert for an outage
            logger.log(level, "Cannot connect to %s, and still trying: %s", mask_url(self._url), exc)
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
        if not self.has_wakeups:
            return
        self._wakeups = WakeupConnection(open_redis_connection(self._url, self._options), self.reply_timeout)
        try:
            if self.has_tracking:
                self._track(self._commands, self._wakeups)
            self._wakeups.execute(("SUBSCRIBE", self.channel))
        except ResponseError as exc:
            self._wakeups.drop()
            self._wakeups, self.has_wakeups, self.has_tracking = None, False, False
            logger.warning(
                "Redis does not allow notifications of new messages (SUBSCRIBE), so every idle worker polls, and a "
                "task may start 0.2 s late: %s",
                describe_error(exc),
            )

    def _track(self, commands: RedisConnection, wakeups: WakeupConnection) -> None:
        """Have Redis report to ``wakeups`` the changes that ``commands`` asks for with CLIENT CACHING."""
        try:
            client = wakeups.execute(("CLIENT", "ID"))
            commands.execute(("CLIENT", "TRACKING", "ON", "REDIRECT", client, "OPTIN"), self.reply_timeout)
            commands.execute(("CLIENT", "CACHING", "YES"), self.reply_timeout)  # an ACL may refuse only this
        except ResponseError as exc:
            self.has_tracking = False
            logger.info(
                "Redis does not allow notifications of new messages (CLIENT TRACKING), so one idle worker polls, and "
                "a task may start 20 ms late: %s",
                describe_error(exc),
            )
        else:
            wakeups.execute(("SUBSCRIBE", TRACKING_CHANNEL))

    def _drop(self) -> None:
        commands, self._commands = self._commands, None
        wakeups, self._wakeups = self._wakeups, None
        if commands is not None:
            commands.drop()
        if wakeups is not None:
            wakeups.drop()

    # --- waiting

    def wait(self, waiter: LoopWaiter, timeout: float) -> Sequence[bytes]:
        """Wait for a wakeup from Redis, for a notification of ``waiter``, or for ``timeout`` seconds.

        Return and raise like ``wakeups``.
        """
        descriptor = self._silent_fd if self._wakeups is None else self._wakeups.fileno()
        return self.wakeups() if waiter.wait(descriptor, timeout) else ()

    def wakeups(self) -> Sequence[bytes]:
        """Return the keys that have changed or were sent to ``channel``, and ``channel`` if it had an empty message.

        After one of CONNECTION_ERRORS, the connection is down.
        """
        try:
            return () if self._wakeups is None else self._wakeups.read()
        except CONNECTION_ERRORS as exc:
            self.disconnect(exc)
            raise


def _is_zadd(command: Command) -> bool:
    return not isinstance(command, ScriptCall) and command[0] == "ZADD"


class RefusalBackoff:
    """Tracks whether Redis refuses the consumer's commands, and when to retry. Used only by the consumer's loop."""

    def __init__(self) -> None:
        self._reason: str | None = None
        self._retry_at = 0.0  # monotonic

    @property
    def retry_in(self) -> float:
        """Seconds until the next retry, or 0 if commands may be sent now."""
        return max(0.0, self._retry_at - time.monotonic())

    @property
    def is_refusing(self) -> bool:
        """Whether Redis refused the last commands. Any thread may read this."""
        return self._reason is not None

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
        self.last = b""

    def report(self, problem: bytes) -> None:
        """Log ``problem`` unless it is empty or the same as last time."""
        if problem != self.last and problem:
            logger.error(self._text, problem.decode(errors="replace"))
        self.last = problem


class WakeupConnection:
    """The pub/sub connection on which an idle consumer's loop waits. All methods raise CONNECTION_ERRORS."""

    def __init__(self, conn: RedisConnection, timeout: float) -> None:
        self._conn = conn
        self._timeout = timeout
        self._pinged_at = time.monotonic()
        self._answered = True

    def execute(self, command: Command) -> Any:
        """Like ``RedisConnection.execute``. Use it only before there can be wakeups."""
        return self._conn.execute(command, self._timeout)

    def fileno(self) -> int:
        """Return the socket's descriptor, for the loop to wait on."""
        return int(self._conn.socket.fileno())

    def read(self) -> Sequence[bytes]:
        """Drain the socket, and return the keys that the wakeups name, or else their channels.

        Also send a ping if one is due, because firewalls drop idle connections.
        """
        names: list[bytes] = []
        while (reply := self._conn.receive(0.0)) is not None:
            self._answered = True
            if isinstance(reply, list) and reply[0] == b"message":
                names += reply[2] if isinstance(reply[2], list) else [reply[2] or reply[1]]
        now = time.monotonic()
        if now - self._pinged_at >= self._timeout:
            if not self._answered:
                raise RedisConnectionError(f"no response on the wakeup connection for {self._timeout:g} s")
            self._answered, self._pinged_at = False, now
            self._conn.send(("PING",))
        return names

    def drop(self) -> None:
        """Close the connection. Idempotent."""
        self._conn.drop()
