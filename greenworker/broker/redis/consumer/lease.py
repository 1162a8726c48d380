"""A consumer's lease on its messages: how it begins, is renewed and ends, and what has to be done with each renewal.

No server clears up, so all consumers do. The reply to a renewal tells whether dead consumers have left messages, and
when the next parked message is due. The consumer that gets it puts the former back on their queues, and moves the
latter there. The next renewal comes sooner if there are parked messages, or if the line has no bell and so has to poll.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionLostError, ConnectionOptions
from greenworker.broker.redis.connection import LINK_ERRORS, SILENCE_LIMIT, meaning_of, open_link
from greenworker.broker.redis.consumer.connections import Line, Problem
from greenworker.broker.redis.consumer.restore import Restorer
from greenworker.broker.redis.consumer.session import News, Session, promote
from greenworker.errors import BrokerError
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

PARKED_INTERVAL = 1.0  # seconds between looks at parked messages, while there are any


class SessionOverError(Exception):
    """Redis does not know the session any more."""


def loss_of_session() -> ConnectionLostError:
    """The error for the consumer when its session is over."""
    return ConnectionLostError(
        "Redis has no session of this consumer any more: the process, or Redis, stood still for longer than "
        "[broker] lease_timeout, or Redis lost its data. What is not finished may run a second time"
    )


class Lease:
    """Used by the consumer's loop alone. What talks to Redis raises LINK_ERRORS and ResponseError, except ``begin``."""

    def __init__(self, line: Line, session: Session, restorer: Restorer) -> None:
        self._line = line
        self._session = session
        self._restorer = restorer
        self._due_at = 0.0  # monotonic
        self._problem = Problem("A message is due, and stays parked for its queue's key in Redis takes none: %s")

    def begin(self, url: str) -> None:
        """Begin the session. If that fails, close the line and raise BrokerError."""
        try:
            self._line.ask(self._session.begin())
        except LINK_ERRORS as exc:
            self._line.close()
            raise BrokerError(f"broker {mask_url(url)}: {exc}") from exc
        except ResponseError as exc:
            self._line.close()
            raise BrokerError(f"broker {mask_url(url)}: {meaning_of(exc)}") from exc

    def take_up(self, unsettled: Iterable[str]) -> None:
        """Continue the session on a new connection, and ``reclaim``. Raises SessionOverError if it is over."""
        news = News.of(self._line.ask(self._session.renew()))
        if not news.alive:
            raise SessionOverError
        self.reclaim(unsettled)

    def reclaim(self, unsettled: Iterable[str]) -> None:
        """Put back all messages that the session holds except ``unsettled``.

        They were taken by a call whose reply was lost, so this process never got them.
        """
        held = self._line.ask(("ZRANGE", self._session.held, 0, -1))
        self._restorer.give_back({tag.decode() for tag in held} - set(unsettled))

    def leave(self, unsettled: Iterable[str]) -> None:
        """Put all ``unsettled`` messages back, and end the session."""
        self._restorer.give_back(unsettled)
        self._line.ask(self._session.end())

    def release(self, session: str) -> None:
        """End the session of a dead process. The next turn puts its messages back."""
        self._line.ask(self._session.end(session))
        self._due_at = min(self._due_at, time.monotonic())

    @property
    def due_in(self) -> float:
        """Seconds until the lease has to be renewed."""
        return max(0.0, self._due_at - time.monotonic())

    @property
    def overdue(self) -> bool:
        """Whether the lease may have run out, because this process stood still."""
        return time.monotonic() > self._due_at + self._session.lease_timeout / 2

    def follow(self, news: News) -> bool:
        """Do what ``news``, the reply to a renewal, shows to be due; returns whether queues may have new messages."""
        interval = min(self._line.poll_interval, self._session.lease_timeout / 4)
        moved = False
        if news.parked_due is not None:
            interval = min(interval, news.parked_due, PARKED_INTERVAL)
            moved = news.parked_due <= 0 and self._promote()
        if (news.dead_sessions or news.stale_messages) and self._restorer.sweep():
            moved = True
            interval = 0.0  # there may be more
        self._due_at = time.monotonic() + interval
        return moved

    def _promote(self) -> bool:
        moved, problem = self._line.ask(promote())
        self._problem.now(problem)
        return bool(moved)


def keep_session(url: str, options: ConnectionOptions, session: Session) -> None:
    """Renew the lease, and the times in ``unacked_index``, over a connection of its own. Never raises.

    For the solo pool, whose tasks run in the loop's thread for any length of time: the loop's connection may break
    meanwhile, and nobody would connect again. Called by a native thread, so the process must not be patched.
    """
    timeout = options.heartbeat or SILENCE_LIMIT
    try:
        link = open_link(url, options)
        try:
            link.ask(session.renew(), timeout)
            link.call(session.touch(link.ask(("ZCARD", session.held), timeout)), timeout)
        finally:
            link.drop()
    except (*LINK_ERRORS, BrokerError, ResponseError) as exc:
        logger.debug("The lease was not renewed, trying again: %s", exc)
