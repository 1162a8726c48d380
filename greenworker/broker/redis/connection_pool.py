"""Calls to a Redis server that keeps something, over a limited number of connections (broker/connection_pool.py)."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, open_first
from greenworker.broker.connection_pool import Links
from greenworker.broker.redis.connection import LINK_ERRORS, Command, Link, is_from_replica, meaning_of, open_link
from greenworker.errors import BrokerError, GreenworkerError

LEAST_TIMEOUT = 1.0  # seconds that Redis always gets to answer, even if the caller's timeout is shorter


class RedisLinks:
    """Up to ``count`` connections, opened when they are needed. Any greenlet or thread may use it.

    Errors begin with ``name``, what is kept there. ``away`` is raised if Redis cannot be reached, and ``refused`` if it
    refuses our login or a command. ``setting`` is the one for the number of connections.
    """

    def __init__(
        self,
        urls: Sequence[str],
        options: ConnectionOptions,
        count: int,
        *,
        name: str,
        away: type[GreenworkerError],
        refused: type[GreenworkerError],
        setting: str | None = None,
    ) -> None:
        self._urls = urls
        self._options = options
        self._count = count
        self._name, self._away, self._refused = name, away, refused
        self._setting = setting or f"{count} at most"
        self.reopen()

    def reopen(self) -> None:
        """Take calls, after a ``close``."""
        self._links: Links[Link] = Links(self._count, error=self._away, refusal=self._name, setting=self._setting)

    def close(self) -> None:
        """Take no more calls, and close the connections."""
        self._links.close()

    def open(self) -> Link:
        """Open a connection that does not count, and that the caller has to close. Raises BrokerError."""
        return self._opened(math.inf, self._options)

    def _opened(self, deadline: float, options: ConnectionOptions) -> Link:
        link: Link = open_first(self._urls, options, deadline, open_link)
        return link

    def call(self, commands: Sequence[Command], timeout: float) -> list[Any]:
        """Send all commands in one write; returns a reply for each, including errors (see Link.call).

        The commands must be harmless when they are done twice: if the connection has died while it was idle, they are
        sent again over another one. Raises ``away`` also if Redis does not answer in ``timeout`` seconds (but see
        LEAST_TIMEOUT).
        """
        timeout = max(LEAST_TIMEOUT, timeout)
        deadline = time.monotonic() + timeout
        link = self._links.take(deadline)
        if link is not None:
            try:
                return self._call(link, commands, timeout)
            except LINK_ERRORS:
                other = self._links.take(time.monotonic() + _left(deadline))
                if other is not None:  # it was idle for as long, so it is probably dead, too
                    other.drop()
        try:
            return self._call(self._open_in_place(_left(deadline)), commands, _left(deadline))
        except LINK_ERRORS as exc:
            raise self._away(f"{self._name}: Redis does not answer: {exc}") from exc

    def ask(self, command: Command, timeout: float) -> Any:
        """Send one command. Raises ``refused`` also for an error reply."""
        [reply] = self.call([command], timeout)
        if isinstance(reply, ResponseError):
            raise self._refused(f"{self._name}: Redis refuses: {meaning_of(reply)}")
        return reply

    def _open_in_place(self, timeout: float) -> Link:
        """Open a connection in the place that ``take`` has reserved. If that fails, the place is given back."""
        connect_timeout = min(self._options.connect_timeout, timeout)
        try:
            return self._opened(time.monotonic() + timeout, replace(self._options, connect_timeout=connect_timeout))
        except BrokerError as exc:
            self._links.give_back(None, usable=False)
            raise (self._refused if isinstance(exc, LoginRefusedError) else self._away)(str(exc)) from exc
        except BaseException:  # a time limit of the calling task, for example
            self._links.give_back(None, usable=False)
            raise

    def _call(self, link: Link, commands: Sequence[Command], timeout: float) -> list[Any]:
        usable = False
        try:
            replies = link.call(commands, timeout)
            usable = not any(map(is_from_replica, replies))
            return replies
        finally:
            self._links.give_back(link, usable=usable)


def _left(deadline: float) -> float:
    return max(LEAST_TIMEOUT, deadline - time.monotonic())
