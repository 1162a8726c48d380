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
from greenworker.broker.redis.consumer.wakeup import WakeupConnection, WakeupRefusedError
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
            "__redis__:invalidate",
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
