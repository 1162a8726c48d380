"""A bounded pool of connections for the stores in Redis, built on broker/connection_pool.py."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, open_first
from greenworker.broker.connection_pool import ConnectionPool
from greenworker.broker.redis.connection import (
    CONNECTION_ERRORS,
    Command,
    RedisConnection,
    check_replies,
    describe_error,
    is_misdirected,
    open_redis_connection,
)
from greenworker.errors import BrokerError, GreenworkerError

MIN_TIMEOUT = 1.0  # seconds that Redis always gets to reply, even if the caller's timeout is shorter


class RedisConnectionPool:
    """Up to ``count`` connections, opened on demand. Safe to use from any greenlet or thread.

    ``name`` says what is stored, and prefixes error messages. ``unavailable`` is the exception to raise if Redis is
    unreachable, ``refused`` if it refuses the login or a command. ``setting`` names the setting behind ``count``.
    ``opener`` connects to one of ``urls``, and raises BrokerError or one of CONNECTION_ERRORS.
    """

    def __init__(
        self,
        urls: Sequence[str],
        options: ConnectionOptions,
        count: int,
        *,
        name: str,
        unavailable: type[GreenworkerError],
        refused: type[GreenworkerError],
        setting: str | None = None,
        opener: Callable[[str, ConnectionOptions], RedisConnection] = open_redis_connection,
    ) -> None:
        self._urls = urls
        self._options = options
        self._count = count
        self._opener = opener
        self._name, self._unavailable, self._refused = name, unavailable, refused
        self._setting = setting or f"{count} at most"
        self.reopen()

    def reopen(self) -> None:
        """Accept calls again after ``close``."""
        self._pool: ConnectionPool[RedisConnection] = ConnectionPool(
            self._count, error=self._unavailable, error_prefix=self._name, setting=self._setting
        )

    def close(self) -> None:
        """Close the connections and reject further calls."""
        self._pool.close()

    def open(self) -> RedisConnection:
        """Open a connection outside the pool, which the caller must close. Raises BrokerError."""
        return self._connect(math.inf, self._options)

    def _connect(self, deadline: float, options: ConnectionOptions) -> RedisConnection:
        conn: RedisConnection = open_first(self._urls, options, deadline, self._opener)
        return conn

    def call(self, commands: Sequence[Command], timeout: float) -> list[Any]:
        """Pipeline the commands and return their replies, including error replies (see ``RedisConnection.call``).

        The commands must be idempotent: if the connection died while idle or the master has moved, they are resent on
        another one. Raise ``unavailable`` if Redis does not reply within ``timeout`` seconds, or MIN_TIMEOUT if that is
        longer.
        """
        timeout = max(MIN_TIMEOUT, timeout)
        deadline = time.monotonic() + timeout
        conn = self._pool.acquire(deadline)
        if conn is not None:
            with contextlib.suppress(*CONNECTION_ERRORS):  # raised below if a new connection fails too
                replies = self._call(conn, commands, timeout)
                if not any(map(is_misdirected, replies)):
                    return replies
            other = self._pool.acquire(time.monotonic() + _time_left(deadline))
            if other is not None:  # idle for just as long, so probably dead too
                other.drop()
        try:
            return self._call(self._open_reserved(_time_left(deadline)), commands, _time_left(deadline))
        except CONNECTION_ERRORS as exc:
            raise self._unavailable(f"{self._name}: Redis is not responding: {exc}") from exc

    def call_checked(self, commands: Sequence[Command], timeout: float) -> Sequence[Any]:
        """Like ``call``, but raise ``refused`` for an error reply."""
        try:
            return check_replies(self.call(commands, timeout))
        except ResponseError as exc:
            raise self._refused(f"{self._name}: Redis refused a command: {describe_error(exc)}") from None

    def execute(self, command: Command, timeout: float) -> Any:
        """Send one command and return its reply. Raises like ``call_checked``."""
        return self.call_checked([command], timeout)[0]

    def _open_reserved(self, timeout: float) -> RedisConnection:
        """Open a connection for the pool slot that ``acquire`` reserved. Release the slot if that fails."""
        connect_timeout = min(self._options.connect_timeout, timeout)
        try:
            return self._connect(time.monotonic() + timeout, replace(self._options, connect_timeout=connect_timeout))
        except BrokerError as exc:
            self._pool.release(None, usable=False)
            raise (self._refused if isinstance(exc, LoginRefusedError) else self._unavailable)(str(exc)) from exc
        except BaseException:  # for example, the calling task's time limit
            self._pool.release(None, usable=False)
            raise

    def _call(self, conn: RedisConnection, commands: Sequence[Command], timeout: float) -> list[Any]:
        usable = False
        try:
            replies = conn.call(commands, timeout)
            usable = not any(map(is_misdirected, replies))
            return replies
        finally:
            self._pool.release(conn, usable=usable)


def _time_left(deadline: float) -> float:
    return max(MIN_TIMEOUT, deadline - time.monotonic())
